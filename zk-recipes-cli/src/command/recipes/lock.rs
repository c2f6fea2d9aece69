//! Commands that hold locks or semaphore leases while a child command runs.
//!
//! See [`hold`](crate::hold) for how long a lock or lease is held and what happens when it is lost.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_recipes::inspect::RecipeKind;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2,
};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::nested::{self, Claim};
use crate::hold::{HoldArguments, WaitMode, acquire, hold, unless_timed_out};
use crate::output::Output;
use crate::session::Session;
use crate::sys;

/// Options that identify a lock holder or waiter to other clients.
#[derive(Debug, Args)]
struct OwnerArguments {
    /// Description of the lock owner [default: address, hostname and PID]
    #[arg(long, value_name = "TEXT")]
    data: Option<OsString>,
}

impl OwnerArguments {
    /// Returns a client that writes the owner description to every lock node that it creates.
    fn client(&self, hold: &HoldArguments, session: &Session) -> Result<Client, Failure> {
        let client = hold.client(session)?;
        let data = match &self.data {
            Some(data) => data.as_encoded_bytes().to_vec(),
            None => {
                // Start with the IP address, as Curator does, and add the hostname and PID to
                // identify the process.
                let address = client.default_data();
                let address = String::from_utf8_lossy(&address);
                let host = sys::host_name();
                let (host, pid) = (host.to_string_lossy(), std::process::id());
                format!("{address} {host} pid {pid}").into_bytes()
            }
        };
        Ok(client.with_default_data(data))
    }
}

/// Hold a lock until a command exits or stdin closes
///
/// Once the lock is acquired, zk prints "acquired PATH token=N" (to stderr if a command is given)
/// and passes the fencing token to the command in ZK_FENCING_TOKEN. If the lock is lost, zk stops
/// the command and its child processes before another client can acquire the lock.
///
/// Exit status: the command's own status, 69 if no server responded, 75 if the lock was not
/// acquired, or 76 if it was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk lock /locks/report --timeout 5s -- ./report.sh\n\nPlain locks and --read/--write locks do not exclude each other; use only one kind per path."
)]
pub(crate) struct Lock {
    /// Path of the lock, shared by all contenders
    path: String,
    /// Acquire a read lock, which is shared with other readers
    #[arg(long, conflicts_with = "write")]
    read: bool,
    /// Acquire a write lock, which excludes readers and other writers
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Lock {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = &self.owner.client(&self.hold, session)?;
        let kind = if self.read || self.write {
            RecipeKind::ReadWriteLock
        } else {
            RecipeKind::Mutex
        };
        let path = self.path.as_str();
        hold(&self.hold, client, &[path], output, async |wait_mode| {
            let claim = if self.read {
                Claim::Shared
            } else {
                Claim::Exclusive
            };
            acquire_checked(client, &[path], kind, claim, async || {
                Ok(if self.read {
                    let lock = InterProcessReadWriteLock::new(client, path)?;
                    acquire!(lock.read_lock(), wait_mode)?
                } else if self.write {
                    let lock = InterProcessReadWriteLock::new(client, path)?;
                    acquire!(lock.write_lock(), wait_mode)?
                } else {
                    acquire!(InterProcessMutex::new(client, path)?, wait_mode)?
                })
            })
            .await
        })
        .await
    }
}

/// Hold semaphore leases until a command exits or stdin closes
///
/// The output, the exit status and the behavior when a lease is lost are the same as for the lock
/// command. All clients of a semaphore must use the same value for --leases.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk semaphore /app/uploads --leases 3 -- ./upload.sh"
)]
pub(crate) struct Semaphore {
    /// Path of the semaphore
    path: String,
    /// Total number of leases, shared by all clients
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    leases: u32,
    /// Number of leases to acquire
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Semaphore {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.owner.client(&self.hold, session)?, self.path.as_str());
        hold(&self.hold, client, &[path], output, async |wait_mode| {
            let semaphore = InterProcessSemaphoreV2::new(client, path, self.leases)?;
            let (count, total) = (self.count, self.leases);
            let claim = Claim::Leases { count, total };
            acquire_checked(client, &[path], RecipeKind::Semaphore, claim, async || {
                Ok(unless_timed_out(match wait_mode {
                    WaitMode::Forever => semaphore.acquire_many(self.count).await,
                    WaitMode::Timeout(timeout) => {
                        semaphore.acquire_many_timeout(self.count, timeout).await
                    }
                    WaitMode::NoWait if self.count == 1 => semaphore.try_acquire().await,
                    WaitMode::NoWait => {
                        let timeout = Duration::ZERO;
                        semaphore.acquire_many_timeout(self.count, timeout).await
                    }
                })?)
            })
            .await
        })
        .await
    }
}

