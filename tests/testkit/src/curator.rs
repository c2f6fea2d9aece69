//! Apache Curator clients that interoperability tests can control from Rust.
//!
//! The clients run in a single JVM (`tests/testkit/java/CuratorClients.java`). Each [`CuratorClient`] has
//! its own session and thread, so one can block on a lock while the others continue. All recipes
//! share one acquire/release interface, so a single test can cover many of them.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use zk_proto::SessionId;

use crate::jars::Jars;
use crate::java;
use crate::sync::Mutex;
use crate::wait::{WAIT_TIMEOUT, with_timeout};

mod queue;

pub use queue::{Items, Queue};

/// The channels to which the JVM's output is dispatched, keyed by command id or client name.
#[derive(Debug, Default)]
struct Listeners {
    replies: HashMap<u64, oneshot::Sender<String>>,
    revocations: HashMap<String, mpsc::UnboundedSender<()>>,
    items: HashMap<String, mpsc::UnboundedSender<String>>,
    /// The number of times each client's recipes have been woken by a watch event.
    wakeups: HashMap<String, watch::Sender<u64>>,
}

/// The JVM that hosts the Curator clients.
///
/// The JVM exits when its stdin closes, so it does not outlive the test process.
#[derive(Debug)]
pub struct Curator {
    commands: Mutex<ChildStdin>,
    listeners: Arc<Mutex<Listeners>>,
    next_id: AtomicU64,
    child: Mutex<Child>,
    /// Set to `true` once the Java program has started. The channel closes if the JVM exits.
    ready: watch::Receiver<bool>,
}

/// The timeout for compiling and starting the Java program.
///
/// Startup needs several seconds of CPU time and can take much longer on a loaded machine, so this
/// is separate from the timeout for replies.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The default session timeout. It is long enough for a session to survive heavy machine load or a
/// brief network partition.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Curator {
    /// Returns the JVM shared by all tests in this binary, starting it on first use.
    ///
    /// # Errors
    /// If Java or Curator is missing. The message names the package to install.
    pub fn shared() -> Result<&'static Self, String> {
        static SHARED: OnceLock<Result<Curator, String>> = OnceLock::new();
        SHARED
            .get_or_init(Self::start)
            .as_ref()
            .map_err(Clone::clone)
    }

    /// Starts a separate JVM for a test that needs to [kill](Self::kill) it.
    ///
    /// # Errors
    /// Same as [`shared`](Self::shared).
    pub fn start_dedicated() -> Result<&'static Self, String> {
        // Leaked because clients hold a `'static` reference to it.
        Self::start().map(|curator| &*Box::leak(Box::new(curator)))
    }

    /// Kills the JVM with SIGKILL. The sessions of its clients stay open until they expire.
    ///
    /// # Panics
    /// If the process cannot be killed or reaped.
    pub fn kill(&self) {
        let mut child = self.child.lock();
        child.kill().expect("failed to kill the JVM");
        child.wait().expect("failed to reap the JVM");
    }

    fn start() -> Result<Self, String> {
        // `java` compiles the source file in memory, which requires a JDK.
        java::compiler()?;
        let jars = Jars::from_env().curator()?;
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("java/CuratorClients.java");
        let mut child = Command::new(java::runtime()?)
            .args(java::FAST_STARTUP_FLAGS)
            .args(["-cp", &java::class_path(&jars)])
            .arg(program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("failed to spawn java: {error}"))?;
        let (Some(commands), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("failed to open the JVM's stdin and stdout".to_owned());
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

    /// Waits for the Java program to print `ready`. [`start`](Self::start) spawns the JVM but does
    /// not wait for it.
    async fn wait_ready(&self) {
        let mut ready = self.ready.clone();
        let ready = tokio::time::timeout(START_TIMEOUT, ready.wait_for(|ready| *ready)).await;
        match ready {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => panic!("the Curator JVM exited during startup; see its stderr"),
            Err(_) => panic!("the Curator JVM did not start within {START_TIMEOUT:?}"),
        }
    }

    /// Connects a new client with a 30-second session timeout.
    ///
    /// # Panics
    /// If the JVM fails to start or the client fails to connect.
    ///
    /// # Cancellation
    /// If the future is dropped, the client may still be created in the JVM.
    pub async fn connect(&'static self, addr: SocketAddr) -> CuratorClient {
        self.connect_with_timeout(addr, SESSION_TIMEOUT).await
    }

    /// Connects a new client with the given session timeout.
    ///
    /// # Panics
    /// Same as [`connect`](Self::connect).
    ///
    /// # Cancellation
    /// Same as [`connect`](Self::connect).
    pub async fn connect_with_timeout(
        &'static self,
        hosts: impl std::fmt::Display,
        timeout: Duration,
    ) -> CuratorClient {
        let name = format!("curator-{}", self.next_id.fetch_add(1, Ordering::Relaxed));
        let (sender, revocations) = mpsc::unbounded_channel();
        let (wakeups_tx, wakeups) = watch::channel(0);
        self.listeners
            .lock()
            .revocations
            .insert(name.clone(), sender);
        self.listeners
            .lock()
            .wakeups
            .insert(name.clone(), wakeups_tx);
        let client = CuratorClient {
            curator: self,
            name,
            revocations,
            wakeups,
        };
        self.wait_ready().await;
        let command = format!("connect {hosts} {}", timeout.as_millis());
        client.call(&command, "connected").await;
        client
    }

    /// Sends a command to `client` and returns a receiver for the reply, which arrives once the
    /// command has run.
    fn send(&self, client: &str, command: &str) -> oneshot::Receiver<String> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        self.listeners.lock().replies.insert(id, sender);
        let line = format!("{id} {client} {command}\n");
        if self.commands.lock().write_all(line.as_bytes()).is_err() {
            // The JVM has exited. Drop the senders so that all pending commands fail.
            self.listeners.lock().replies.clear();
        }
        reply
    }
}

