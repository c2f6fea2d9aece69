//! Interoperability tests with kazoo, the Python client.
//!
//! `tests/system/python/kazoo_judge.py` checks nodes, watches, ephemerals, transactions, ACLs and kazoo's
//! `Lock`. It must also pass on Apache ZooKeeper. Set `ZK_TEST_PYTHON` to an interpreter that has
//! kazoo installed (default: `python3`).

use std::assert_matches;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::future::join_all;
use testkit::options::Options;
use testkit::proxy::{Direction, Proxy};
use testkit::python;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, connect};
use tests::server::TestServer;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use zk_client::OpCode;
use zk_recipes::atomic::DistributedAtomicInteger;
use zk_recipes::error::ErrorKind;
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, InterProcessMutex};

use crate::support::{assert_times_out, stdout_of, wait_children};

#[test]
#[ignore = "needs kazoo"]
fn kazoo_test_script_passes() {
    let python = python::with_kazoo().unwrap();
    let target = TestServer::real_blocking(Options::default());
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_judge.py");
    let addr = target.addr().to_string();
    let stdout = stdout_of(Command::new(python).arg(script).arg(addr));
    assert!(stdout.contains("6 of 6 checks passed"), "{stdout}");
}

/// kazoo's `Counter` can share a node with our atomic integer, because it uses Curator's encoding
/// when `support_curator` is set.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn atomic_integer_interoperates_with_kazoo_counter() {
    const SCRIPT: &str = "counter = zk.Counter('/counter', support_curator=True)
counter += -7; print(counter.value)";
    let target = TestServer::real(Options::default()).await;
    let client = connect(target.addr(), LONG_SESSION).await;
    let number = DistributedAtomicInteger::new(&client, "/counter").unwrap();
    assert_eq!(number.add(5).await.unwrap(), 5);
    let mut kazoo = Script::start(&target, SCRIPT);
    kazoo.expect_line("-2").await;
    kazoo.wait_exit().await;
    client.sync("/counter").await.unwrap();
    assert_eq!(number.increment().await.unwrap(), -1);
}

/// A running Python script with a connected kazoo client named `zk`.
///
/// The script reports progress with `print`, and blocks in `input()` until the test resumes it.
struct Script {
    lines: Lines<BufReader<ChildStdout>>,
    stdin: ChildStdin,
    child: Child,
}

