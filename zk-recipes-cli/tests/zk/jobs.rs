//! Tests for `zk job` and `zk partitions`, and for `zk explain` on jobs and partitioned groups.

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
        "/job: scheduled job, paused\n  schedule: 0 0 29 2 * (UTC)\n  paused since: ",
        "next run: not until resumed\n",
        "running      web-1",
        "triggered: disk\\u{1b} full\n",
        "/group: partitioned group, 1 unowned\n  partitions: 200\n",
        "web-2  100 assigned",
    ] {
        assert_contains(&text, part);
    }
    assert_contains(
        &fixture.run_ok("explain /"),
        "/group: partitioned group, 1 unowned\n/job: scheduled job, paused\n",
    );
    assert_contains(
        &fixture.run_ok("job /job skip"),
        "because an operator asked",
    );
    fixture.run_ok("job /job resume");
    let job: Value = serde_json::from_str(&fixture.run_ok("explain /job -o json")).unwrap();
    assert!(job["status"]["paused_since"].is_null() && job["status"]["pending"].is_null());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_similar_names_are_neither_recognized_nor_changed() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for name in [
        "state",
        "control",
        "partition-set",
        "assignments/ada@example.com",
    ] {
        let create = client.create(format!("/app/{name}"), r#"{"requests":[]}"#);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resume_needs_a_choice_if_several_periods_are_due() {
    let fixture = Fixture::start();
    fixture.run("job /jobs/a pause").assert_error(1, "--create");
    assert_contains(
        &fixture.run_ok("job /jobs/a pause --create"),
        "paused, no replicas",
    );
    for command in [
        "job /jobs pause --create",
        "partitions /jobs/a add --create",
    ] {
        fixture.run(command).assert_error(1, "has other children");
    }
    let schedule = Schedule::every(std::time::Duration::from_millis(1)).unwrap();
    let job = ScheduledJob::builder(
        &fixture.client().await,
        "/jobs/a",
        schedule,
        Guarantee::AtMostOnce,
    );
    let _job = job.start(|_| pending::<Result<(), String>>());
    wait_until("a backlog", || {
        fixture.run_ok("job /jobs/a").contains("due since")
    });
    fixture
        .run("job /jobs/a resume")
        .assert_error(1, "periods are due; add --backlog");
    let text = fixture.run_ok("job /jobs/a resume --backlog latest");
    assert_contains(
        &text,
        "periods due, running the latest\n/jobs/a: scheduled job",
    );
    fixture.run_ok("job /jobs/a resume");
    fixture
        .run("job /jobs/a resume --backlog none")
        .assert_error(1, "not paused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_set_is_changed_without_joining_the_group() {
    let fixture = Fixture::start();
    fixture
        .run("partitions /group")
        .assert_error(1, "no partitioned group");
    fixture
        .run("partitions /group add a")
        .assert_error(1, "--create");
    fixture.assert_prints("partitions /group add --create a b", "added 2 of 2\n");
    fixture.assert_prints("partitions /group add b c", "added 1 of 2\n");
    fixture.assert_prints("partitions /group remove a x", "removed 1 of 2\n");
    fixture.assert_prints("partitions /group list", "b\nc\n");
    assert_contains(
        &fixture.run_ok("partitions /group"),
        "no members, 2 unowned",
    );

    let member = Partitioner::builder(&fixture.client().await, "/group", ["a"]).id("web");
    let member = member.start(|_| pending::<Result<(), String>>()).unwrap();
    member.wait_joined().await.unwrap_err();
    assert_contains(
        &fixture.run_ok("explain /group"),
        "not using the stored set: web\n",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_ids_and_a_stopped_group_are_explained() {
    let (fixture, mut members) = (Fixture::start(), Vec::new());
    for _ in 0..3 {
        let builder = Partitioner::builder(&fixture.client().await, "/group", ["a", "b"]);
        let builder = builder.id("web").grace_period(std::time::Duration::ZERO);
        let member = builder.start(|_| pending::<Result<(), String>>()).unwrap();
        member.wait_joined().await.unwrap();
        members.push(member);
    }
    let explain = || fixture.run_ok("explain /group");
    wait_until("both duplicates", || {
        explain().contains("duplicate    web  2 assigned, 2 more with this id")
    });
    assert_contains(
        &explain(),
        &format!(" pid {} stands by)", std::process::id()),
    );
    for member in members {
        member.shutdown().await.unwrap();
    }
    wait_until("no members", || {
        explain().starts_with("/group: partitioned group, no members, 2 unowned\n")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_loop_is_explained_with_the_members_partitions() {
    let fixture = Fixture::start();
    let join = async || {
        let client = fixture.client().await;
        let builder = Partitioner::builder(&client, "/group", ["a", "b"]).id("web");
        let member = builder.start(|_| pending::<Result<(), String>>()).unwrap();
        member.wait_joined().await.unwrap();
        (client, member)
    };
    for _ in 0..2 {
        let (client, _member) = join().await;
        // The member has no chance to record a shutdown.
        client.close().await.unwrap();
    }
    let _member = join().await;
    wait_until("the crash loop", || {
        fixture
            .run_ok("explain /group")
            .contains("in a crash loop: web\n  held up by a crash loop: a on web, b on web\n")
    });
}
