//! kazoo, the Python client, against the chosen server: nodes, watches, ephemerals, transactions, ACLs, and its Lock.
//!
//! The checks are in `tests/python/kazoo_judge.py`, and must pass on Apache ZooKeeper too. `ZK_TEST_PYTHON` names a
//! Python that has kazoo; by default it is `python3`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use testkit::options::Options;
use testkit::python;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, connect};
use tests::target::Target;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use zk_recipes::{
    DistributedAtomicInteger, DistributedBarrier, DistributedDoubleBarrier, ErrorKind,
    InterProcessMutex,
};

#[test]
#[ignore = "needs kazoo"]
fn kazoo_finds_nothing_to_complain_about() {
    let python = python::with_kazoo().unwrap();
    let target = Target::start(Options::default()).unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_judge.py");
    let output = Command::new(python)
        .arg(script)
        .arg(target.addr().to_string())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    println!("{said}");
    assert!(
        output.status.success() && said.contains("6 of 6 checks passed"),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// kazoo's counter as it is with `support_curator`: both add to one number.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn a_counter_of_kazoo_is_an_atomic_integer() {
    const ADD: &str = "import sys; from kazoo.client import KazooClient
zk = KazooClient(hosts=sys.argv[1]); zk.start()
counter = zk.Counter('/counter', support_curator=True); counter += -7; print(counter.value); zk.stop()";
    let python = python::with_kazoo().unwrap();
    let start = || Target::start(Options::default());
    let target = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
    let addr = target.addr();
    let add = move || {
        let mut command = Command::new(&python);
        let command = command.args(["-c", ADD, &addr.to_string()]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let client = connect(addr, LONG_SESSION).await;
    let number = DistributedAtomicInteger::new(&client, "/counter").unwrap();
    assert_eq!(number.add(5).await.unwrap(), 5);
    let theirs = tokio::task::spawn_blocking(add).await.unwrap();
    assert_eq!(theirs.trim(), "-2");
    client.sync("/counter").await.unwrap();
    assert_eq!(number.increment().await.unwrap(), -1);
}

/// A script that works with `zk`, a client of kazoo. It says what it has done with `print`, and goes on when it is told to, after `input()`.
struct Script {
    lines: Lines<BufReader<ChildStdout>>,
    commands: ChildStdin,
    child: Child,
}

impl Script {
    fn start(python: &str, target: &Target, work: &str) -> Self {
        let script = format!(
            "import sys; from kazoo.client import KazooClient
zk = KazooClient(hosts=sys.argv[1]); zk.start()
{work}
zk.stop()"
        );
        let mut child = tokio::process::Command::new(python)
            .args(["-u", "-c", &script, &target.addr().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            commands: child.stdin.take().unwrap(),
            child,
        }
    }

    async fn says(&mut self, wanted: &str) {
        let line = with_timeout(self.lines.next_line()).await.unwrap();
        assert_eq!(line.as_deref(), Some(wanted));
    }

    async fn go_on(&mut self) {
        self.commands.write_all(b"\n").await.unwrap();
    }

    async fn ends(mut self) {
        let status = with_timeout(self.child.wait()).await.unwrap();
        assert!(status.success(), "{status}");
    }
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn a_mutex_and_the_readers_of_kazoo_wait_for_each_other() {
    const WORK: &str = "lock = zk.ReadLock('/rw')
for _ in range(2):
    lock.acquire(); print('reads')
    input(); lock.release()";
    let python = python::with_kazoo().unwrap();
    let target = Target::start_async(Options::default()).await.unwrap();
    let client = connect(target.addr(), LONG_SESSION).await;
    let writer = InterProcessMutex::builder(&client, "/rw")
        .lock_name("__lock__")
        .extra_lock_name("__rlock__")
        .build()
        .unwrap();
    let mut reader = Script::start(&python, &target, WORK);
    reader.says("reads").await;
    client.sync("/rw").await.unwrap();
    assert!(writer.try_acquire().await.unwrap().is_none());
    let both_are_there = async |what| {
        eventually(what, WAIT_TIMEOUT, async || {
            let children = client.get_children("/rw").await.unwrap();
            (children.names.len() == 2).then_some(())
        })
        .await;
    };
    let lets_go = async {
        // Else it could be back before the writer has its place.
        both_are_there("the writer waits").await;
        reader.go_on().await;
    };
    let ((), written) = tokio::join!(lets_go, with_timeout(writer.acquire()));
    both_are_there("the reader comes back").await;
    {
        let mut reads = std::pin::pin!(reader.says("reads"));
        let early = tokio::time::timeout(Duration::from_millis(100), &mut reads).await;
        assert!(early.is_err(), "it reads beside the writer");
        written.unwrap().release().await.unwrap();
        reads.await;
    }
    reader.go_on().await;
    reader.ends().await;
}

/// Its `Lock` waits for nodes of its own names only, and so does our mutex.
#[tokio::test]
#[ignore = "needs kazoo"]
async fn a_mutex_with_curators_names_is_refused_where_kazoo_holds_a_lock() {
    const WORK: &str = "lock = zk.Lock('/lock')
lock.acquire(); print('holds')
input(); lock.release()";
    let python = python::with_kazoo().unwrap();
    let target = Target::start_async(Options::default()).await.unwrap();
    let client = connect(target.addr(), LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let kazoos = InterProcessMutex::builder(&client, "/lock").lock_name("__lock__");
    let kazoos = kazoos.build().unwrap();
    let mut lock = Script::start(&python, &target, WORK);
    lock.says("holds").await;
    client.sync("/lock").await.unwrap();
    let refused = with_timeout(mutex.acquire()).await.unwrap_err();
    assert!(
        matches!(refused.kind(), ErrorKind::RecipeConflict { .. }),
        "{refused}"
    );
    assert!(kazoos.try_acquire().await.unwrap().is_none());
    let (_, acquired) = tokio::join!(lock.go_on(), with_timeout(kazoos.acquire()));
    acquired.unwrap().release().await.unwrap();
    lock.ends().await;
    drop(with_timeout(mutex.acquire()).await.unwrap());
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn barriers_of_kazoo_are_ours() {
    const WORK: &str = "barrier = zk.Barrier('/barrier')
barrier.create(); print('set')
input(); barrier.remove()
both = zk.DoubleBarrier('/both', 2)
both.enter(); print('inside')
both.leave(); print('left')";
    let python = python::with_kazoo().unwrap();
    let target = Target::start_async(Options::default()).await.unwrap();
    let client = connect(target.addr(), LONG_SESSION).await;
    let barrier = DistributedBarrier::new(&client, "/barrier").unwrap();
    let both = DistributedDoubleBarrier::new(&client, "/both", 2).unwrap();
    let mut theirs = Script::start(&python, &target, WORK);
    theirs.says("set").await;
    client.sync("/barrier").await.unwrap();
    assert!(!barrier.wait_timeout(Duration::ZERO).await.unwrap());
    theirs.go_on().await;
    with_timeout(barrier.wait()).await.unwrap();
    let inside = with_timeout(both.enter()).await.unwrap();
    theirs.says("inside").await;
    with_timeout(inside.leave()).await.unwrap();
    theirs.says("left").await;
    theirs.ends().await;
}
