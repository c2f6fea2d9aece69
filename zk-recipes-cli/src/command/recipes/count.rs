//! The shared counter commands `count` and `atomic-long`.

use clap::{Args, Subcommand};
use zk_client::Outcome;
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::error::{ErrorKind, ValueError};
use zk_recipes::shared::SharedCount;

use crate::failure::{EXIT_NOT_ACQUIRED, Failure, FailureKind};
use crate::output::{Output, view};
use crate::session::Session;

/// Get, set or watch a shared 32-bit counter
///
/// A typical use is to store the number of leases for a semaphore. Compatible with Curator's
/// SharedCount.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk count /app/uploads-limit set 5"
)]
pub(crate) struct Count {
    /// Path of the counter
    path: String,
    #[command(subcommand)]
    action: CountAction,
}

#[derive(Debug, Subcommand)]
enum CountAction {
    /// Print the current value
    #[command(after_help = "Example: zk count /app/uploads-limit get")]
    Get,
    /// Set the value, creating the node if needed
    #[command(after_help = "Example: zk count /app/uploads-limit set 5")]
    Set {
        /// New value
        #[arg(allow_negative_numbers = true)]
        number: i32,
    },
    /// Print the current value, then print each change
    #[command(after_help = "Example: zk count /app/uploads-limit watch")]
    Watch,
}

impl Count {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, &self.path);
        // `get` and `watch` must not store the seed.
        let stat = client.exists(path).await?;
        let count = SharedCount::new(client, path, 0)?;
        let mut print = |number: i32| {
            output.print(&view::Number {
                path,
                number: number.into(),
            })
        };
        match self.action {
            CountAction::Set { number } => count.set(number).await?,
            _ if stat.is_none() => return Err(Failure::no_node(path)),
            _ if stat.is_some_and(|stat| stat.data_length == 0) => {
                let message = "the node is empty, so it has no count; use `set` to store one";
                return Err(Failure::new(format!("{path}: {message}")));
            }
            CountAction::Get => print(count.get().await?.value)?,
            CountAction::Watch => {
                let mut changes = count.changes();
                while let Some(number) = changes.next().await {
                    print(number?)?;
                }
            }
        }
        Ok(())
    }
}

/// Read or atomically update a 64-bit counter
///
/// An update is never applied twice, even if the connection is lost. A missing node counts as 0.
/// Compatible with Curator's DistributedAtomicLong.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk atomic-long /app/builds add 1"
)]
pub(crate) struct AtomicLong {
    /// Path of the counter
    path: String,
    #[command(subcommand)]
    action: AtomicAction,
}

#[derive(Debug, Subcommand)]
enum AtomicAction {
    /// Print the value
    #[command(after_help = "Example: zk atomic-long /app/builds get")]
    Get,
    /// Set the value unconditionally
    #[command(after_help = "Example: zk atomic-long /app/builds set 100")]
    Set {
        /// New value
        #[arg(allow_negative_numbers = true)]
        number: i64,
    },
    /// Add to the value and print the result
    #[command(after_help = "Example: zk atomic-long /app/builds add -1")]
    Add {
        /// Amount to add (may be negative)
        #[arg(allow_negative_numbers = true)]
        number: i64,
    },
    /// Compare and set; exit with status 75 if the value is not OLD
    #[command(after_help = "Example: zk atomic-long /app/builds cas 7 8")]
    Cas {
        /// Expected current value
        #[arg(allow_negative_numbers = true)]
        old: i64,
        /// New value
        #[arg(allow_negative_numbers = true)]
        new: i64,
    },
}

impl AtomicLong {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, &self.path);
        // Fail if no server is reachable, because the recipe would retry forever.
        client.exists(path).await?;
        let atomic = DistributedAtomicLong::new(client, path)?;
        let to_failure = |error: zk_recipes::Error| {
            if let ErrorKind::Value(ValueError::OutOfRange) = error.kind() {
                let message =
                    "the sum would overflow a 64-bit integer; the counter was not changed";
                return Failure::new(format!("{path}: {message}"));
            }
            let outcome = error.client_error().map(zk_client::Error::outcome);
            let is_unknown = outcome == Some(Outcome::Unknown);
            let failure = Failure::from(error);
            if is_unknown {
                return failure.with_note(
                    "the update may have been applied; use `get` to check the current value",
                );
            }
            failure
        };
        let number = match self.action {
            AtomicAction::Get => atomic.get().await?,
            AtomicAction::Set { number } => return atomic.set(number).await.map_err(to_failure),
            AtomicAction::Add { number } => atomic.add(number).await.map_err(to_failure)?,
            AtomicAction::Cas { old, new } => {
                if atomic.compare_and_set(old, new).await.map_err(to_failure)? {
                    return Ok(());
                }
                let message = format!(
                    "{path}: the value is not {old}, so it was not changed; use `get` to see the \
                     current value"
                );
                return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message)
                    .with_kind(FailureKind::Negative));
            }
        };
        Ok(output.print(&view::Number { path, number })?)
    }
}