/// Dispatches each line of the JVM's output to its listener, until the JVM exits.
fn read_output(output: ChildStdout, started: watch::Sender<bool>, listeners: &Mutex<Listeners>) {
    for line in BufReader::new(output).lines() {
        let Ok(line) = line else { break };
        let Some((first, rest)) = line.split_once(' ') else {
            if line == "ready" {
                started.send_replace(true);
            }
            continue;
        };
        let mut listeners = listeners.lock();
        // Send errors are ignored: the test may have dropped its future or its client.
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
    *listeners.lock() = Listeners::default();
}

/// A Curator recipe that can be acquired and released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recipe {
    /// `InterProcessMutex`.
    Mutex,
    /// `InterProcessReadWriteLock.readLock()`.
    ReadLock,
    /// `InterProcessReadWriteLock.writeLock()`.
    WriteLock,
    /// `InterProcessSemaphoreV2` with the given maximum number of leases.
    Semaphore(u32),
    /// `InterProcessSemaphoreMutex`.
    SemaphoreMutex,
    /// `InterProcessMultiLock`. Takes a comma-separated list of paths.
    MultiLock,
    /// `LeaderLatch`. Acquiring it waits for leadership.
    LeaderLatch,
    /// `LeaderSelector`. Acquiring it waits for leadership.
    LeaderSelector,
    /// `GroupMember`. Acquiring it joins the group under the client's name.
    GroupMember,
    /// `DistributedDoubleBarrier` with the given member count. Acquiring it enters the barrier, and
    /// releasing it leaves the barrier.
    DoubleBarrier(u32),
    /// `DistributedBarrier`. Acquiring it sets the barrier, and releasing it removes the barrier.
    Barrier,
    /// An ephemeral `PersistentNode` with the client's name as its data. Releasing it calls
    /// `close()`.
    PersistentNode,
    /// `PersistentTtlNode` with the given TTL in milliseconds.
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

/// The znode that was created when a recipe was acquired.
///
/// For a multi-lock, this is the node of the first lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldNode {
    /// The node's full path.
    pub path: String,
    /// The zxid of the transaction that created the node.
    pub czxid: i64,
}

/// A Curator client with its own session.
///
/// Commands run sequentially. Dropping the client closes the session.
#[derive(Debug)]
pub struct CuratorClient {
    curator: &'static Curator,
    name: String,
    revocations: mpsc::UnboundedReceiver<()>,
    wakeups: watch::Receiver<u64>,
}

impl CuratorClient {
    /// Returns the client's name, which is also its participant id in elections and groups.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Acquires the recipe at `path`. Returns `None` if it is not acquired within `timeout`.
    ///
    /// Recipes that are reentrant in Curator can be acquired again while held.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// If the future is dropped, the Curator client keeps waiting and may still acquire the recipe.
    pub async fn acquire(&self, recipe: Recipe, path: &str, timeout: Duration) -> Option<HeldNode> {
        let command = format!("acquire {recipe} {path} {}", timeout.as_millis());
        // Curator enforces `timeout` itself, so allow extra time for its reply to arrive.
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        let reply = reply.unwrap_or_else(|_| {
            panic!(
                "{}: timed out waiting for a reply to `{command}`",
                self.name
            )
        });
        if reply == "timeout" {
            return None;
        }
        match reply.split(' ').collect::<Vec<_>>()[..] {
            ["acquired", path, czxid] => Some(HeldNode {
                path: path.to_owned(),
                czxid: czxid.parse().expect("czxid is an integer"),
            }),
            _ => panic!("{}: unexpected reply to `{command}`: `{reply}`", self.name),
        }
    }

