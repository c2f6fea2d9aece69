//! Clients of Apache Curator 5.4.0, all in one Java process (`testkit/java/CuratorClients.java`), that take, hold and release
//! what a test tells them to.
//!
//! Each [`CuratorClient`] has a session and a thread of its own: one may wait for a lock while the others go on. Every recipe
//! is used in the same way, so one test can check many of them.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use zk_proto::SessionId;

use crate::java;
use crate::wait::{WAIT_TIMEOUT, with_timeout};

mod queue;

pub use queue::{Items, Queue};

/// Who sees the requests to let go of a lock, who gets the items of a queue, and who waits for the answer to a command.
#[derive(Debug, Default)]
struct Listeners {
    replies: HashMap<u64, oneshot::Sender<String>>,
    revocations: HashMap<String, mpsc::UnboundedSender<()>>,
    items: HashMap<String, mpsc::UnboundedSender<String>>,
    /// How often recipes of a client were woken up.
    wakeups: HashMap<String, watch::Sender<u64>>,
}

/// The Java process. It ends with this process, when its standard input does.
#[derive(Debug)]
pub struct Curator {
    commands: Mutex<ChildStdin>,
    listeners: Arc<Mutex<Listeners>>,
    next_id: AtomicU64,
    child: Mutex<Child>,
    /// Whether the program runs. Closed when it has ended before.
    ready: watch::Receiver<bool>,
}

/// How long Java may take to compile the program and to start it. That is some seconds of a processor, of which a loaded machine may have
/// little, and which have nothing to do with the time for an answer.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Long enough for a loaded machine, and for a test that stops the network for a while.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic of a test elsewhere leaves plain values here, which stay usable.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Curator {
    /// The process, which all tests of a program share; the first that asks starts it.
    ///
    /// # Errors
    /// When Java or Curator is missing, naming what to install.
    pub fn shared() -> Result<&'static Self, String> {
        static SHARED: OnceLock<Result<Curator, String>> = OnceLock::new();
        SHARED
            .get_or_init(Self::start)
            .as_ref()
            .map_err(Clone::clone)
    }

    /// A process that one test has for itself, to [kill](Self::kill) it.
    ///
    /// # Errors
    /// As [`shared`](Self::shared).
    pub fn start_dedicated() -> Result<&'static Self, String> {
        // As long as this process, like the shared one: clients refer to it.
        Self::start().map(|curator| &*Box::leak(Box::new(curator)))
    }

    /// Ends the process with SIGKILL. The sessions of its clients stay until their timeout is over.
    ///
    /// # Panics
    /// When it cannot be ended.
    pub fn kill(&self) {
        let mut child = lock(&self.child);
        child.kill().expect("a child of this process");
        child.wait().expect("a child of this process");
    }

    fn start() -> Result<Self, String> {
        // Java compiles a program of one file by itself, in memory.
        java::compiler()?;
        let jars = ["curator-recipes.jar", "slf4j-simple.jar"];
        let jars = java::debian_jars(&jars, "libcurator-recipes-java")?;
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/CuratorClients.java");
        let mut child = Command::new(java::runtime()?)
            .args(java::FAST_STARTUP_FLAGS)
            // Servers come and go in tests, and Curator's log is about little else.
            .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=off")
            .args(["-cp", &java::class_path(&jars)])
            .arg(program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("java: {error}"))?;
        let (Some(commands), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("java has no pipes".to_owned());
        };
        let listeners = Arc::<Mutex<Listeners>>::default();
        let thread_listeners = Arc::clone(&listeners);
        let (started, ready) = watch::channel(false);
        std::thread::spawn(move || read_output(output, started, &thread_listeners));
        Ok(Self {
            commands: Mutex::new(commands),
            listeners,
            next_id: AtomicU64::new(0),
            child: Mutex::new(child),
            ready,
        })
    }

    /// Waits until the program runs, which it may not do yet when it was [started](Self::start).
    async fn wait_ready(&self) {
        let mut ready = self.ready.clone();
        let ready = tokio::time::timeout(START_TIMEOUT, ready.wait_for(|ready| *ready)).await;
        match ready {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => panic!(
                "Java ended before Curator's clients were ready; its standard error says why"
            ),
            Err(_) => panic!("Curator's clients are not ready within {START_TIMEOUT:?}"),
        }
    }

    /// A client with a new session, which the server keeps for long without a word.
    ///
    /// # Panics
    /// When it does not come up.
    ///
    /// # Cancellation
    /// The client stays until the process ends.
    pub async fn connect(&'static self, addr: SocketAddr) -> CuratorClient {
        self.connect_with_timeout(addr, SESSION_TIMEOUT).await
    }

    /// The same, with this session timeout.
    ///
    /// # Panics
    /// As [`connect`](Self::connect).
    ///
    /// # Cancellation
    /// As [`connect`](Self::connect).
    pub async fn connect_with_timeout(
        &'static self,
        addr: SocketAddr,
        timeout: Duration,
    ) -> CuratorClient {
        let name = format!("curator-{}", self.next_id.fetch_add(1, Ordering::Relaxed));
        let (sender, revocations) = mpsc::unbounded_channel();
        let (wakeups_tx, wakeups) = watch::channel(0);
        lock(&self.listeners)
            .revocations
            .insert(name.clone(), sender);
        lock(&self.listeners)
            .wakeups
            .insert(name.clone(), wakeups_tx);
        let client = CuratorClient {
            curator: self,
            name,
            revocations,
            wakeups,
        };
        self.wait_ready().await;
        let command = format!("connect {addr} {}", timeout.as_millis());
        client.call(&command, "connected").await;
        client
    }

    /// Sends a command; the answer comes when the client has done it.
    fn send(&self, client: &str, command: &str) -> oneshot::Receiver<String> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        lock(&self.listeners).replies.insert(id, sender);
        let line = format!("{id} {client} {command}\n");
        if lock(&self.commands).write_all(line.as_bytes()).is_err() {
            // Then nobody will answer, which whoever waits is told.
            lock(&self.listeners).replies.clear();
        }
        reply
    }
}

