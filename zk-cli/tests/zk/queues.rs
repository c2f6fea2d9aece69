//! `participants` and `explain`, on nodes that no program of this project made.

use std::process::{Command, Stdio};

use testkit::python;
use zk_client::{Client, CreateMode};

use crate::support::{Fixture, Running};

const ID: &str = "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-";
const KAZOO: &str = "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7";

/// Creates a node as the other clients do, with the server's number at its end.
async fn join(client: &Client, path: &str, data: &str) -> String {
    let create = client.create(path, data.to_owned());
    let create = create.mode(CreateMode::EphemeralSequential).with_parents();
    let created = create.await.expect("it is created");
    created.path.name().expect("it has a name").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_of_curator_and_kazoo_are_explained() {
    let world = Fixture::start();
    let client = Client::connect(world.addr.to_string()).await.unwrap();
    let session = client.session_id();
    for (path, names, kind) in [
        ("/mutex", ["lock-", "lock-"], "mutex"),
        ("/latch", ["latch-", "latch-"], "leader latch"),
        ("/rw", ["__READ__", "__WRIT__"], "read-write lock"),
    ] {
        let first = join(&client, &format!("{path}/{ID}{}", names[0]), "10.0.0.1").await;
        let second = join(&client, &format!("{path}/{ID}{}", names[1]), "10.0.0.2").await;
        client.create(format!("{path}/README"), "").await.unwrap();
        let text = world.text(&["explain", path]);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], format!("{path}: {kind}"));
        assert!(
            lines[1].starts_with(&format!("  0. {first} holds, for ")),
            "{text}"
        );
        assert!(
            lines[1].ends_with(&format!("session {session}, data \"10.0.0.1\"")),
            "{text}"
        );
        assert!(
            lines[2].starts_with(&format!("  1. {second} waits for {first}, for ")),
            "{text}"
        );
        assert_eq!(
            lines[3],
            "  \"README\" takes no part: its name is that of no participant"
        );

        let rows = world.text(&["participants", path]);
        let rows: Vec<Vec<_>> = rows.lines().map(|row| row.split('\t').collect()).collect();
        let session = session.to_string();
        assert_eq!(rows[0][..4], ["holds", &first, "10.0.0.1", &session]);
        assert_eq!(rows[1][..4], ["waits", &second, "10.0.0.2", &session]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_kazoo_hold_together() {
    let world = Fixture::start();
    let client = Client::connect(world.addr.to_string()).await.unwrap();
    for name in ["__rlock__", "__rlock__", "__lock__"] {
        join(&client, &format!("/a/{KAZOO}{name}"), "web-1").await;
    }
    let rows = world.text(&["participants", "/a"]);
    let states: Vec<_> = rows
        .lines()
        .map(|row| row.split('\t').next().unwrap())
        .collect();
    assert_eq!(states, ["holds", "holds", "waits"]);
    let json = world.text(&["explain", "/a", "-o", "json"]);
    assert!(json.contains("\"kind\":\"kazoo lock\""), "{json}");
    assert!(
        json.contains(&format!("\"waits_for\":\"/a/{KAZOO}__rlock__0000000001\"")),
        "{json}"
    );
}

#[test]
#[ignore = "needs kazoo"]
fn kazoo_itself_is_seen() {
    const HOLDER: &str = "import sys
from kazoo.client import KazooClient
client = KazooClient(hosts=sys.argv[1])
client.start()
with client.Lock('/a', 'web-1'):
    print('held', flush=True)
    sys.stdin.read()";
    let python = python::with_kazoo().unwrap();
    let world = Fixture::start();
    let mut holder = Command::new(python);
    holder
        .args(["-c", HOLDER, &world.addr.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut holder = Running::start(holder);
    assert_eq!(holder.line(), "held");
    let rows = world.text(&["participants", "/a"]);
    let fields: Vec<_> = rows.trim_end().split('\t').collect();
    assert_eq!((fields[0], fields[2]), ("holds", "web-1"), "{rows}");
    let refused = world.zk(&["lock", "/a", "--", "true"]);
    assert_eq!(refused.status, 75, "{}", refused.err);
}

#[test]
fn where_nobody_queues_nobody_takes_part() {
    let world = Fixture::start();
    assert_eq!(
        world.text(&["explain", "/none"]),
        "/none: nobody takes part\n  the node does not exist\n"
    );
    let mut member = world.running(&["group", "/workers", "join", "--id", "ada"]);
    assert_eq!(member.line(), "present /workers/ada");
    assert_eq!(
        world.text(&["explain", "/workers"]),
        "/workers: nobody takes part\n  \"ada\" takes no part: its name is that of no participant\n  \
         if this is a group or a double barrier, group /workers members lists who is there\n"
    );
    assert_eq!(world.text(&["participants", "/none"]), "");
    assert_eq!(world.text(&["participants", "/none", "-o", "json"]), "[]\n");
}
