//! Tests that the client starts a thread only to resolve a name, or to finish blocking work after
//! its runtime is gone.

use std::sync::mpsc;
use std::time::Duration;

use testkit::options::Options;
use testkit::tls::{Certificates, TlsProxy};
use testkit::wait::with_timeout;
use tests::recipe_fixture::LONG_SESSION;
use tests::server::TestServer;
use tokio::runtime::{Builder, Runtime};
use tokio::task::spawn_blocking;
use zk_client::{Client, OpCode, SessionState};
use zk_recipes::InterProcessMutex;

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// The client runs in a child process, where no other test starts threads.
#[test]
#[cfg(target_os = "linux")]
fn default_client_starts_no_thread() {
    const ADDRESS_ENV: &str = "ZK_TEST_THREADS_ADDRESS";
    let Ok(address) = std::env::var(ADDRESS_ENV) else {
        let server = TestServer::real_blocking(Options::default());
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["threads::default_client_starts_no_thread", "--exact"])
            .env(ADDRESS_ENV, server.addr().to_string())
            .output();
        let stdout = String::from_utf8(child.unwrap().stdout).unwrap();
        return assert!(stdout.contains("1 passed"), "{stdout}");
    };
    let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
    let (before, runtime) = (threads(), runtime());
    let client = runtime.block_on(Client::connect(address)).unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let _guard = runtime.block_on(async { mutex.acquire().await.unwrap() });
    assert_eq!(threads(), before);
    drop(runtime);
    assert_eq!(threads(), before);
}

#[test]
fn client_resolves_names_while_blocking_pool_is_full() {
    let server = TestServer::real_blocking(Options::default());
    let mut builder = Builder::new_current_thread();
    let runtime = builder
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    let (_release_tx, release_rx) = mpsc::channel::<!>();
    runtime.spawn_blocking(move || release_rx.recv());
    runtime.block_on(async {
        let proxy = server.proxy();
        let hosts = format!("localhost:{}", proxy.addr().port());
        let client = Client::connect(hosts).await.unwrap();
        let session = client.session_id();
        proxy.disconnect_all();
        with_timeout(client.exists("/").send()).await.unwrap();
        assert_eq!(client.session_id(), session);
    });
}

#[derive(Clone, Copy)]
enum Setup {
    Tcp,
    Tls,
    DedicatedThread,
}

/// Shuts a holder's runtime down during blocking work, and later resets its connection.
async fn assert_blocking_work_keeps_lock(setup: Setup) {
    let server = TestServer::real(Options::default()).await;
    let (proxy, certificates) = (server.proxy(), Certificates::generate());
    let tls = TlsProxy::start(&certificates, &certificates.server(), proxy.addr()).await;
    let builder = |address: std::net::SocketAddr| Client::builder(address.to_string()).unwrap();
    let builder = match setup {
        Setup::Tcp => builder(proxy.addr()),
        Setup::Tls => builder(tls.addr()).tls(certificates.client_config()),
        Setup::DedicatedThread => builder(proxy.addr()).dedicated_thread(),
    };
    let (running, end) = mpsc::channel::<!>();
    let main = async move {
        let builder = builder.session_timeout(Duration::from_secs(2));
        let client = builder.connect().await.unwrap();
        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        let (start, started) = tokio::sync::oneshot::channel();
        let guard = mutex.acquire().await.unwrap();
        drop(guard.spawn_blocking(move |_| {
            start.send(()).unwrap();
            end.recv().unwrap_err();
        }));
        started.await.unwrap();
        client
    };
    let holder = spawn_blocking(|| {
        let runtime = runtime();
        let client = runtime.block_on(main);
        runtime.shutdown_background();
        client
    });
    let holder = holder.await.unwrap();
    assert_eq!(holder.state(), SessionState::Closed);
    let error = with_timeout(holder.exists("/")).await.unwrap_err();
    assert!(error.to_string().contains("has shut down"), "{error}");

    let mutex = InterProcessMutex::new(&server.client(LONG_SESSION).await, "/lock").unwrap();
    let timeout = holder.session_timeout();
    let before_reset = mutex.acquire_timeout(timeout / 4).await;
    assert!(before_reset.is_err_and(|error| error.is_timed_out()));
    proxy.reset_all();
    let after_reset = mutex.acquire_timeout(timeout * 3 / 2).await;
    assert!(after_reset.is_err_and(|error| error.is_timed_out()));

    drop(running);
    drop(with_timeout(mutex.acquire()).await.unwrap());
    assert_eq!(proxy.request_count(OpCode::CLOSE_SESSION), 1);
}

#[tokio::test]
async fn blocking_work_keeps_its_lock_through_runtime_shutdown_and_a_reset() {
    let setups = [Setup::Tcp, Setup::Tls, Setup::DedicatedThread];
    futures_util::future::join_all(setups.map(assert_blocking_work_keeps_lock)).await;
}