/// Hands each line to whoever waits for it, until the process ends.
fn read_output(output: ChildStdout, started: watch::Sender<bool>, listeners: &Mutex<Listeners>) {
    for line in BufReader::new(output).lines() {
        let Ok(line) = line else { break };
        let Some((first, rest)) = line.split_once(' ') else {
            if line == "ready" {
                started.send_replace(true);
            }
            continue;
        };
        let mut listeners = lock(listeners);
        // Nobody may be waiting any more: a test has dropped its future, or its client.
        if first == "revocation" {
            if let Some(client) = listeners.revocations.get(rest) {
                let _ = client.send(());
            }
        } else if first == "woken" {
            if let Some(wakeups) = listeners.wakeups.get(rest) {
                wakeups.send_modify(|times| *times += 1);
            }
        } else if first == "item" {
            let (client, item) = rest.split_once(' ').unwrap_or((rest, ""));
            if let Some(items) = listeners.items.get(client) {
                let _ = items.send(item.to_owned());
            }
        } else if let Some(reply) = first
            .parse()
            .ok()
            .and_then(|id| listeners.replies.remove(&id))
        {
            let _ = reply.send(rest.to_owned());
        }
    }
    *lock(listeners) = Listeners::default();
}

/// What Curator can hold, by the names of its classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipe {
    /// `InterProcessMutex`.
    Mutex,
    /// `InterProcessReadWriteLock.readLock()`.
    ReadLock,
    /// `InterProcessReadWriteLock.writeLock()`.
    WriteLock,
    /// `InterProcessSemaphoreV2` with so many leases.
    Semaphore(u32),
    /// `InterProcessSemaphoreMutex`.
    SemaphoreMutex,
    /// `InterProcessMultiLock`; its paths are separated by commas.
    MultiLock,
    /// `LeaderLatch`: who holds it leads.
    LeaderLatch,
    /// `LeaderSelector`: who holds it leads.
    LeaderSelector,
    /// `GroupMember`: who holds it is in the group, by the name of the client.
    GroupMember,
    /// `DistributedDoubleBarrier` for so many members: to acquire is to enter, to release is to leave.
    DoubleBarrier(u32),
    /// `DistributedBarrier`: to acquire is to set it, to release is to remove it.
    Barrier,
    /// `PersistentNode`, ephemeral, with the client's name as data: to release is to give it up.
    PersistentNode,
    /// `PersistentTtlNode` with so many milliseconds to live.
    PersistentTtlNode(u32),
}

impl std::fmt::Display for Recipe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Mutex => "mutex",
            Self::ReadLock => "read",
            Self::WriteLock => "write",
            Self::Semaphore(leases) => return write!(f, "semaphore:{leases}"),
            Self::SemaphoreMutex => "semaphore-mutex",
            Self::MultiLock => "multi",
            Self::LeaderLatch => "latch",
            Self::LeaderSelector => "selector",
            Self::GroupMember => "member",
            Self::DoubleBarrier(members) => return write!(f, "double-barrier:{members}"),
            Self::Barrier => "barrier",
            Self::PersistentNode => "node",
            Self::PersistentTtlNode(ms) => return write!(f, "ttl-node:{ms}"),
        })
    }
}

