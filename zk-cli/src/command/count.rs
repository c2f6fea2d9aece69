//! `count` and `atomic-long`: numbers that many clients set, or add to.

use clap::{Args, Subcommand};
use zk_client::Outcome;
use zk_recipes::{DistributedAtomicLong, ErrorKind, SharedCount};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::output::{Output, view};
use crate::session::Session;

/// Read, set or follow a number, such as the leases of a semaphore
///
/// It is Curator's SharedCount: a node with a number of 32 bits.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk count /app/uploads-limit set 5"
)]
pub(crate) struct Count {
    /// The path of the number
    path: String,
    #[command(subcommand)]
    action: CountAction,
}

#[derive(Debug, Subcommand)]
enum CountAction {
    /// Print the number
    #[command(after_help = "Example: zk count /app/uploads-limit get")]
    Get,
    /// Set the number, and create the node if it is missing
    #[command(after_help = "Example: zk count /app/uploads-limit set 5")]
    Set {
        /// The number
        #[arg(allow_negative_numbers = true)]
        number: i32,
    },
    /// Print the number, and each other one that it is set to
    #[command(after_help = "Example: zk count /app/uploads-limit watch")]
    Watch,
}

impl Count {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, &self.path);
        // Who only looks creates no node.
        let exists = client.exists(path).await?.is_some();
        let count = SharedCount::new(client, path, 0)?;
        let mut print = |number: i32| {
            output.print(&view::Number {
                path,
                number: number.into(),
            })
        };
        match self.action {
            CountAction::Set { number } => count.set(number).await?,
            _ if !exists => return Err(Failure::no_node(path)),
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

/// Read a number that many clients change, or change it once, whatever is lost
///
/// It is Curator's DistributedAtomicLong: a node with a number of 64 bits. A missing one is 0.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk atomic-long /app/builds add 1"
)]
pub(crate) struct AtomicLong {
    /// The path of the number
    path: String,
    #[command(subcommand)]
    action: AtomicAction,
}

#[derive(Debug, Subcommand)]
enum AtomicAction {
    /// Print the number
    #[command(after_help = "Example: zk atomic-long /app/builds get")]
    Get,
    /// Set the number, whatever it was
    #[command(after_help = "Example: zk atomic-long /app/builds set 100")]
    Set {
        /// The number
        #[arg(allow_negative_numbers = true)]
        number: i64,
    },
    /// Add to the number, and print the sum
    #[command(after_help = "Example: zk atomic-long /app/builds add -1")]
    Add {
        /// What to add
        #[arg(allow_negative_numbers = true)]
        number: i64,
    },
    /// Set the number if it is the old one; if not, the exit status is 75
    #[command(after_help = "Example: zk atomic-long /app/builds cas 7 8")]
    Cas {
        /// What it has to be
        #[arg(allow_negative_numbers = true)]
        old: i64,
        /// What it is to be
        #[arg(allow_negative_numbers = true)]
        new: i64,
    },
}

impl AtomicLong {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, &self.path);
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let atomic = DistributedAtomicLong::new(client, path)?;
        let to_failure = |error: zk_recipes::Error| {
            if let ErrorKind::OutOfRange = error.kind() {
                let message = "the sum is out of the range of 64 bits; nothing was added";
                return Failure::new(format!("{path}: {message}"));
            }
            let outcome = error.client_error().map(zk_client::Error::outcome);
            let is_unknown = outcome == Some(Outcome::Unknown);
            let failure = Failure::from(error);
            if is_unknown {
                return failure.with_note("the number may be changed; get shows what it is");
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
                let message = format!("{path}: the number is not {old}; get shows what it is");
                return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message));
            }
        };
        Ok(output.print(&view::Number { path, number })?)
    }
}
