//! A process, or a runtime, ends while it holds a lock: the next process gets the lock without waiting for the session
//! timeout.
//!
//! The process that ends is this test program, started again with an environment variable that says what to do.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::wait::WAIT_TIMEOUT;
use tests::target::Target;
use tokio::io::BufWriter;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use zk_client::{Client, SessionState};
use zk_recipes::{Guard, InterProcessMutex};

/// Names the variable that tells the child what to do: an address, a runtime, a way to leave.
const CHILD_ENV: &str = "ZK_TEST_LEAVING";
const LOCK_PATH: &str = "/lock";
/// Far beyond the patience of a test.
const SESSION_TIMEOUT: Duration = Duration::from_secs(300);

const RUNTIMES: [&str; 2] = ["current_thread", "multi_thread"];

fn runtime(flavor: &str) -> Runtime {
    let mut builder = match flavor {
        "current_thread" => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.enable_all().build().expect("a runtime")
}

async fn connect(address: &str, timeout: Duration) -> Client {
    let builder = Client::builder(address).expect("an address is a host");
    let client = builder.session_timeout(timeout).connect().await;
    client.expect("a session")
}

/// Over a stream of the user's own.
async fn connect_with_custom_stream(address: &str) -> Client {
    let builder = Client::builder(address).expect("an address is a host");
    let builder = builder
        .session_timeout(SESSION_TIMEOUT)
        .connector(|host| async move {
            let stream = TcpStream::connect((&*host.name, host.port)).await?;
            Ok(BufWriter::new(stream))
        });
    builder.connect().await.expect("a session")
}

async fn lock(client: &Client) -> Guard {
    let mutex = InterProcessMutex::new(client, LOCK_PATH).expect("a path");
    mutex.acquire().await.expect("the lock")
}

/// Reads without end, so that there are always requests and answers on their way.
fn keep_busy(client: &Client) {
    for _ in 0..20 {
        let client = client.clone();
        tokio::spawn(async move { while client.get_data("/").send().await.is_ok() {} });
    }
}

/// Takes the lock as the next one does, in much less time than the timeout of the last one's session.
async fn assert_lock_is_released(target: &Target, scenario: &str) {
    let client = connect(&target.addr().to_string(), SESSION_TIMEOUT).await;
    let guard = tokio::time::timeout(WAIT_TIMEOUT, lock(&client)).await;
    let guard = guard.unwrap_or_else(|_| panic!("{scenario}: the lock is held by nobody"));
    guard.release().await.expect("released");
    client.close().await.expect("closed");
}

/// The body of the child process.
fn child_main(spec: &str) {
    let [address, flavor, mode] = spec.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{spec}");
    };
    let runtime = runtime(flavor);
    let main = async {
        let timeout = if mode == "exits" {
            Duration::from_secs(2)
        } else {
            SESSION_TIMEOUT
        };
        let client = if matches!(mode, "wrapped" | "waits") {
            connect_with_custom_stream(address).await
        } else {
            connect(address, timeout).await
        };
        let guard = lock(&client).await;
        match mode {
            "forgets" => std::mem::forget(guard),
            "panics" => panic!("with a lock held"),
            "exits" => std::process::exit(0),
            "busy" | "wrapped" => {
                keep_busy(&client);
                client.sync("/").await.expect("an answer");
            }
            "authenticates" | "waits" => {
                // All on their way when it ends, as long as anybody looks after them.
                let mut auths: Vec<_> = (0..20)
                    .map(|user| Box::pin(client.add_auth("digest", format!("{user}:secret"))))
                    .collect();
                std::future::poll_fn(|cx| {
                    for auth in &mut auths {
                        // On a busy machine another thread may have brought the answer already.
                        if let std::task::Poll::Ready(reply) = auth.as_mut().poll(cx) {
                            reply.expect("accepted");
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
        // A custom stream cannot see the server close, so it waits out the whole grace period.
        let start = Instant::now();
        drop(runtime);
        assert!(start.elapsed() >= Duration::from_millis(100));
    }
}

/// Ends a child with the lock held; a panic of its is its own affair.
async fn run_child(server: SocketAddr, flavor: &str, mode: &str) {
    let spec = format!("{server} {flavor} {mode}");
    let binary = std::env::current_exe().expect("this binary");
    let run = move || {
        let mut command = Command::new(binary);
        command
            .args([
                "client_leaving::fs_c16_main_may_end_without_close",
                "--exact",
            ])
            .env(CHILD_ENV, &spec);
        let output = command.stdin(Stdio::null()).output().expect("a process");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(stdout.contains("running 1 test"), "{spec}: {stdout}");
        assert_eq!(
            output.status.success(),
            !spec.ends_with("panics"),
            "{spec}: {stdout}"
        );
    };
    tokio::task::spawn_blocking(run).await.expect("the child");
}

#[test]
fn fs_c16_process_exit_without_close_releases_lock() {
    match std::env::var(CHILD_ENV) {
        Ok(spec) => child_main(&spec),
        Err(_) => runtime("current_thread").block_on(parent_main()),
    }
}

async fn parent_main() {
    let target = Target::start_async(Options::default()).await.unwrap();
    // Apache ZooKeeper stops reading at the first reply that it cannot deliver. A client with
    // requests in flight waits only briefly for it, which a loaded server can miss.
    let proxy = Proxy::start(target.addr()).await.unwrap();
    proxy.hide_client_close();
    for flavor in RUNTIMES {
        for (mode, server) in [
            ("forgets", target.addr()),
            ("drops", proxy.addr()),
            ("panics", proxy.addr()),
            ("busy", proxy.addr()),
            ("authenticates", proxy.addr()),
            ("wrapped", proxy.addr()),
        ] {
            run_child(server, flavor, mode).await;
            assert_lock_is_released(&target, &format!("{flavor} {mode}")).await;
        }
    }
    run_child(proxy.addr(), "current_thread", "waits").await;
    assert_lock_is_released(&target, "waits").await;
    // Nothing runs after this: here it is the timeout that ends the session.
    run_child(target.addr(), "multi_thread", "exits").await;
    assert_lock_is_released(&target, "exits").await;
}

#[tokio::test]
async fn fs_c16_runtime_shutdown_without_close_releases_lock() {
    let target = Target::start_async(Options::default()).await.unwrap();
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
                // Both outlive it.
                (client, guard)
            });
            let (client, guard) = thread.join().expect("a thread");
            let scenario = format!("{flavor}, in the background: {in_background}");
            assert_lock_is_released(&target, &scenario).await;
            let mut states = client.state_changes();
            let closed = states.wait_for(|state| *state == SessionState::Closed);
            tokio::time::timeout(WAIT_TIMEOUT, closed)
                .await
                .expect("the client knows")
                .expect("its last state");
            assert_eq!(client.state(), SessionState::Closed);
            drop(guard);
        }
    }
}