/// The node that stands for what a client holds. Of a multi-lock, the one below its first path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldNode {
    /// Its path.
    pub path: String,
    /// The zxid of its creation.
    pub czxid: i64,
}

/// A client of Curator with a session of its own. Its commands are done one after the other. Dropping it ends the session.
#[derive(Debug)]
pub struct CuratorClient {
    curator: &'static Curator,
    name: String,
    revocations: mpsc::UnboundedReceiver<()>,
    wakeups: watch::Receiver<u64>,
}

impl CuratorClient {
    /// The id by which leaders know it, and the first word of what it says.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Takes what the recipe has on this path; `None` when that is not to be had within `timeout`. What is held already can be taken
    /// once more if Curator lets a thread do that.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// *Unknown outcome*: the client goes on, and may get it.
    pub async fn acquire(&self, recipe: Recipe, path: &str, timeout: Duration) -> Option<HeldNode> {
        let command = format!("acquire {recipe} {path} {}", timeout.as_millis());
        // The recipe keeps the time; beyond that an answer takes as long as any other.
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        let reply = reply.unwrap_or_else(|_| panic!("{}: no answer to `{command}`", self.name));
        if reply == "timeout" {
            return None;
        }
        match reply.split(' ').collect::<Vec<_>>()[..] {
            ["acquired", path, czxid] => Some(HeldNode {
                path: path.to_owned(),
                czxid: czxid.parse().expect("a zxid"),
            }),
            _ => panic!("{}: `{command}` is answered by `{reply}`", self.name),
        }
    }

