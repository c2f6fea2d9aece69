//! Tests that the children of two `supervisor` examples never overlap.
//!
//! Each child checks whether the last one still exists. When it is asked to stop, it exits only
//! once the test allows that.

#![expect(clippy::unwrap_used, reason = "the fixture's failures fail the test")]

use std::fs;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use examples::processes::Process;
use examples::sys::Signal;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use tempfile::TempDir;
use testkit::options::Options;
use testkit::proxy::{HEARTBEAT, Proxy};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::recipe_support::{ok, wait_for};
use tests::server::{Connect as _, TestServer};
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use zk_recipes::LeaderLatch;
use zk_recipes::leader::CancellationToken;
use zk_recipes::zk_client::{Client, ErrorCode};

use self::example::{BoxError, KILL_MARGIN, Supervisor};

#[path = "../../src/bin/supervisor/child.rs"]
mod child;
#[path = "../../src/bin/supervisor/supervisor.rs"]
mod example;

const ELECTION: &str = "/supervisor/leader";
const SCRIPT: &str = include_str!("supervisor_child.sh");
/// Exits on SIGTERM, and leaves the script running.
const WRAPPER: &str = r#"sh -c "$0" child "$1" & wait"#;
/// These are much longer than the tests' timeouts, so they cannot be what ends a child or a term.
const LONG_SESSION: Duration = Duration::from_secs(600);
const LONG_GRACE: Duration = Duration::from_secs(100);
/// The shortest session that allows for this grace period.
const SHORT_SESSION: Duration = Duration::from_secs(8);
const SHORT_GRACE: Duration = Duration::from_secs(1);

static LOGIC_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A server, and the directory that the children share.
struct Fixture {
    server: TestServer,
    observer: Client,
    directory: TempDir,
}

/// A supervisor in this process.
struct Replica {
    client: Client,
    proxy: Proxy,
    shutdown: CancellationToken,
    /// Makes the logic panic.
    bug: Arc<Notify>,
    task: JoinHandle<Result<(), BoxError>>,
}

impl Fixture {
    async fn new(session_timeout: Duration) -> Self {
        // The first process of a container may not reap the orphans of a killed child.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_child_subreaper(true).unwrap();
        let options = Options::default()
            .set("minSessionTimeout", KILL_MARGIN.as_millis())
            .set("maxSessionTimeout", session_timeout.as_millis());
        let server = TestServer::real(options).await;
        Self {
            observer: server.client(session_timeout).await,
            server,
            directory: TempDir::new().unwrap(),
        }
    }

    fn supervisor(
        &self,
        client: &Client,
        name: &str,
        script: &str,
        grace_period: Duration,
    ) -> Supervisor {
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", script, SCRIPT, name]);
        command.current_dir(&self.directory);
        Supervisor {
            latch: LeaderLatch::start(client, ELECTION).unwrap(),
            command,
            grace_period,
            shutdown: CancellationToken::new(),
            logic_runtime: LOGIC_RUNTIME.handle().clone(),
        }
    }

    async fn start(&self, name: &str, script: &str, grace_period: Duration) -> Replica {
        let proxy = self.server.proxy();
        let client = proxy.client(LONG_SESSION).await;
        let supervisor = self.supervisor(&client, name, script, grace_period);
        let shutdown = supervisor.shutdown.clone();
        let bug = Arc::new(Notify::new());
        let trigger = Arc::clone(&bug);
        let task = tokio::spawn(supervisor.run(move |term| {
            let trigger = Arc::clone(&trigger);
            async move {
                trigger.notified().await;
                panic!("the logic of term {} has a bug", term.fencing_token());
            }
        }));
        Replica {
            client,
            proxy,
            shutdown,
            bug,
            task,
        }
    }

    /// Starts `a`, which leads, and `b`, which waits.
    async fn start_pair(&self, grace_period: Duration) -> (Replica, Replica) {
        let a = self.start("a", SCRIPT, grace_period).await;
        self.wait_for_log(&["a started"]).await;
        let b = self.start("b", SCRIPT, grace_period).await;
        self.wait_for_participants(2).await;
        (a, b)
    }