    /// Releases the recipe at `path`. Call this once for each successful acquire.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn release(&self, recipe: Recipe, path: &str) {
        self.call(&format!("release {recipe} {path}"), "released")
            .await;
    }

    /// Returns the recipe's holders and waiters.
    ///
    /// The result contains node paths for a lock, and participant ids for an election.
    ///
    /// Curator cannot list the participants of [`Recipe::SemaphoreMutex`] or [`Recipe::MultiLock`].
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn participants(&self, recipe: Recipe, path: &str) -> Vec<String> {
        let command = format!("participants {recipe} {path}");
        let names = self.call(&command, "participants").await;
        names.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns whether this client considers itself the leader.
    ///
    /// `recipe` must be a leader latch or a leader selector, and this client must have acquired it
    /// before.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn has_leadership(&self, recipe: Recipe, path: &str) -> bool {
        self.call(&format!("holds {recipe} {path}"), "holds").await == "true"
    }

    /// Waits for a `DistributedBarrier` to be removed. Returns `false` if it is still set after
    /// `timeout`.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// If the future is dropped, the Curator client keeps waiting.
    pub async fn wait_on_barrier(&self, path: &str, timeout: Duration) -> bool {
        let command = format!("wait-barrier {path} {}", timeout.as_millis());
        let reply =
            tokio::time::timeout(timeout + WAIT_TIMEOUT, self.send_and_wait(&command)).await;
        match reply.as_deref() {
            Ok("barrier open") => true,
            Ok("barrier set") => false,
            other => panic!("{}: unexpected reply to `{command}`: {other:?}", self.name),
        }
    }

    /// Returns the session id and password, for use with
    /// [`kill_session`](crate::raw::kill_session).
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn session(&self) -> (SessionId, Vec<u8>) {
        let reply = self.call("session", "session").await;
        let (id, password) = reply
            .split_once(' ')
            .expect("reply has a session id and a password");
        let digits = password.as_bytes().chunks(2);
        let byte = |digits| {
            let digits = std::str::from_utf8(digits).expect("password is ASCII");
            u8::from_str_radix(digits, 16).expect("password is hexadecimal")
        };
        let id = id.parse().expect("session id is an integer");
        (SessionId(id), digits.map(byte).collect())
    }

    /// Makes a lock revocable. This takes effect the next time the lock is acquired.
    ///
    /// Mutexes, read locks and write locks are supported. See
    /// [`wait_revocation_request`](Self::wait_revocation_request).
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn make_revocable(&self, recipe: Recipe, path: &str) {
        self.call(&format!("revocable {recipe} {path}"), "revocable")
            .await;
    }

    /// Waits for a request to revoke one of this client's locks.
    ///
    /// # Panics
    /// If no request arrives within [`WAIT_TIMEOUT`].
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn wait_revocation_request(&mut self) {
        let request = with_timeout(self.revocations.recv()).await;
        request.expect("the Curator JVM is running");
    }

    /// Waits until this client's recipes have been woken by watch events at least `times` times in
    /// total.
    ///
    /// Curator wakes recipes on a separate thread, so a wakeup can happen some time after the
    /// client receives the event.
    ///
    /// # Panics
    /// If the count is not reached within [`WAIT_TIMEOUT`].
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn wait_wakeups(&self, times: u64) {
        let mut wakeups = self.wakeups.clone();
        let wakeups = with_timeout(wakeups.wait_for(|wakeups| *wakeups >= times)).await;
        wakeups.expect("the Curator JVM is running");
    }

    /// Waits until the client has established a new session after a session loss and has notified
    /// all its recipes.
    ///
    /// Each recovery is reported only once, so a second call waits for the next recovery.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// If the future is dropped, the Curator client keeps waiting.
    pub async fn wait_recovered(&self) {
        self.call("recovered", "recovered").await;
    }

    /// Closes the session and waits for the close to complete. Dropping the client also closes the
    /// session, but does not wait.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn close(self) {
        self.call("close", "closed").await;
    }

    /// Asks the holder of a lock to release it. `node` is the path of the holder's lock node.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn attempt_revoke(&self, node: &str) {
        self.call(&format!("revoke {node}"), "revoke sent").await;
    }

    /// Returns the value of a `SharedCount`.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn count(&self, path: &str) -> i32 {
        let count = self.call(&format!("count {path}"), "count").await;
        count.parse().expect("count is an integer")
    }

    /// Sets the value of a `SharedCount`.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn set_count(&self, path: &str, count: i32) {
        let command = format!("set-count {path} {count}");
        self.call(&command, "count set").await;
    }

    /// Returns the contents of a `SharedValue`. The value must be text without spaces.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn value(&self, path: &str) -> String {
        self.call(&format!("value {path}"), "value").await
    }

    /// Sets the contents of a `SharedValue` to `text`.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn set_value(&self, path: &str, text: &str) {
        let command = format!("set-value {path} {text}");
        self.call(&command, "value set").await;
    }

    /// Repeatedly adds `delta` to an atomic counter and returns the final value. `times` is the
    /// number of additions.
    ///
    /// `kind` is `long` for a `DistributedAtomicLong` or `integer` for a
    /// `DistributedAtomicInteger`. Under contention, Curator falls back to a lock at `<path>-lock`
    /// (`PromotedToLock`).
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn add(&self, kind: &str, path: &str, delta: i32, times: u32) -> i64 {
        let command = format!("add {kind} {path} {delta} {times}");
        let sum = self.call(&command, "added").await;
        sum.parse().expect("sum is an integer")
    }

    /// Returns the contents of a `DistributedAtomicValue` as text.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn atomic_value(&self, path: &str) -> String {
        self.call(&format!("atomic {path}"), "atomic").await
    }

    /// Sets a `DistributedAtomicValue` to `text` if its current value equals `expected`. Returns
    /// whether the value was set.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn compare_and_set(&self, path: &str, expected: &str, text: &str) -> bool {
        let command = format!("swap {path} {expected} {text}");
        self.call(&command, "swapped").await == "true"
    }

    /// Compresses `text` and writes it to a node, using Curator's `compressed()`. The text must not
    /// contain spaces.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn set_compressed(&self, path: &str, text: &str) {
        self.call(&format!("compress {path} {text}"), "compressed")
            .await;
    }

    /// Reads and decompresses a node's data, using Curator's `decompressed()`. Returns the data as
    /// text.
    ///
    /// # Panics
    /// If the command fails, for example because the data is not compressed.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn get_decompressed(&self, path: &str) -> String {
        self.call(&format!("decompress {path}"), "decompressed")
            .await
    }

    /// Creates an ephemeral node.
    ///
    /// Tests use this to check mutual exclusion: if every lock holder creates the same node, a
    /// second concurrent holder fails with `NodeExists`.
    ///
    /// # Panics
    /// If the command fails, for example because the node already exists.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn create(&self, path: &str) {
        self.call(&format!("create {path}"), "created").await;
    }

    /// Reads all children of `path` at once, and returns how many reads succeeded. This has no
    /// timeout.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn read_all(&self, path: &str) -> usize {
        let reply = self.send_and_wait(&format!("read-all {path}")).await;
        let count = reply.strip_prefix("read ").and_then(|it| it.parse().ok());
        count.unwrap_or_else(|| panic!("{}: unexpected reply `{reply}`", self.name))
    }

    /// Deletes a node.
    ///
    /// # Panics
    /// If the command fails.
    ///
    /// # Cancellation
    /// The command runs even if the future is dropped.
    pub async fn delete(&self, path: &str) {
        self.call(&format!("delete {path}"), "deleted").await;
    }

    /// Sends a command, asserts that the reply starts with `prefix` and returns the remainder.
    async fn call(&self, command: &str, prefix: &str) -> String {
        let reply = with_timeout(self.send_and_wait(command)).await;
        match reply.strip_prefix(prefix) {
            Some(rest) => rest.trim_start().to_owned(),
            None => panic!("{}: unexpected reply to `{command}`: `{reply}`", self.name),
        }
    }

    async fn send_and_wait(&self, command: &str) -> String {
        let reply = self.curator.send(&self.name, command).await;
        reply.unwrap_or_else(|_| panic!("the Curator JVM exited before replying to `{command}`"))
    }
}

impl Drop for CuratorClient {
    fn drop(&mut self) {
        let mut listeners = self.curator.listeners.lock();
        listeners.revocations.remove(&self.name);
        listeners.items.remove(&self.name);
        listeners.wakeups.remove(&self.name);
        drop(listeners);
        // Do not wait for the reply: closing is slow if the server is already down.
        drop(self.curator.send(&self.name, "close"));
    }
}
