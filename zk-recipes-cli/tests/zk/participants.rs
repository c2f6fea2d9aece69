//! Tests for `zk participants` and `zk explain` on nodes created by Curator and kazoo.

use std::process::Command;

use testkit::python;
use zk_client::{Acl, Client, CreateMode, Id, Perms};

use crate::support::{Fixture, Process, assert_contains, assert_ends_with, assert_starts_with};

pub(crate) const CURATOR_PREFIX: &str = "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-";
const KAZOO_PREFIX: &str = "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7";

/// Creates an ephemeral sequential node, as Curator and kazoo do, and returns its name.
pub(crate) async fn create_contender(client: &Client, path: &str, data: &str) -> String {
    let create = client.create(path, data.to_owned());
    let create = create.mode(CreateMode::EphemeralSequential).with_parents();
    let created = create.await.expect("the create succeeds");
    created
        .path
        .name()
        .expect("the node is not the root")
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_and_participants_recognize_curator_nodes() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let session = client.session_id();
    for (path, names, kind) in [
        ("/mutex", ["lock-", "lock-"], "mutex"),
        ("/latch", ["latch-", "latch-"], "leader latch"),
        ("/rw", ["__READ__", "__WRIT__"], "read-write lock"),
    ] {
        let prefixes = names.map(|name| format!("{path}/{CURATOR_PREFIX}{name}"));
        let first = create_contender(&client, &prefixes[0], "10.0.0.1").await;
        let second = create_contender(&client, &prefixes[1], "10.0.0.2").await;
        client.create(format!("{path}/README"), "").await.unwrap();
        let text = fixture.zk_ok(&["explain", path]);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], format!("{path}: {kind}"));
        assert_starts_with(lines[1], &format!("  0. {first} holds, age "));
        assert_ends_with(lines[1], &format!("session {session}, data \"10.0.0.1\""));
        assert_starts_with(lines[2], &format!("  1. {second} waits for {first}, age "));
        assert_eq!(lines[3], "  \"README\" is ignored: not a participant node");

        let rows = fixture.zk_ok(&["participants", path]);
        let rows: Vec<Vec<_>> = rows.lines().map(|row| row.split('\t').collect()).collect();
        let session = session.to_string();
        assert_eq!(rows[0][..4], ["holds", &first, "10.0.0.1", &session]);
        assert_eq!(rows[1][..4], ["waits", &second, "10.0.0.2", &session]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kazoo_readers_are_shown_as_concurrent_holders() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for name in ["__rlock__", "__rlock__", "__lock__"] {
        create_contender(&client, &format!("/a/{KAZOO_PREFIX}{name}"), "web-1").await;
    }
    let rows = fixture.zk_ok(&["participants", "/a"]);
    let states: Vec<_> = rows
        .lines()
        .map(|row| row.split('\t').next().unwrap())
        .collect();
    assert_eq!(states, ["holds", "holds", "waits"]);
    let json = fixture.zk_ok(&["explain", "/a", "-o", "json"]);
    assert!(json.contains("\"kind\":\"kazoo lock\""), "{json}");
    assert_contains(
        &json,
        &format!("\"waits_for\":\"/a/{KAZOO_PREFIX}__rlock__0000000001\""),
    );
}

#[test]
#[ignore = "needs kazoo"]
fn kazoo_lock_holder_is_listed_and_excludes_zk_lock() {
    const HOLDER_SCRIPT: &str = "import sys
from kazoo.client import KazooClient
client = KazooClient(hosts=sys.argv[1])
client.start()
with client.Lock('/a', 'web-1'):
    print('held', flush=True)
    sys.stdin.read()";
    let python = python::with_kazoo().unwrap();
    let fixture = Fixture::start();
    let mut holder = Command::new(python);
    holder.args(["-c", HOLDER_SCRIPT, &fixture.addr.to_string()]);
    let mut holder = Process::spawn(holder);
    holder.expect_line("held");
    let rows = fixture.zk_ok(&["participants", "/a"]);
    let fields: Vec<_> = rows.trim_end().split('\t').collect();
    assert_eq!((fields[0], fields[2]), ("holds", "web-1"), "{rows}");
    fixture.run("lock /a -- true").assert_status(75);
}

