//! Commands that hold something while another command runs: locks and leases. How long, and what happens at a loss, is in [`hold`](crate::hold).

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::Args;
use nix::unistd::gethostname;
use zk_client::Client;
use zk_recipes::{
    InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, RecipeKind,
};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::nested::{self, Claim};
use crate::hold::{HoldArguments, WaitMode, acquire, hold};
use crate::output::Output;
use crate::session::Session;

/// Who holds or waits, for others to see.
#[derive(Debug, Args)]
struct OwnerArguments {
    /// What others see of the one who holds or waits [default: the host's address and name, and the process]
    #[arg(long, value_name = "TEXT")]
    data: Option<OsString>,
}

impl OwnerArguments {
    /// The client to acquire with, which writes that into the nodes of locks.
    fn client(&self, hold: &HoldArguments, session: &Session) -> Result<Client, Failure> {
        let client = hold.client(session)?;
        let data = match &self.data {
            Some(data) => data.as_bytes().to_vec(),
            None => {
                // The address, as Curator writes it, and what leads to the process.
                let address = client.default_data();
                let address = String::from_utf8_lossy(&address);
                let host = gethostname().unwrap_or_default();
                let (host, pid) = (host.to_string_lossy(), std::process::id());
                format!("{address} {host} pid {pid}").into_bytes()
            }
        };
        Ok(client.with_default_data(data))
    }
}

/// Hold a lock while a command runs, or until standard input ends
///
/// Prints "acquired PATH token=N" when the lock is granted: on standard error if there is a
/// command. The command finds the token in ZK_FENCING_TOKEN. If the lock is lost, the command and
/// its children are stopped before somebody else can have it.
///
/// Exit status: that of the command; 69 if no server answered, 75 if the lock was not granted, 76
/// if it was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk lock /locks/report --timeout 5s -- ./report.sh\n\n\
                  Locks with --read and --write do not exclude those without: a path is used for one of the two."
)]
pub(crate) struct Lock {
    /// The path of the lock, the same for all who take it
    path: String,
    /// Share the lock with others that read
    #[arg(long, conflicts_with = "write")]
    read: bool,
    /// Exclude those that read, too
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Lock {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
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

/// Hold one or more leases of a semaphore while a command runs, or until standard input ends
///
/// It prints, ends and exits as lock does. All who use one path must name the same number of
/// leases.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk semaphore /app/uploads --leases 3 -- ./upload.sh"
)]
pub(crate) struct Semaphore {
    /// The path of the semaphore
    path: String,
    /// How many leases there are for everybody together
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    leases: u32,
    /// How many of them to hold
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Semaphore {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.owner.client(&self.hold, session)?, self.path.as_str());
        hold(&self.hold, client, &[path], output, async |wait_mode| {
            let semaphore = InterProcessSemaphoreV2::new(client, path, self.leases)?;
            let (count, total) = (self.count, self.leases);
            let claim = Claim::Leases { count, total };
            acquire_checked(client, &[path], RecipeKind::Semaphore, claim, async || {
                Ok(match wait_mode {
                    WaitMode::Forever => Some(semaphore.acquire_many(self.count).await?),
                    WaitMode::Timeout(timeout) => {
                        semaphore.acquire_many_timeout(self.count, timeout).await?
                    }
                    WaitMode::NoWait if self.count == 1 => semaphore.try_acquire().await?,
                    WaitMode::NoWait => {
                        let timeout = Duration::ZERO;
                        semaphore.acquire_many_timeout(self.count, timeout).await?
                    }
                })
            })
            .await
        })
        .await
    }
}

/// Hold a lock that Java programs take with Curator's InterProcessSemaphoreMutex
///
/// It prints, ends and exits as lock does, which is quicker where no such Java program takes part.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk semaphore-mutex /locks/report -- ./report.sh"
)]
pub(crate) struct SemaphoreMutex {
    /// The path of the lock
    path: String,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl SemaphoreMutex {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.owner.client(&self.hold, session)?, self.path.as_str());
        hold(&self.hold, client, &[path], output, async |wait_mode| {
            let lock = InterProcessSemaphoreMutex::new(client, path)?;
            let acquire = async || Ok(acquire!(lock, wait_mode)?);
            acquire_exclusive(client, &[path], RecipeKind::Semaphore, acquire).await
        })
        .await
    }
}

/// Hold several locks at the same time while a command runs, or until standard input ends
///
/// Each is a lock as lock holds it, and others can take each alone. They are acquired in the order
/// of their paths, whatever the order in which they are written: so two that want the same locks
/// never wait for each other. It prints, ends and exits as lock does. The command finds the token
/// of each lock in ZK_FENCING_TOKENS: a line for each, with the token, a space and the path.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk multilock /accounts/1 /accounts/2 -- ./transfer.sh"
)]
pub(crate) struct MultiLock {
    /// The paths of the locks
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    #[command(flatten)]
    owner: OwnerArguments,
    #[command(flatten)]
    hold: HoldArguments,
}

impl MultiLock {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = &self.owner.client(&self.hold, session)?;
        let mut paths: Vec<_> = self.paths.iter().map(String::as_str).collect();
        if let Some(invalid) = paths.iter().find(|path| !path.starts_with('/')) {
            let message = format!(
                "{invalid:?} is no path, which begins with /; write -- before the command that is to run"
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

/// Acquires what is held alone, as [`acquire_checked`] does.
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

/// Acquires, but not where others queue who would not wait for something of this kind, nor it for them, and not where this process would
/// wait for itself.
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
                    RecipeKind::Mutex => ", or use lock or elect",
                    RecipeKind::ReadWriteLock => ", or use lock --read or --write",
                    RecipeKind::LeaderLatch => ", or use latch",
                    RecipeKind::Semaphore => ", or use semaphore",
                    _ => "",
                };
                let message = format!(
                    "{path}: not granted, because the path is used by a {other}, which a {kind} does not exclude; take another \
                     path{hint}"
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
        // Of two that came at the same time, the one whose node is the later sees the other's.
        check_recipe_conflict().await?;
    }
    Ok(held)
}
