//! Races for the leases of a semaphore whose sequence counter has overflowed.

use std::path::Path;
use std::time::Duration;

use testkit::options::Options;
use testkit::wait::with_timeout;
use tests::counter_overflow::set_cversion;
use tests::recipe_fixture::{LONG_SESSION, connect};
use tests::recipe_support::locks::create_contender;
use tests::recipe_support::{child_names, create, ok, unreadable, wait_for};
use tests::server::{Connect as _, Kind, TestServer};
use zk_client::{Acl, OpCode};
use zk_recipes::locks::InterProcessSemaphoreV2;

const PATH: &str = "/aged";
const LEASES: &str = "/aged/leases";

async fn start_aged_server(directory: &Path) -> TestServer {
    let (first, second) = (directory.to_owned(), directory.to_owned());
    let start = move || TestServer::start_in(Kind::from_env(), Options::default(), &first);
    let server = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
    create(&connect(server.addr(), LONG_SESSION).await, LEASES, "").await;
    let aged = tokio::task::spawn_blocking(move || {
        server.kill();
        set_cversion(&second, LEASES, i32::MAX).unwrap();
        server.restart();
        server
    });
    aged.await.unwrap()
}

#[tokio::test]
async fn older_node_wins_a_race_after_the_sequence_counter_has_overflowed() {
    let scratch = tempfile::TempDir::new().unwrap();
    let server = start_aged_server(scratch.path()).await.pinned();
    let other = server.client(LONG_SESSION).await;
    for (is_ours_older, is_readable) in [(true, true), (false, true), (false, false)] {
        let proxy = server.proxy();
        let client = proxy.client(LONG_SESSION).await;
        let race = async {
            let own_nodes = usize::from(is_ours_older);
            let is_ready = async || child_names(&other, LEASES).await.len() == own_nodes;
            wait_for("the call has reached the race", is_ready).await;
            let rival = create_contender(&other, &format!("{LEASES}/rival-lease-")).await;
            let acl = if is_readable {
                Acl::open_unsafe()
            } else {
                unreadable()
            };
            ok(other.set_acl(&rival, [acl])).await;
            rival
        };
        // The first listing shows a free lease, and the second follows the create.
        let (op, nth) = if is_ours_older {
            (OpCode::MULTI_READ, 2)
        } else {
            (OpCode::CREATE2, 1)
        };
        let race = with_timeout(proxy.before_request(op, nth, race));
        let semaphore = InterProcessSemaphoreV2::new(&client, PATH, 1).unwrap();
        let (rival, result) = tokio::join!(biased; race, semaphore.acquire_timeout(Duration::ZERO));
        assert!(rival.as_str().ends_with("2147483647") || rival.as_str().contains("lease--"));
        match result {
            Ok(lease) if is_ours_older => ok(lease.release()).await,
            Err(error) if !is_ours_older => assert!(error.is_timed_out(), "{error}"),
            result => panic!("ours is older: {is_ours_older}: {result:?}"),
        }
        ok(other.delete(rival)).await;
        assert_eq!(child_names(&other, LEASES).await, [""; 0]);
    }
}