impl Script {
    fn start(target: &TestServer, body: &str) -> Self {
        let script = format!(
            "import sys; from kazoo.client import KazooClient
zk = KazooClient(hosts=sys.argv[1]); zk.start()
{body}
zk.stop()"
        );
        let mut child = tokio::process::Command::new(python::with_kazoo().unwrap())
            .args(["-u", "-c", &script, &target.addr().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            stdin: child.stdin.take().unwrap(),
            child,
        }
    }

    async fn expect_line(&mut self, expected: &str) {
        let line = with_timeout(self.lines.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some(expected));
    }

    async fn resume(&mut self) {
        self.stdin.write_all(b"\n").await.unwrap();
    }

    async fn wait_exit(mut self) {
        let status = with_timeout(self.child.wait()).await.unwrap();
        assert!(status.success(), "{status}");
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn mutex_and_kazoo_read_lock_exclude_each_other() {
    const SCRIPT: &str = "lock = zk.ReadLock('/rw')
for _ in range(2):
    lock.acquire(); print('reads')
    input(); lock.release()";
    let target = TestServer::real(Options::default()).await;
    let client = connect(target.addr(), LONG_SESSION).await;
    let writer = InterProcessMutex::builder(&client, "/rw")
        .lock_name("__lock__")
        .extra_lock_name("__rlock__")
        .build()
        .unwrap();
    let mut reader = Script::start(&target, SCRIPT);
    reader.expect_line("reads").await;
    client.sync("/rw").await.unwrap();
    assert_times_out(writer.try_acquire()).await;
    let release_reader = async {
        // Resume the reader only after the writer is queued. Otherwise the reader could reacquire
        // the lock first.
        wait_children(&client, "/rw", 2).await;
        reader.resume().await;
    };
    let ((), write_guard) = tokio::join!(release_reader, with_timeout(writer.acquire()));
    // The reader is queued again.
    wait_children(&client, "/rw", 2).await;
    {
        let mut reads = std::pin::pin!(reader.expect_line("reads"));
        let early = tokio::time::timeout(Duration::from_millis(100), &mut reads).await;
        assert!(
            early.is_err(),
            "reader acquired the lock while the writer held it"
        );
        write_guard.unwrap().release().await.unwrap();
        reads.await;
    }
    reader.resume().await;
    reader.wait_exit().await;
}

/// Each holder appends to a node without a version check, so an overlap loses an update.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn kazoo_locks_and_mutexes_that_time_out_share_one_queue() {
    const SCRIPT: &str = "from kazoo.exceptions import LockTimeout
lock = zk.Lock('/lock'); print('ready'); input()
for round in range(30):
    try: lock.acquire(timeout=0.002 if round % 3 == 0 else None)
    except LockTimeout: lock.acquire()
    zk.sync('/count'); zk.set('/count', zk.get('/count')[0] + b'k'); lock.release()";
    const PER_LIBRARY: usize = 4;
    const ROUNDS: usize = 30;
    let target = TestServer::real(Options::default()).await;
    let observer = connect(target.addr(), LONG_SESSION).await;
    observer.create("/lock", "").await.unwrap();
    observer.create("/count", "").await.unwrap();
    let mut scripts = Vec::new();
    for _ in 0..PER_LIBRARY {
        let mut script = Script::start(&target, SCRIPT);
        script.expect_line("ready").await;
        scripts.push(script);
    }
    let theirs = scripts.into_iter().map(async |mut script| {
        script.resume().await;
        script.wait_exit().await;
    });
    let ours = (0..PER_LIBRARY).map(async |_| {
        let client = connect(target.addr(), LONG_SESSION).await;
        let mutex = InterProcessMutex::builder(&client, "/lock").lock_name("__lock__");
        let mutex = mutex.build().unwrap();
        for round in 0..ROUNDS {
            let timeout = Duration::from_millis(if round % 3 == 0 { 2 } else { 60_000 });
            let guard = match mutex.acquire_timeout(timeout).await {
                Err(error) if error.is_timed_out() => with_timeout(mutex.acquire()).await,
                acquired => acquired,
            };
            let count = client.get_data("/count").await.unwrap().data;
            let count = [&count[..], b"r"].concat();
            client.set_data("/count", count).await.unwrap();
            guard.unwrap().release().await.unwrap();
        }
    });
    tokio::join!(join_all(theirs), join_all(ours));
    observer.sync("/count").await.unwrap();
    let count = observer.get_data("/count").await.unwrap().data;
    assert_eq!(count.len(), 2 * PER_LIBRARY * ROUNDS);
}

/// By default, kazoo's `Lock` and our mutex name their nodes differently, so neither would wait for
/// the other. The mutex must therefore report a conflict.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn default_mutex_reports_conflict_with_kazoo_lock() {
    const SCRIPT: &str = "lock = zk.Lock('/lock')
lock.acquire(); print('holds')
input(); lock.release()";
    let target = TestServer::real(Options::default()).await;
    let client = connect(target.addr(), LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let kazoo_compatible = InterProcessMutex::builder(&client, "/lock").lock_name("__lock__");
    let kazoo_compatible = kazoo_compatible.build().unwrap();
    let mut lock = Script::start(&target, SCRIPT);
    lock.expect_line("holds").await;
    client.sync("/lock").await.unwrap();
    let error = with_timeout(mutex.acquire()).await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::RecipeConflict { .. }, "{error}");
    assert_times_out(kazoo_compatible.try_acquire()).await;
    let (_, acquired) = tokio::join!(lock.resume(), with_timeout(kazoo_compatible.acquire()));
    acquired.unwrap().release().await.unwrap();
    lock.wait_exit().await;
    drop(with_timeout(mutex.acquire()).await.unwrap());
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn barriers_interoperate_with_kazoo() {
    const SCRIPT: &str = "barrier = zk.Barrier('/barrier')
barrier.create(); print('set')
input(); barrier.remove()
both = zk.DoubleBarrier('/both', 2)
both.enter(); print('inside')
both.leave(); print('left')";
    let target = TestServer::real(Options::default()).await;
    let client = connect(target.addr(), LONG_SESSION).await;
    let barrier = DistributedBarrier::new(&client, "/barrier").unwrap();
    let double_barrier = DistributedDoubleBarrier::new(&client, "/both", 2).unwrap();
    let mut kazoo = Script::start(&target, SCRIPT);
    kazoo.expect_line("set").await;
    client.sync("/barrier").await.unwrap();
    assert_times_out(barrier.wait_timeout(Duration::ZERO)).await;
    kazoo.resume().await;
    with_timeout(barrier.wait()).await.unwrap();
    let guard = with_timeout(double_barrier.enter()).await.unwrap();
    kazoo.expect_line("inside").await;
    with_timeout(guard.leave()).await.unwrap();
    kazoo.expect_line("left").await;
    kazoo.wait_exit().await;
}

/// Leaves the double barrier, and prints a line once it watches another node.
const LEAVE: &str = "exists = zk.exists
zk.exists = lambda *args, **kwargs: (exists(*args, **kwargs), print('waiting'))[0]
both.leave()";

/// Starts a double barrier member that sorts first, and pauses once it has created its node.
async fn start_paused_member(target: &TestServer, then: &str) -> Script {
    const SCRIPT: &str = "both = zk.DoubleBarrier('/both', 2)
both.node_name = '0' * 32; both.create_path = '/both/' + both.node_name
zk.create(both.create_path, ephemeral=True, makepath=True); print('arrived')
input(); both.enter()";
    let mut kazoo = Script::start(target, &format!("{SCRIPT}\n{then}"));
    kazoo.expect_line("arrived").await;
    kazoo
}

/// kazoo deletes `ready` when it starts to leave, so a slower member's create succeeds too.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn double_barrier_completes_if_kazoo_starts_to_leave_while_we_open_the_round() {
    let target = TestServer::real(Options::default()).await;
    for (delayed, loses_reply) in [
        (OpCode::MULTI, false),
        (OpCode::MULTI, true),
        (OpCode::GET_CHILDREN2, false),
    ] {
        println!("delaying {delayed:?}, loses_reply={loses_reply}");
        let mut kazoo = start_paused_member(&target, LEAVE).await;
        let proxy = Proxy::start(target.addr());
        let client = connect(proxy.addr(), LONG_SESSION).await;
        let barrier = DistributedDoubleBarrier::new(&client, "/both", 2).unwrap();
        if loses_reply {
            proxy.drop_next_reply(delayed, true);
        }
        let overtake = proxy.before_request(delayed, 1, async {
            kazoo.resume().await;
            kazoo.expect_line("waiting").await;
        });
        let ((), guard) = tokio::join!(biased; overtake, with_timeout(barrier.enter()));
        with_timeout(guard.unwrap().leave()).await.unwrap();
        kazoo.wait_exit().await;
        wait_children(&client, "/both", 0).await;
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn double_barrier_completes_if_kazoo_starts_to_leave_while_the_opener_is_disconnected() {
    let target = TestServer::real(Options::default()).await;
    let mut kazoo = start_paused_member(&target, LEAVE).await;
    let proxy = Proxy::start(target.addr());
    let client = connect(proxy.addr(), LONG_SESSION).await;
    let observer = connect(target.addr(), LONG_SESSION).await;
    let barrier = DistributedDoubleBarrier::new(&client, "/both", 2).unwrap();
    let lose_event_and_reply = async {
        let stall = async { proxy.stall(Direction::ToClient, true) };
        proxy.before_request(OpCode::MULTI, 1, stall).await;
        wait_children(&observer, "/both", 3).await;
        kazoo.resume().await;
        kazoo.expect_line("waiting").await;
        proxy.disconnect_all();
        proxy.stall(Direction::ToClient, false);
    };
    let ((), guard) = tokio::join!(biased; lose_event_and_reply, with_timeout(barrier.enter()));
    with_timeout(guard.unwrap().leave()).await.unwrap();
    kazoo.wait_exit().await;
}

/// kazoo counts `ready` as a member, so it must remain until kazoo has entered.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn slow_kazoo_member_enters_double_barrier_after_we_have_left() {
    let target = TestServer::real(Options::default()).await;
    let mut kazoo = start_paused_member(&target, "both.leave()").await;
    let address = target.addr();
    let proxy = Proxy::start(address);
    let client = connect(proxy.addr(), LONG_SESSION).await;
    let barrier = DistributedDoubleBarrier::new(&client, "/both", 2).unwrap();
    // A member that leaves at once must not be mistaken for a deletion of `ready`.
    let fast = connect(address, LONG_SESSION).await;
    let node = "/both/11111111-1111-4111-8111-111111111111";
    fast.create(node, "").await.unwrap();
    let leave_at_once = async {
        let stall = async { proxy.stall(Direction::ToClient, true) };
        proxy.before_request(OpCode::MULTI, 1, stall).await;
        wait_children(&fast, "/both", 4).await;
        fast.delete(node).await.unwrap();
        proxy.stall(Direction::ToClient, false);
    };
    let ((), guard) = tokio::join!(biased; leave_at_once, with_timeout(barrier.enter()));
    assert_times_out(guard.unwrap().leave_timeout(Duration::ZERO)).await;
    kazoo.resume().await;
    kazoo.wait_exit().await;
}