/// Hold a lock compatible with Curator's InterProcessSemaphoreMutex
///
/// The output, the exit status and the behavior when the lock is lost are the same as for the lock
/// command. The lock command is faster, so prefer it unless Java clients use
/// InterProcessSemaphoreMutex on the same path.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk semaphore-mutex /locks/report -- ./report.sh"
)]
pub(crate) struct SemaphoreMutex {
    /// Path of the lock
    path: String,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl SemaphoreMutex {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.owner.client(&self.hold, session)?, self.path.as_str());
        hold(&self.hold, client, &[path], output, async |wait_mode| {
            let lock = InterProcessSemaphoreMutex::new(client, path)?;
            let acquire = async || Ok(acquire!(lock, wait_mode)?);
            acquire_exclusive(client, &[path], RecipeKind::Semaphore, acquire).await
        })
        .await
    }
}

/// Hold several locks until a command exits or stdin closes
///
/// Each path is an ordinary lock that other clients can also acquire individually. The locks are
/// always acquired in sorted path order, so two multilock commands cannot deadlock.
///
/// The output, the exit status and the behavior when a lock is lost are the same as for the lock
/// command. The fencing tokens are passed to the command in ZK_FENCING_TOKENS, as one "TOKEN PATH"
/// line per lock.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk multilock /accounts/1 /accounts/2 -- ./transfer.sh"
)]
pub(crate) struct MultiLock {
    /// Paths of the locks
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl MultiLock {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = &self.owner.client(&self.hold, session)?;
        let mut paths: Vec<_> = self.paths.iter().map(String::as_str).collect();
        if let Some(invalid) = paths.iter().find(|path| !path.starts_with('/')) {
            let message = format!(
                "invalid lock path {invalid:?}: paths must start with /; put -- before the command \
                 to run"
            );
            return Err(Failure::usage(message));
        }
        paths.sort_unstable();
        hold(&self.hold, client, &paths, output, async |wait_mode| {
            let mut locks = InterProcessMultiLock::builder();
            for path in &paths {
                locks = locks.lock(&InterProcessMutex::new(client, *path)?);
            }
            let locks = locks.build()?;
            let acquire = async || Ok(acquire!(locks, wait_mode)?);
            acquire_exclusive(client, &paths, RecipeKind::Mutex, acquire).await
        })
        .await
    }
}

/// Calls [`acquire_checked`] with [`Claim::Exclusive`].
pub(super) async fn acquire_exclusive<T, A>(
    client: &Client,
    paths: &[&str],
    kind: RecipeKind,
    acquire: A,
) -> Result<Option<T>, Failure>
where
    A: AsyncFnOnce() -> Result<Option<T>, Failure>,
{
    acquire_checked(client, paths, kind, Claim::Exclusive, acquire).await
}

/// Runs `acquire` after checking `paths` for recipe conflicts and self-deadlock.
///
/// Fails if a path is in use by a recipe other than `kind`, because different recipes do not
/// exclude each other. Also fails if waiting would deadlock with a parent `zk` process.
async fn acquire_checked<T, A>(
    client: &Client,
    paths: &[&str],
    kind: RecipeKind,
    claim: Claim,
    acquire: A,
) -> Result<Option<T>, Failure>
where
    A: AsyncFnOnce() -> Result<Option<T>, Failure>,
{
    let check_recipe_conflict = async || {
        for path in paths {
            let kinds = RecipeKind::detect(client, *path).await?;
            if let Some(other) = kinds.into_iter().find(|other| *other != kind) {
                let hint = match other {
                    RecipeKind::Mutex => ", or use `lock` or `elect`",
                    RecipeKind::ReadWriteLock => ", or use `lock --read` or `lock --write`",
                    RecipeKind::LeaderLatch => ", or use `latch`",
                    RecipeKind::Semaphore => ", or use `semaphore`",
                    _ => "",
                };
                let message = format!(
                    "{path}: not acquired because the path is in use by a {other}, which is \
                     incompatible with a {kind}; choose another path{hint}"
                );
                return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message));
            }
        }
        Ok(())
    };
    check_recipe_conflict().await?;
    for path in paths {
        nested::check_self_deadlock(client, path, claim).await?;
    }
    let held = acquire().await?;
    if held.is_some() {
        // Check again, because two clients with different recipes can both pass the first check.
        // The client that created its node last is certain to see the conflict now.
        check_recipe_conflict().await?;
    }
    Ok(held)
}
