//! Tests for `zk job`, and for `zk explain` on jobs and partitioned groups.

use std::future::pending;

use serde_json::Value;
use testkit::wait::wait_until;
use zk_recipes::jobs::{Guarantee, Schedule, ScheduledJob};
use zk_recipes::partitions::Partitioner;

use crate::support::{Fixture, assert_contains};

/// Starts `/job`, whose first attempt fails and whose second hangs, and `/group`, which has 200
/// partitions. Another client holds the lock of `p7`.
pub(crate) async fn start_recipes(fixture: &Fixture) -> impl Sized + use<> {
    let lock =
        zk_recipes::InterProcessMutex::new(&fixture.client().await, "/group/partition-locks/p7");
    let lock = lock.expect("the path is valid").acquire().await;
    let client = fixture.client().await;
    let schedule = Schedule::cron("0 0 29 2 *", "UTC").expect("the schedule is valid");
    let job = ScheduledJob::builder(&client, "/job", schedule, Guarantee::AtLeastOnce);
    let job = job.id("web-1").start(async |run| match run.attempt() {
        1 => Err("disk\x1b full"),
        _ => pending().await,
    });
    let members = ["web-1", "web-2"].map(|id| {
        let member = Partitioner::builder(&client, "/group", (0..200).map(|n| format!("p{n}")));
        member.id(id).start(async |partition| {
            partition.cancellation_token().cancelled().await;
            Ok::<_, String>(())
        })
    });
    wait_until("the job exists", || {
        fixture.run("job /job status").status == 0
    });
    fixture.run_ok("job /job trigger");
    for (path, text) in [("/job", "attempt 2"), ("/group", "unowned: p7\n")] {
        wait_until(text, || fixture.zk_ok(&["explain", path]).contains(text));
    }
    (lock, job, members)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_job_and_unowned_partition_are_explained() {
    let fixture = Fixture::start();
    fixture
        .run("job /job pause")
        .assert_error(1, "no scheduled job");
    let _recipes = start_recipes(&fixture).await;
    fixture.run_ok("job /job pause");
    let text = fixture.run_ok("explain /job") + &fixture.run_ok("explain /group");
    for part in [
        "/job: scheduled job, paused\n  schedule: 0 0 29 2 * (UTC)\n  next run: ",
        "running      web-1",
        "triggered: disk\\u{1b} full\n",
        "/group: partitioned group, 1 unowned\n  partitions: 200\n",
        "web-2  100 assigned",
    ] {
        assert_contains(&text, part);
    }
    fixture.run_ok("job /job skip");
    fixture.run_ok("job /job resume");
    let job: Value = serde_json::from_str(&fixture.run_ok("explain /job -o json")).unwrap();
    assert!(job["status"]["is_paused"] == false && job["status"]["pending"].is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_similar_names_are_neither_recognized_nor_changed() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for name in ["state", "control", "assignments/ada@example.com"] {
        let create = client.create(format!("/app/{name}"), r#"{"is_paused":false}"#);
        create.with_parents().await.unwrap();
    }
    assert_contains(&fixture.run_ok("explain /app"), "no participants");
    fixture
        .run("job /app pause")
        .assert_error(1, "does not contain a job's data");
    assert_eq!(
        client.get_data("/app/control").await.unwrap().stat.version,
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_waits_for_a_job_is_not_deadlocked() {
    let fixture = Fixture::start();
    let (clients, mut jobs) = ([fixture.client().await, fixture.client().await], Vec::new());
    // Each session runs one job, and waits for the other.
    for (client, path, count) in [(0, "/a", 1), (1, "/b", 1), (0, "/b", 2), (1, "/a", 2)] {
        let schedule = Schedule::every(std::time::Duration::from_millis(10)).unwrap();
        let job = ScheduledJob::builder(&clients[client], path, schedule, Guarantee::AtMostOnce);
        jobs.push(job.start(|_| pending::<Result<(), String>>()));
        wait_until("a run", || {
            fixture
                .zk(&["explain", path])
                .stdout_text()
                .contains("running")
        });
        fixture.wait_for_participants(&format!("{path}/lock"), count);
    }
    assert_contains(&fixture.run_ok("explain /a/lock"), "no deadlock");
}