#[test]
fn path_without_contenders_has_no_participants() {
    let fixture = Fixture::start();
    fixture.assert_prints(
        "explain /none",
        "/none: no participants\n  the node does not exist\n",
    );
    let mut member = fixture.spawn_zk(&["group", "/workers", "join", "--id", "ada"]);
    member.expect_line("present /workers/ada");
    fixture.assert_prints("explain /workers", "/workers: no participants\n  \"ada\" is ignored: not a participant node\n  if the children are locks, explain one of them; for a group, use `group /workers members`\n");
    fixture.assert_prints("participants /none", "");
    fixture.assert_prints("participants /none -o json", "[]\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_flags_sessions_that_wait_for_each_other() {
    let fixture = Fixture::start();
    let ada = fixture.client().await;
    let bob = fixture.client().await;
    let contend = async |client, path: &str, data| {
        create_contender(client, &format!("{path}/{CURATOR_PREFIX}lock-"), data).await
    };
    contend(&ada, "/x/a", "ada").await;
    contend(&bob, "/y/z/b", "bob").await;
    contend(&bob, "/x/a", "bob").await;
    let explain = |args: &[&str]| fixture.zk_ok(&[&["explain", "/x/a"], args].concat());
    assert_contains(&explain(&[]), "no deadlock");

    contend(&ada, "/y/z/b", "ada").await;
    let (ada, bob) = (ada.session_id(), bob.session_id());
    let expected = format!(
        "possible deadlock: these sessions wait for each other's locks\n  \
         {bob} (bob) waits for /x/a, held by {ada} (ada)\n  \
         {ada} (ada) waits for /y/z/b, held by {bob} (bob)\n"
    );
    let text = explain(&[]);
    assert!(text.ends_with(&expected), "{text}");
    let json: serde_json::Value = serde_json::from_str(&explain(&["-o", "json"])).unwrap();
    assert_eq!(json["deadlocks"][0][1]["lock"], "/y/z/b");
    assert!(!explain(&["--no-scan"]).contains("deadlock"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncertain_cycle_does_not_hide_a_deadlock_on_a_distant_semaphore() {
    let fixture = Fixture::start();
    let (ada, bob) = (fixture.client().await, fixture.client().await);
    let far = "/z/z/z/z/z/z/sem";
    for (client, prefix) in [
        (&ada, "/a/x-lock-"),
        (&bob, "/a/x-lock-"),
        (&bob, "/election/x__lock__"),
        (&ada, "/election/x__lock__"),
        (&bob, &format!("{far}/leases/x-lease-")),
        (&ada, &format!("{far}/locks/x-lock-")),
        (&ada, &format!("{far}/leases/x-lease-")),
    ] {
        create_contender(client, prefix, "").await;
    }
    let text = fixture.run_ok("explain /a");
    assert!(
        text.contains("possible deadlock") && text.contains(far),
        "{text}"
    );
    for child in ["locks", "leases"] {
        let text = fixture.run_ok(&format!("explain {far}/{child} --no-scan"));
        assert!(text.starts_with(&format!("{far}: semaphore")), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn semaphore_is_recognized_after_its_empty_locks_container_is_deleted() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    create_contender(&client, "/sem/leases/x-lease-", "ada").await;
    for path in ["/sem", "/sem/leases"] {
        let text = fixture.run_ok(&format!("explain {path} --no-scan"));
        assert!(text.starts_with("/sem: semaphore"), "{text}");
        assert!(text.contains("ada") && !text.contains("ignored"), "{text}");
    }

    // Other nodes may have that name.
    create_contender(&client, "/app/leases/car-", "").await;
    create_contender(&client, "/private/x-lock-", "").await;
    fixture.zk_ok(&["create", "/private/leases", "", "digest:bob:c2VjcmV0:r"]);
    for path in ["/app", "/private"] {
        let text = fixture.run_ok(&format!("explain {path} --no-scan"));
        assert_contains(&text, "\"leases\" is ignored");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_scan_reports_an_unknown_result() {
    let fixture = Fixture::start();
    let (ada, bob) = (fixture.client().await, fixture.client().await);
    for client in [&ada, &bob] {
        create_contender(client, &format!("/a/{CURATOR_PREFIX}lock-"), "").await;
    }
    let assert_unknown = |options: &str, reason| {
        let text = fixture.run_ok(&format!("explain /a{options}"));
        assert_contains(&text, "the result is unknown");
        assert_contains(&text, reason);
        let json = fixture.run_ok(&format!("explain /a -o json{options}"));
        assert_contains(&json, r#""deadlocks":null"#);
    };
    assert_contains(&fixture.run_ok("explain /a -o json"), r#""deadlocks":[]"#);
    assert_unknown(" --scan-timeout 0s", "raise --scan-timeout");

    fixture.zk_ok(&["create", "/denied", "", "digest:bob:c2VjcmV0:r"]);
    assert_unknown("", "skipped 1 unreadable");

    for index in 0..9 {
        let path = format!("/large/{index}{}", "x".repeat(500_000));
        ada.create(path, "").with_parents().await.unwrap();
    }
    assert_unknown("", "skipped 1 too large");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_that_other_clients_may_not_follow_is_flagged() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for path in [
        "/a/x-lock-2147483647",
        "/a/y-lock--2147483648",
        "/b/x-lock-0000000007",
        "/b/0",
        "/c/x-__WRIT__0000000007",
        "/c/.keep",
    ] {
        client.create(path, "").with_parents().await.unwrap();
    }
    let text = fixture.run_ok("explain /a --no-scan");
    assert_contains(
        &text,
        "waits for x-lock-2147483647 (unless it is a Curator or kazoo",
    );
    for path in ["/b", "/c"] {
        assert_contains(
            &fixture.zk_ok(&["explain", path]),
            "holds (unless it is a Curator",
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_covers_more_names_than_it_can_keep() {
    let fixture = Fixture::start();
    let (ada, bob) = (fixture.client().await, fixture.client().await);
    for client in [&ada, &bob] {
        create_contender(client, &format!("/a/{CURATOR_PREFIX}lock-"), "").await;
    }
    for index in 0..32 {
        let path = format!("/long/{}/{index:02}{}", index / 2, "x".repeat(400_000));
        ada.create(path, "").with_parents().await.unwrap();
    }
    assert_contains(&fixture.run_ok("explain /a"), "no deadlock");
}

/// Creates a contender whose node only `ip:192.0.2.1` may read.
pub(crate) async fn create_unreadable_contender(client: &Client, path: &str) {
    let acl = Acl {
        perms: Perms::ALL,
        id: Id::new("ip", "192.0.2.1"),
    };
    let create = client.create(path, "secret").acl([acl]);
    let create = create.mode(CreateMode::EphemeralSequential).with_parents();
    create.await.expect("the create succeeds");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_holder_is_not_shown_as_an_orphan() {
    let fixture = Fixture::start();
    // Older servers do not hide a node's metadata.
    if fixture.target.kind().is_apache_before([3, 9, 2]) {
        return;
    }
    let client = fixture.client().await;
    create_unreadable_contender(&client, &format!("/m/{CURATOR_PREFIX}latch-")).await;
    let text = fixture.run_ok("explain /m");
    assert_ends_with(&text, " holds, age and session unknown (NoAuth)\n");
    let row = fixture.run_ok("participants /m");
    assert_ends_with(&row, "\tunreadable (NoAuth)\tunknown\tunknown\n");
    let json = fixture.run_ok("participants /m -o json");
    for field in ["session", "age_seconds", "token", "data"] {
        assert_contains(&json, &format!("\"{field}\":null"));
    }
    fixture.assert_prints("leader /m", "leader /m id=unknown token=unknown (NoAuth)\n");

    // The second lease is pending if the waiter is its owner, which the nodes do not show.
    create_contender(&client, &format!("/s/leases/{CURATOR_PREFIX}lease-"), "").await;
    for prefix in ["locks/{}lock-", "leases/{}lease-"] {
        let path = format!("/s/{}", prefix.replace("{}", CURATOR_PREFIX));
        create_unreadable_contender(&client, &path).await;
    }
    let text = fixture.run_ok("explain --no-scan /s");
    assert_contains(&text, "1 holds (as far as the readable nodes show)");

    // A kazoo lock does not wait for a later mutex, whose zxid is unknown.
    create_contender(&client, &format!("/k/{KAZOO_PREFIX}__lock__"), "").await;
    create_unreadable_contender(&client, &format!("/k/{CURATOR_PREFIX}lock-")).await;
    assert!(!fixture.run_ok("participants /k").contains("waits"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_paths_are_counted_once_and_the_first_are_named() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    create_unreadable_contender(&client, "/m/x-lock-").await;
    create_contender(&client, "/m/y-lock-", "").await;
    assert_ends_with(
        &fixture.run_ok("explain /m"),
        "  skipped 1 unreadable (NoAuth); use --auth\n    /m/x-lock-0000000000\n",
    );

    for _ in 0..4 {
        create_unreadable_contender(&client, "/m/x-lock-").await;
    }
    let text = fixture.run_ok("explain /m");
    assert_contains(&text, "skipped 5 unreadable");
    assert_ends_with(&text, "    /m/x-lock-0000000003\n    and 2 more\n");
}