    /// Returns the command that runs the example program itself.
    fn program(&self, name: &str, grace_period: Duration) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_supervisor"));
        command.env("ZK_SERVERS", self.server.connect_string());
        command.env("ZK_SESSION_TIMEOUT", format!("{LONG_SESSION:?}"));
        command.current_dir(&self.directory);
        command.args(["--grace-period", &grace_period.as_secs().to_string()]);
        command.args(["--", "sh", "-c", SCRIPT, "child", name]);
        command
    }

    fn start_program(&self, name: &str) -> Process {
        let mut command = self.program(name, LONG_GRACE);
        command.stderr(Stdio::null());
        Process::start(command).unwrap()
    }

    fn read(&self, file: &str) -> Vec<String> {
        let text = fs::read_to_string(self.directory.path().join(file)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    fn let_children_exit(&self) {
        fs::write(self.directory.path().join("may-exit"), "").unwrap();
    }

    fn child(&self) -> Pid {
        Pid::from_raw(self.read("pid")[0].parse().unwrap())
    }

    fn assert_tokens_increase(&self) {
        let tokens = self.read("tokens");
        let tokens: Vec<u64> = tokens.iter().map(|line| line.parse().unwrap()).collect();
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    }

    async fn wait_for_log(&self, expected: &[&str]) {
        let grown = async || Some(self.read("log")).filter(|log| log.len() >= expected.len());
        let log = eventually(&format!("{expected:?}"), WAIT_TIMEOUT, grown).await;
        assert_eq!(log[..expected.len()], *expected, "{log:?}");
    }

    /// Returns the nodes of the election, oldest first.
    async fn nodes(&self) -> Vec<String> {
        ok(self.observer.sync(ELECTION)).await;
        let mut names = tests::recipe_support::child_names(&self.observer, ELECTION).await;
        names.sort_by_key(|name| name[name.len() - 10..].to_owned());
        names
            .iter()
            .map(|name| format!("{ELECTION}/{name}"))
            .collect()
    }

    async fn wait_for_participants(&self, count: usize) {
        wait_for("participants", async || self.nodes().await.len() == count).await;
    }
}

impl Replica {
    async fn shut_down(self) {
        self.shutdown.cancel();
        with_timeout(self.task).await.unwrap().unwrap();
    }
}

async fn wait_for_exit(child: Pid) {
    wait_for("the child to exit", async || kill(child, None).is_err()).await;
}

#[tokio::test]
async fn successor_waits_for_the_child_after_each_shutdown_signal() {
    let fixture = Fixture::new(LONG_SESSION).await;
    for signal in [
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
        Signal::SIGQUIT,
    ] {
        let a = fixture.start_program("a");
        fixture.wait_for_log(&["a started"]).await;
        let b = fixture.start_program("b");
        fixture.wait_for_participants(2).await;
        let nodes = fixture.nodes().await;

        a.signal(signal).unwrap();
        fixture.wait_for_log(&["a started", "a asked"]).await;
        assert_eq!(fixture.nodes().await, nodes);

        fixture.let_children_exit();
        let log = ["a started", "a asked", "a exited", "b started"];
        fixture.wait_for_log(&log).await;
        assert!(ok(a.wait()).await.success());
        assert!(ok(b.stop(signal)).await.success());
        for file in ["log", "may-exit"] {
            fs::remove_file(fixture.directory.path().join(file)).unwrap();
        }
    }
}

#[tokio::test]
async fn successor_waits_for_the_child_after_a_panic() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let (a, b) = fixture.start_pair(LONG_GRACE).await;
    let nodes = fixture.nodes().await;

    a.bug.notify_one();
    fixture.wait_for_log(&["a started", "a asked"]).await;
    // The latch has rejoined, while the guard keeps its first node.
    fixture.wait_for_participants(3).await;
    assert_eq!(fixture.nodes().await[..2], nodes);

    fixture.let_children_exit();
    let mut log = vec!["a started", "a asked", "a exited", "b started"];
    fixture.wait_for_log(&log).await;
    b.shut_down().await;
    log.extend(["b asked", "b exited", "a started"]);
    fixture.wait_for_log(&log).await;
    a.shut_down().await;
}

