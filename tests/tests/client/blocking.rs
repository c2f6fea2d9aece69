//! Tests of the blocking client.

use std::assert_matches;
use std::thread;
use std::time::Duration;

use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use tests::recipe_fixture::LONG_SESSION;
use tests::server::TestServer;
use tokio::runtime::Builder;
use tokio::task::{coop, spawn_blocking};
use zk_client::blocking::{Client, RecvError};
use zk_client::{Acl, CreateMode, ErrorCode, ErrorKind, EventKind, Outcome, SessionState};
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble, ZkServer, block_on};

fn start() -> (TestServer, Client) {
    let server = TestServer::real_blocking(Options::default()).pinned();
    let client = connect(&server);
    (server, client)
}

fn connect(server: &TestServer) -> Client {
    Client::connect_with(server.builder(LONG_SESSION)).unwrap()
}

#[test]
fn connect_fails_until_chroot_is_created() {
    let (server, root) = start();
    let hosts = format!("{}/apps/shop", server.addr());
    let error = Client::connect(&hosts).unwrap_err();
    assert!(error.is_no_node(), "{error}");
    assert!(error.to_string().contains("chroot /apps/shop"), "{error}");
    root.create("/apps/shop", "").with_parents().send().unwrap();
    Client::connect(&hosts).unwrap();
}

#[test]
fn node_operations_apply_their_options() {
    let (_server, root) = start();
    root.create("/app", "").send().unwrap();
    let client = root.with_namespace("/app").unwrap();
    let item = client.create("/items/item-", "a").with_parents();
    let item = item.mode(CreateMode::EphemeralSequential).send().unwrap();
    assert_eq!(item.path.as_str(), "/items/item-0000000000");
    let children = root.get_children("/app/items").send().unwrap();
    assert_eq!(children.names, ["item-0000000000"]);

    let set = |version| client.set_data(&item.path, "b").version(version).send();
    assert!(set(7).unwrap_err().is_bad_version());
    assert_eq!(set(0).unwrap().version, 1);
    assert_eq!(client.get_data(&item.path).send().unwrap().data, "b");

    client
        .set_acl(&item.path, Acl::read_unsafe())
        .send()
        .unwrap();
    let acl = client.get_acl(&item.path).send().unwrap().acl;
    assert_eq!(acl, [Acl::read_unsafe()]);
    assert_eq!(set(1).unwrap_err().code(), Some(ErrorCode::NO_AUTH));

    let mut multi = client.multi();
    multi.create("/done", "");
    multi.delete("/missing");
    assert_eq!(multi.commit().unwrap_err().failed_index(), Some(1));
    assert_eq!(client.exists("/done").send().unwrap(), None);

    client.delete("/items").with_children().send().unwrap();
    assert_eq!(client.exists("/items").send().unwrap(), None);
}

#[test]
fn watches_collect_events_between_calls() {
    let (server, client) = start();
    let (stat, mut once) = client.exists("/node").watch().send().unwrap();
    let mut all = client.watch("/node").send().unwrap();
    assert_eq!(stat, None);
    let error = once.recv_timeout(Duration::from_millis(1)).unwrap_err();
    assert_eq!(error, RecvError::TimedOut);

    let other = connect(&server);
    other.create("/node", "").send().unwrap();
    other.delete("/node").send().unwrap();
    assert_eq!(once.recv().unwrap().kind, EventKind::Created);
    assert_eq!(once.recv().unwrap_err(), RecvError::Ended);
    assert_eq!(all.recv().unwrap().kind, EventKind::Created);
    assert_eq!(all.recv().unwrap().kind, EventKind::Deleted);
}

#[test]
fn close_wakes_blocked_threads() {
    let (_server, client) = start();
    let (mut events, mut states) = (
        client.watch("/node").send().unwrap(),
        client.state_changes(),
    );
    let reader = thread::spawn(move || while events.recv().is_ok() {});
    client.close().unwrap();
    reader.join().unwrap();
    while states.recv().unwrap() != SessionState::Closed {}
    let error = client.exists("/").send().unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Closed, "{error}");
}

#[test]
fn dropping_the_last_handle_closes_the_session() {
    let server = TestServer::real_blocking(Options::default().set("maxSessionTimeout", 600_000));
    let server = server.pinned();
    let client = Client::connect_with(server.builder(2 * WAIT_TIMEOUT)).unwrap();
    let create = client.create("/member", "").mode(CreateMode::Ephemeral);
    create.send().unwrap();
    let clone = client.clone();
    drop(client);
    assert!(clone.exists("/member").send().unwrap().is_some());
    drop(clone);
    let other = connect(&server);
    wait_until("the session to end", || {
        other.exists("/member").send().unwrap().is_none()
    });
}

#[test]
fn async_code_gets_an_error_and_can_drop_the_client() {
    let (server, client) = start();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let error = client.create("/node", "").send().unwrap_err();
        assert_eq!(
            (error.path(), error.outcome()),
            (Some("/node"), Outcome::NotDone)
        );
        let messages = [
            error.to_string(),
            Client::connect_with(server.builder(LONG_SESSION))
                .unwrap_err()
                .to_string(),
            client.multi().commit().unwrap_err().to_string(),
            client.state_changes().recv().unwrap_err().to_string(),
            client.close().unwrap_err().to_string(),
        ];
        for message in messages {
            assert!(message.contains("called from async code"), "{message}");
        }

        let clone = client.clone();
        let create = spawn_blocking(move || clone.create("/node", "").send());
        create.await.unwrap().unwrap();
        // This hides the runtime from the check, and must still neither panic nor hang.
        let read = coop::unconstrained(async { client.exists("/node").send() });
        assert!(read.await.unwrap().is_some());
        drop(client);
    });
}

#[test]
fn timeout_reports_whether_the_request_may_have_taken_effect() {
    let server = ZkServer::start_blocking().unwrap();
    let client = Client::connect(server.connect_string()).unwrap();
    let _fault = server.drop_next_reply(Operation::Create, AfterDrop::Blackhole);
    let timeout = Duration::from_millis(20);
    let write = client.create("/node", "").timeout(timeout).send();
    let read = client.get_data("/node").timeout(timeout).send();
    let multi = client.multi().timeout(timeout).commit();
    for (error, outcome) in [
        (write.unwrap_err(), Outcome::Unknown),
        (read.unwrap_err(), Outcome::NotDone),
        (multi.unwrap_err().into(), Outcome::Unknown),
    ] {
        assert_matches!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
        assert_eq!(error.outcome(), outcome, "{error}");
    }
}

#[test]
fn session_survives_a_lost_reply_and_the_loss_of_the_leader() {
    let mut ensemble = ZkEnsemble::builder()
        .fast_failover()
        .start_blocking()
        .unwrap();
    let leader = block_on(ensemble.wait_for_leader());
    let hosts = ensemble.member((leader + 1) % 3).unwrap().connect_string();
    let client = Client::connect(hosts).unwrap();
    let follower = ensemble.member((leader + 1) % 3).unwrap();
    let fault = follower.drop_next_reply(Operation::Create, AfterDrop::Close);
    let create = client.create("/job-", "").protected();
    let job = create.mode(CreateMode::EphemeralSequential).send().unwrap();
    assert!(fault.triggered());

    block_on(ensemble.kill(leader));
    block_on(ensemble.wait_for_leader());
    let stat = client.exists(&job.path).send().unwrap().unwrap();
    assert_eq!(stat.ephemeral_owner.0, client.session_id().0);
    let nodes = client.get_children("/").send().unwrap().names;
    assert_eq!(nodes.iter().filter(|name| name.contains("job-")).count(), 1);
}
