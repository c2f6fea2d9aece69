//! `watch` and `addWatch`: one line for each change, through lost connections and sessions. `removewatches` ends those of a shell.

use clap::{Args, ValueEnum};
use zk_client::{Client, PersistentWatch};

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;
use crate::watches::{WatchKind, event_view};

/// How many events a reader may be behind. Then there is a gap: whoever does not read must not take all memory.
const MAX_BUFFERED_EVENTS: usize = 100_000;

/// Print a line for each change of a node
///
/// The first line, "watching PATH", says that from now on no change is missed. Then there are
/// "created", "deleted", "changed" (its data) and "children" (its list of children), each with a
/// path. "gap" says that changes may have been missed, because the connection was lost: read again
/// what you need. It goes on until it is stopped.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk watch -R /app")]
pub(crate) struct Watch {
    /// The node, which need not exist
    path: String,
    /// Watch all nodes below it, too. There is no "children" then: each child has events of its own
    #[arg(short = 'R')]
    recursive: bool,
}

impl Watch {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let mut event = "watching";
        loop {
            let mut watch = add_persistent_watch(client, path, self.recursive).await?;
            let zxid = None;
            output.print(&view::Event { event, path, zxid })?;
            while let Some(watched_event) = watch.next().await {
                // After the end of a session the next watch begins with the word for it.
                if watched_event.kind != zk_client::EventKind::Closed {
                    output.print(&event_view(&watched_event))?;
                }
            }
            event = "gap";
        }
    }
}

/// Begins to watch.
pub(crate) async fn add_persistent_watch(
    client: &Client,
    path: &str,
    is_recursive: bool,
) -> Result<PersistentWatch, Failure> {
    let watch = client.watch(path).buffer(MAX_BUFFERED_EVENTS);
    let watch = match is_recursive {
        true => watch.recursive(),
        false => watch,
    };
    Ok(watch.await?)
}

/// What a watch is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// The node and the list of its children.
    #[value(name = "PERSISTENT")]
    Persistent,
    /// The node and all below it.
    #[default]
    #[value(name = "PERSISTENT_RECURSIVE")]
    PersistentRecursive,
}

/// Print a line for each change of a node, in a shell beside other commands
///
/// Outside of zk shell it is "zk watch", with the options of zkCli.sh.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk addWatch -m PERSISTENT /app"
)]
pub(crate) struct AddWatch {
    /// The node, which need not exist
    path: String,
    /// The node alone, or with all below it
    #[arg(short, value_enum, ignore_case = true, default_value_t)]
    mode: Mode,
}

impl AddWatch {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (path, recursive) = (self.path, self.mode == Mode::PersistentRecursive);
        let Some(watches) = session.watches() else {
            return Watch { path, recursive }.run(session, output).await;
        };
        let watch = add_persistent_watch(session.client()?, &path, recursive).await?;
        watches.add_persistent(session, watch, recursive)
    }
}

/// Remove the watches of a shell from a node
///
/// Without an option all are removed.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, and there removewatches /app"
)]
pub(crate) struct RemoveWatches {
    /// The node
    path: String,
    /// Those of the list of its children, which ls -w sets
    #[arg(short)]
    children: bool,
    /// Those of its data, which get -w and stat -w set
    #[arg(short)]
    data: bool,
    /// All
    #[arg(short)]
    all: bool,
    /// Also without a connection, as always here
    #[arg(short = 'l')]
    _local: bool,
}

impl RemoveWatches {
    pub(super) fn run(self, session: &Session) -> Result<(), Failure> {
        let Some(watches) = session.watches() else {
            let message = "a command's watches end with it; removewatches is for zk shell";
            return Err(Failure::usage(message));
        };
        let all = self.all || !self.children && !self.data;
        let kinds = [
            (all || self.children).then_some(WatchKind::Children),
            (all || self.data).then_some(WatchKind::Data),
            all.then_some(WatchKind::Persistent),
        ];
        let kinds: Vec<_> = kinds.into_iter().flatten().collect();
        match watches.remove(&self.path, &kinds) {
            0 => Err(Failure::new(format!(
                "{}: this shell has no such watch there",
                self.path
            ))),
            _ => Ok(()),
        }
    }
}