#[tokio::test]
async fn child_that_ignores_the_request_is_killed_before_the_successor_starts() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let (a, b) = fixture.start_pair(SHORT_GRACE).await;
    a.shut_down().await;
    fixture
        .wait_for_log(&["a started", "a asked", "b started"])
        .await;
    fixture.let_children_exit();
    b.shut_down().await;
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn child_stops_before_the_successor_starts_in_a_partition() {
    let partition = async |does_child_exit, log: &[&str]| {
        let fixture = Fixture::new(SHORT_SESSION).await;
        if does_child_exit {
            fixture.let_children_exit();
        }
        let (a, b) = fixture.start_pair(SHORT_GRACE).await;
        a.proxy.blackhole(true);
        fixture.wait_for_log(log).await;
        tokio::join!(a.shut_down(), b.shut_down());
    };
    tokio::join!(
        partition(true, &["a started", "a asked", "a exited", "b started"]),
        partition(false, &["a started", "a asked", "b started"]),
    );
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn next_child_gets_a_new_grant_although_the_session_has_survived() {
    let fixture = Fixture::new(SHORT_SESSION).await;
    let a = fixture.start("a", SCRIPT, SHORT_GRACE).await;
    fixture.wait_for_log(&["a started"]).await;
    let session = a.client.session_id();

    // Pings keep the session alive, but nothing extends its deadline.
    a.proxy.reject(HEARTBEAT, ErrorCode::THROTTLED_OP);
    fixture.wait_for_log(&["a started", "a asked"]).await;
    a.proxy.heal();

    fixture
        .wait_for_log(&["a started", "a asked", "a started"])
        .await;
    assert_eq!(a.client.session_id(), session);
    fixture.assert_tokens_increase();
    fixture.let_children_exit();
    a.shut_down().await;
}

#[tokio::test]
async fn successor_starts_after_the_child_has_crashed() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let (a, b) = fixture.start_pair(LONG_GRACE).await;
    kill(fixture.child(), Signal::SIGKILL).unwrap();
    fixture.wait_for_log(&["a started", "b started"]).await;
    fixture.assert_tokens_increase();
    fixture.let_children_exit();
    tokio::join!(a.shut_down(), b.shut_down());
}

#[derive(Clone, Copy, Debug)]
enum Loss {
    NodeDeleted,
    SessionEnded,
    DeadlineClose,
    ClientClosed,
}

#[tokio::test]
async fn loss_cuts_the_grace_period_short() {
    use Loss::{ClientClosed, DeadlineClose, NodeDeleted, SessionEnded};
    let fixture = Fixture::new(LONG_SESSION).await;
    for loss in [NodeDeleted, SessionEnded, DeadlineClose, ClientClosed] {
        // After a panic, the guard reports nothing but its resignation.
        for has_panicked in [false, true] {
            println!("{loss:?}, has_panicked: {has_panicked}");
            let a = fixture.start("a", SCRIPT, LONG_GRACE).await;
            fixture.wait_for_log(&["a started"]).await;
            let child = fixture.child();
            let node = fixture.nodes().await.remove(0);
            if has_panicked {
                a.bug.notify_one();
                fixture.wait_for_log(&["a started", "a asked"]).await;
                a.shutdown.cancel();
            }

            match loss {
                NodeDeleted => ok(fixture.observer.delete(&node)).await,
                SessionEnded => fixture.server.kill_session(&a.client).await,
                DeadlineClose => {
                    a.proxy.override_session_timeout(KILL_MARGIN);
                    a.proxy.disconnect_all();
                }
                ClientClosed => {
                    ok(a.client.close()).await;
                    assert!(kill(child, None).is_err(), "the child outlived the session");
                }
            }
            wait_for_exit(child).await;

            a.proxy.heal();
            a.task.abort();
            wait_for("the supervisor to end", async || a.task.is_finished()).await;
            ok(a.client.close()).await;
            fs::remove_file(fixture.directory.path().join("log")).unwrap();
        }
    }
}

