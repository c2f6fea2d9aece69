//! Tests that a lock is released promptly when the holder's process or runtime exits, instead of
//! staying held until the session expires.
//!
//! The child process is this test binary, re-executed with an environment variable that selects the
//! scenario.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use tests::server::TestServer;
use tokio::io::BufWriter;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use zk_client::{Client, SessionState};
use zk_recipes::{Guard, InterProcessMutex};

/// The environment variable that passes the server address, runtime flavor and exit mode to the
/// child process.
const CHILD_ENV: &str = "ZK_TEST_LEAVING";
const LOCK_PATH: &str = "/lock";
/// The session timeout. It is long enough that sessions never expire during a test, since expiry
/// would release the lock and hide a failure.
const SESSION_TIMEOUT: Duration = Duration::from_secs(300);

const RUNTIMES: [&str; 2] = ["current_thread", "multi_thread"];

fn runtime(flavor: &str) -> Runtime {
    let mut builder = match flavor {
        "current_thread" => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.enable_all().build().expect("runtime should build")
}

async fn connect(address: &str, timeout: Duration) -> Client {
    let builder = Client::builder(address).expect("socket address is a valid connect string");
    let client = builder.session_timeout(timeout).connect().await;
    client.expect("client should connect")
}

async fn connect_with_custom_stream(address: &str) -> Client {
    let builder = Client::builder(address).expect("socket address is a valid connect string");
    let builder = builder
        .session_timeout(SESSION_TIMEOUT)
        .connector(|host| async move {
            let stream = TcpStream::connect((&*host.name, host.port)).await?;
            Ok(BufWriter::new(stream))
        });
    builder.connect().await.expect("client should connect")
}

async fn lock(client: &Client) -> Guard {
    let mutex = InterProcessMutex::new(client, LOCK_PATH).expect("lock path is valid");
    mutex.acquire().await.expect("acquire should succeed")
}

/// Spawns tasks that read in a loop, so that requests and replies are always in flight.
fn keep_busy(client: &Client) {
    for _ in 0..20 {
        let client = client.clone();
        tokio::spawn(async move { while client.get_data("/").send().await.is_ok() {} });
    }
}

/// Asserts that a new client can acquire the lock long before the previous session would expire.
async fn assert_lock_is_released(target: &TestServer, scenario: &str) {
    let client = connect(&target.addr().to_string(), SESSION_TIMEOUT).await;
    let guard = tokio::time::timeout(WAIT_TIMEOUT, lock(&client)).await;
    let guard = guard
        .unwrap_or_else(|_| panic!("{scenario}: the previous holder did not release the lock"));
    guard.release().await.expect("release should succeed");
    client.close().await.expect("close should succeed");
}

fn child_main(spec: &str) {
    let [address, flavor, mode] = spec.split(' ').collect::<Vec<_>>()[..] else {
        panic!("malformed child spec: {spec}");
    };
    let runtime = runtime(flavor);
    let main = async {
        let timeout = if mode == "exits" {
            Duration::from_secs(2)
        } else {
            SESSION_TIMEOUT
        };
        let client = if matches!(mode, "wrapped" | "waits" | "blocks") {
            connect_with_custom_stream(address).await
        } else {
            connect(address, timeout).await
        };
        let guard = lock(&client).await;
        match mode {
            "forgets" => std::mem::forget(client),
            "panics" => panic!("deliberate panic while holding the lock"),
            "exits" => std::process::exit(0),
            "blocks" => {
                let (start, started) = tokio::sync::oneshot::channel();
                drop(guard.spawn_blocking(move |_| {
                    start.send(()).unwrap();
                    wait_until("shutdown", || client.state() == SessionState::Closed);
                }));
                started.await.unwrap();
            }
            "busy" | "wrapped" => {
                keep_busy(&client);
                client.sync("/").await.expect("sync should succeed");
            }
            "authenticates" | "waits" => {
                // Poll each request once so that all of them are in flight at exit.
                let mut auths: Vec<_> = (0..20)
                    .map(|user| Box::pin(client.add_auth("digest", format!("{user}:secret"))))
                    .collect();
                std::future::poll_fn(|cx| {
                    for auth in &mut auths {
                        // On a busy machine, another thread may already have received the reply.
                        if let std::task::Poll::Ready(reply) = auth.as_mut().poll(cx) {
                            reply.expect("server should accept digest credentials");
                        }
                    }
                    std::task::Poll::Ready(())
                })
                .await;
            }
            _ => drop(guard),
        }
    };
    runtime.block_on(main);
    if mode == "waits" {
        // With a custom stream, the client cannot detect that the server has closed the connection,
        // so runtime shutdown waits for the whole grace period.
        let start = Instant::now();
        drop(runtime);
        assert!(start.elapsed() >= Duration::from_millis(100));
    }
}

/// Runs a child process that acquires the lock and then exits. `mode` selects how it exits.
async fn run_child(server: SocketAddr, flavor: &str, mode: &str) {
    let spec = format!("{server} {flavor} {mode}");
    let binary = std::env::current_exe().expect("test binary path should be available");
    let run = move || {
        let mut command = Command::new(binary);
        command
            .args([
                "exit::fs_c16_process_exit_without_close_releases_lock",
                "--exact",
                "--ignored",
            ])
            .env(CHILD_ENV, &spec);
        let output = command
            .stdin(Stdio::null())
            .output()
            .expect("child process should start");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(stdout.contains("running 1 test"), "{spec}: {stdout}");
        assert_eq!(
            output.status.success(),
            !spec.ends_with("panics"),
            "{spec}: {stdout}"
        );
    };
    tokio::task::spawn_blocking(run)
        .await
        .expect("child process should exit as expected");
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn fs_c16_process_exit_without_close_releases_lock() {
    match std::env::var(CHILD_ENV) {
        Ok(spec) => child_main(&spec),
        Err(_) => runtime("current_thread").block_on(parent_main()),
    }
}

async fn parent_main() {
    let target = TestServer::real(Options::default()).await;
    // Apache ZooKeeper stops reading from a connection once it fails to write a reply, so it can
    // miss the closeSession request. An exiting client keeps its socket open only briefly, which
    // may not be long enough for a loaded server. The proxy therefore keeps the server's side open.
    let proxy = target.proxy();
    proxy.hide_client_close();
    for flavor in RUNTIMES {
        for (mode, server) in [
            ("forgets", target.addr()),
            ("drops", proxy.addr()),
            ("panics", proxy.addr()),
            ("busy", proxy.addr()),
            ("authenticates", proxy.addr()),
            ("wrapped", proxy.addr()),
            ("blocks", proxy.addr()),
        ] {
            run_child(server, flavor, mode).await;
            assert_lock_is_released(&target, &format!("{flavor} {mode}")).await;
        }
    }
    run_child(proxy.addr(), "current_thread", "waits").await;
    assert_lock_is_released(&target, "waits").await;
    // `process::exit` skips destructors, so only session expiry can release the lock.
    run_child(target.addr(), "multi_thread", "exits").await;
    assert_lock_is_released(&target, "exits").await;
}

#[tokio::test]
async fn fs_c16_lock_is_released_if_runtime_shuts_down_with_client_open() {
    let target = TestServer::real(Options::default()).await;
    let address = target.addr().to_string();
    for flavor in RUNTIMES {
        for in_background in [false, true] {
            let address = address.clone();
            let thread = std::thread::spawn(move || {
                let runtime = runtime(flavor);
                let (client, guard) = runtime.block_on(async {
                    let client = connect(&address, SESSION_TIMEOUT).await;
                    let guard = lock(&client).await;
                    (client, guard)
                });
                if in_background {
                    runtime.shutdown_background();
                } else {
                    drop(runtime);
                }
                // The client and the guard both outlive the runtime.
                (client, guard)
            });
            let (client, guard) = thread.join().expect("runtime thread should not panic");
            let scenario = format!("{flavor}, background shutdown: {in_background}");
            drop(guard);
            assert_lock_is_released(&target, &scenario).await;
            let mut states = client.state_changes();
            let closed = states.wait_for(|state| *state == SessionState::Closed);
            tokio::time::timeout(WAIT_TIMEOUT, closed)
                .await
                .expect("client should report Closed in time")
                .expect("state stream should yield Closed before it ends");
            assert_eq!(client.state(), SessionState::Closed);
        }
    }
}