    /// Lets go of it, once for each time it was taken.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn release(&self, recipe: Recipe, path: &str) {
        self.call(&format!("release {recipe} {path}"), "released")
            .await;
    }

    /// All who hold or wait, as Curator tells: nodes, or the ids of those who want to lead. Curator's semaphore mutex and multi-lock
    /// do not tell.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn participants(&self, recipe: Recipe, path: &str) -> Vec<String> {
        let command = format!("participants {recipe} {path}");
        let names = self.call(&command, "participants").await;
        names.split_whitespace().map(str::to_owned).collect()
    }

    /// Whether this client leads, as it sees that itself. For a latch or a selector that was acquired.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn has_leadership(&self, recipe: Recipe, path: &str) -> bool {
        self.call(&format!("holds {recipe} {path}"), "holds").await == "true"
    }

    /// Waits until a `DistributedBarrier` is not set; false if it still is after `timeout`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// The client goes on waiting.
    pub async fn wait_on_barrier(&self, path: &str, timeout: Duration) -> bool {
        let command = format!("wait-barrier {path} {}", timeout.as_millis());
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        match reply.as_deref() {
            Ok("barrier open") => true,
            Ok("barrier set") => false,
            other => panic!("{}: `{command}` is answered by {other:?}", self.name),
        }
    }

    /// Its session and the password of that, for [`kill_session`](crate::raw::kill_session).
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn session(&self) -> (SessionId, Vec<u8>) {
        let reply = self.call("session", "session").await;
        let (id, password) = reply.split_once(' ').expect("a session and its password");
        let digits = password.as_bytes().chunks(2);
        let byte = |digits| {
            let digits = std::str::from_utf8(digits).expect("digits");
            u8::from_str_radix(digits, 16).expect("a byte")
        };
        let id = id.parse().expect("a number");
        (SessionId(id), digits.map(byte).collect())
    }

    /// Lets others ask for the lock, from the next time it is taken: see [`wait_revocation_request`](Self::wait_revocation_request). For a mutex, and the
    /// sides of a read-write lock.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn make_revocable(&self, recipe: Recipe, path: &str) {
        self.call(&format!("revocable {recipe} {path}"), "revocable")
            .await;
    }

    /// Waits until somebody asks this client to let go.
    ///
    /// # Panics
    /// When nobody does in time.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn wait_revocation_request(&mut self) {
        let request = with_timeout(self.revocations.recv()).await;
        request.expect("the Java process runs");
    }

    /// Waits until events have woken up recipes of this client so many times since it was connected. Before that they may not know what a server has
    /// told the client.
    ///
    /// # Panics
    /// When that takes too long.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn wait_wakeups(&self, times: u64) {
        let mut wakeups = self.wakeups.clone();
        let wakeups = with_timeout(wakeups.wait_for(|wakeups| *wakeups >= times)).await;
        wakeups.expect("the Java process runs");
    }

    /// Waits until there is a session after one that was lost, and all recipes of the client know that. Each such session is told once.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// The client goes on waiting.
    pub async fn wait_recovered(&self) {
        self.call("recovered", "recovered").await;
    }

    /// Ends the session, and returns when it has ended. To drop the client does not wait for that.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn close(self) {
        self.call("close", "closed").await;
    }

    /// Asks the holder whose node this is to let go.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn attempt_revoke(&self, node: &str) {
        self.call(&format!("revoke {node}"), "revoke sent").await;
    }

    /// The value of a `SharedCount`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn count(&self, path: &str) -> i32 {
        let count = self.call(&format!("count {path}"), "count").await;
        count.parse().expect("a number")
    }

    /// Sets a `SharedCount`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn set_count(&self, path: &str, count: i32) {
        let command = format!("set-count {path} {count}");
        self.call(&command, "count set").await;
    }

    /// The text of a `SharedValue`, which has no spaces.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn value(&self, path: &str) -> String {
        self.call(&format!("value {path}"), "value").await
    }

    /// Sets a `SharedValue`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn set_value(&self, path: &str, text: &str) {
        let command = format!("set-value {path} {text}");
        self.call(&command, "value set").await;
    }

    /// Adds `number` so many `times` to a `DistributedAtomicLong` (`kind` is `long`) or `DistributedAtomicInteger` (`integer`) that is promoted
    /// to a lock at `<path>-lock`. The last sum.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn add(&self, kind: &str, path: &str, delta: i32, times: u32) -> i64 {
        let command = format!("add {kind} {path} {delta} {times}");
        let sum = self.call(&command, "added").await;
        sum.parse().expect("a number")
    }

    /// The text of a `DistributedAtomicValue`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn atomic_value(&self, path: &str) -> String {
        self.call(&format!("atomic {path}"), "atomic").await
    }

    /// Replaces the text of a `DistributedAtomicValue` if it is as `expected`; whether it was.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn compare_and_set(&self, path: &str, expected: &str, text: &str) -> bool {
        let command = format!("swap {path} {expected} {text}");
        self.call(&command, "swapped").await == "true"
    }

    /// Sets the data of a node to a text without spaces, `compressed()`.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn set_compressed(&self, path: &str, text: &str) {
        self.call(&format!("compress {path} {text}"), "compressed")
            .await;
    }

    /// The text of a node, `get_decompressed()`.
    ///
    /// # Panics
    /// When Curator fails, also because the data are not compressed.
    ///
    /// # Cancellation
    /// No effect.
    pub async fn get_decompressed(&self, path: &str) -> String {
        self.call(&format!("decompress {path}"), "decompressed")
            .await
    }

    /// Creates an ephemeral node. If all holders create the same one, the server proves that there are never two.
    ///
    /// # Panics
    /// When Curator fails, also because there is such a node.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn create(&self, path: &str) {
        self.call(&format!("create {path}"), "created").await;
    }

    /// Deletes a node.
    ///
    /// # Panics
    /// When Curator fails.
    ///
    /// # Cancellation
    /// It is done nevertheless.
    pub async fn delete(&self, path: &str) {
        self.call(&format!("delete {path}"), "deleted").await;
    }

    /// Sends a command whose answer must begin with `prefix`; returns the rest of it.
    async fn call(&self, command: &str, prefix: &str) -> String {
        let reply = with_timeout(self.send_and_wait(command)).await;
        match reply.strip_prefix(prefix) {
            Some(rest) => rest.trim_start().to_owned(),
            None => panic!("{}: `{command}` is answered by `{reply}`", self.name),
        }
    }

    async fn send_and_wait(&self, command: &str) -> String {
        let reply = self.curator.send(&self.name, command).await;
        reply.unwrap_or_else(|_| panic!("the Java process ended before it answered `{command}`"))
    }
}

impl Drop for CuratorClient {
    fn drop(&mut self) {
        let mut listeners = lock(&self.curator.listeners);
        listeners.revocations.remove(&self.name);
        listeners.items.remove(&self.name);
        listeners.wakeups.remove(&self.name);
        drop(listeners);
        // Nobody waits for it: the server may be gone, and closing takes its time then.
        drop(self.curator.send(&self.name, "close"));
    }
}