#[tokio::test]
async fn canceled_supervisor_kills_the_child_before_the_successor_starts() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let (a, b) = fixture.start_pair(LONG_GRACE).await;
    a.task.abort();
    fixture.wait_for_log(&["a started", "b started"]).await;
    fixture.let_children_exit();
    b.shut_down().await;
}

#[tokio::test]
async fn successor_waits_for_the_descendants_of_a_wrapper_script() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let a = fixture.start("a", WRAPPER, LONG_GRACE).await;
    fixture.wait_for_log(&["a started"]).await;
    let b = fixture.start("b", SCRIPT, LONG_GRACE).await;
    fixture.wait_for_participants(2).await;

    a.shutdown.cancel();
    fixture.wait_for_log(&["a started", "a asked"]).await;
    fixture.let_children_exit();
    let log = ["a started", "a asked", "a exited", "b started"];
    fixture.wait_for_log(&log).await;
    tokio::join!(a.shut_down(), b.shut_down());
}

#[tokio::test]
async fn successor_waits_for_descendants_that_have_to_be_killed() {
    let fixture = Fixture::new(LONG_SESSION).await;
    let a = fixture.start("a", WRAPPER, SHORT_GRACE).await;
    fixture.wait_for_log(&["a started"]).await;
    let descendant = fixture.child();
    a.shut_down().await;
    assert_eq!(fixture.read("log"), ["a started", "a asked"]);
    assert_eq!(kill(descendant, None), Err(Errno::ESRCH));
}

#[tokio::test]
async fn child_is_stopped_while_the_logic_blocks_its_thread() {
    let fixture = Fixture::new(LONG_SESSION).await;
    fixture.let_children_exit();
    let runtime = Runtime::new().unwrap();
    let mut supervisor = fixture.supervisor(&fixture.observer, "a", SCRIPT, LONG_GRACE);
    supervisor.logic_runtime = runtime.handle().clone();
    let shutdown = supervisor.shutdown.clone();
    let (unblock, blocker) = std::sync::mpsc::channel::<()>();
    let blocker = Arc::new(Mutex::new(blocker));
    let is_blocked = Arc::clone(&blocker);
    let task = tokio::spawn(supervisor.run(move |_term| {
        let blocker = Arc::clone(&blocker);
        async move { Ok(blocker.lock().unwrap().recv_timeout(2 * WAIT_TIMEOUT)?) }
    }));
    fixture.wait_for_log(&["a started"]).await;
    wait_for("the logic to block", async || {
        is_blocked.try_lock().is_err()
    })
    .await;

    shutdown.cancel();
    fixture
        .wait_for_log(&["a started", "a asked", "a exited"])
        .await;
    assert!(!task.is_finished());
    unblock.send(()).unwrap();
    with_timeout(task).await.unwrap().unwrap();
    runtime.shutdown_background();
}

#[tokio::test]
async fn child_is_stopped_while_nobody_reads_the_log() {
    let fixture = Fixture::new(LONG_SESSION).await;
    fixture.let_children_exit();
    let (_unread, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(&[0]).is_ok() {}
    log.set_nonblocking(false).unwrap();
    let mut command = fixture.program("a", LONG_GRACE);
    command.stderr(OwnedFd::from(log)).stdout(Stdio::null());
    let a = Process::start(command).unwrap();
    fixture.wait_for_log(&["a started"]).await;
    assert!(ok(a.stop(Signal::SIGTERM)).await.success());
    assert_eq!(fixture.read("log"), ["a started", "a asked", "a exited"]);
}

#[tokio::test]
async fn grace_period_that_the_session_cannot_cover_starts_no_child() {
    let fixture = Fixture::new(SHORT_SESSION).await;
    let mut command = fixture.program("a", 2 * SHORT_GRACE);
    let output = blocking(move || command.output()).await.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.contains("a margin of 3s exceeds"), "{errors}");
    assert!(!errors.contains("started the child"), "{errors}");
}
