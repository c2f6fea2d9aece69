//! Helpers that run a test on both servers, connect clients, run programs and wait.

use std::net::SocketAddr;
use std::process::Command;
use std::thread;

use testkit::curator::{Curator, CuratorClient, HeldNode, Recipe};
use testkit::options::Options;
use testkit::raw::kill_session;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::recipe_fixture::LONG_SESSION;
use tests::server::{Kind, TestServer};
use tokio::runtime::Builder;
use zk_client::Client;

/// Runs `test` against `zk-server` and against Apache ZooKeeper.
///
/// The two runs are concurrent, because both mostly wait. A panic names its server as the thread.
pub(super) fn on_both_servers(test: impl AsyncFn(&'static Curator, TestServer) + Sync) {
    let (curator, test) = (Curator::shared().unwrap(), &test);
    thread::scope(|scope| {
        for kind in [Kind::Embedded, Kind::Apache] {
            let run = move || {
                let target = TestServer::of_kind(kind, Options::default());
                let mut runtime = Builder::new_multi_thread();
                let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
                runtime.block_on(test(curator, target));
            };
            let thread = thread::Builder::new().name(format!("{kind:?}"));
            thread.spawn_scoped(scope, run).unwrap();
        }
    });
}

/// Like [`on_both_servers`], for a test that needs only one client of each library.
pub(super) fn with_both_clients(test: impl AsyncFn(Client, CuratorClient) + Sync) {
    on_both_servers(async |curator, target| {
        test(client(&target).await, curator.connect(target.addr()).await).await;
    });
}

pub(super) async fn client(target: &TestServer) -> Client {
    target.client(LONG_SESSION).await
}

/// Runs a program that must succeed, and returns its stdout.
#[track_caller]
pub(super) fn stdout_of(command: &mut Command) -> String {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(output.status.success(), "{command:?}:\n{stdout}{stderr}");
    stdout.into_owned()
}

/// Acquires a Curator recipe that must become available.
pub(super) async fn hold(curator: &CuratorClient, recipe: Recipe, path: &str) -> HeldNode {
    let node = curator.acquire(recipe, path, WAIT_TIMEOUT).await;
    node.unwrap_or_else(|| panic!("Curator did not acquire {recipe} at {path} in time"))
}

/// Closes a Curator client's session from another connection.
pub(super) async fn kill_curator_session(addr: SocketAddr, curator: &CuratorClient) {
    let (session, password) = curator.session().await;
    let killed = blocking(move || kill_session(addr, session, &password));
    killed.await.unwrap();
}

/// Polls `condition` until it is true.
pub(super) async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let poll = async || condition().await.then_some(());
    eventually(what, WAIT_TIMEOUT, poll).await;
}

/// Waits until `path` has `count` children.
pub(super) async fn wait_children(client: &Client, path: &str, count: usize) {
    let has_count = async || client.get_children(path).await.unwrap().names.len() == count;
    until(&format!("{path} has {count} children"), has_count).await;
}

/// Asserts that a timed wait of a recipe ends with a timeout.
pub(super) async fn assert_times_out<T>(
    wait: impl IntoFuture<Output = Result<T, zk_recipes::Error>>,
) {
    let error = with_timeout(wait.into_future()).await.err();
    let error = error.expect("the wait should time out");
    assert!(error.is_timed_out(), "{error}");
}
