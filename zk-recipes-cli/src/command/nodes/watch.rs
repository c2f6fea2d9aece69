//! The `watch`, `addWatch` and `removewatches` commands.
//!
//! `watch` and `addWatch` print one line per event and keep running across connection loss and
//! session expiry. `removewatches` removes watches set in `zk shell`.

use clap::{Args, ValueEnum};

use crate::failure::{Failure, FailureKind};
use crate::output::{Output, view};
use crate::session::Session;
use crate::watches::{WatchKind, add_persistent_watch, event_view};

/// Watch a node and print a line for each change
///
/// The first line, "watching PATH", confirms that the watch is set and no later change will be
/// missed. Each following line has an event and a path. The events are "created", "deleted",
/// "changed" (data) and "children" (list of children). "gap" means that the connection was lost and
/// changes may have been missed, so re-read any state you depend on. Runs until interrupted.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk watch -R /app")]
pub(crate) struct Watch {
    /// Node to watch; it does not have to exist
    path: String,
    /// Also watch all descendants
    ///
    /// Each descendant reports its own events, so no "children" events are printed.
    #[arg(short = 'R')]
    recursive: bool,
}

impl Watch {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let mut event = "watching";
        loop {
            let mut watch = add_persistent_watch(client, path, self.recursive).await?;
            let zxid = None;
            output.print(&view::Event { event, path, zxid })?;
            while let Some(watched_event) = watch.next().await {
                // `Closed` means that the session ended. Skip it, because the outer loop sets a new
                // watch and then prints a `gap` event.
                if watched_event.kind != zk_client::EventKind::Closed {
                    output.print(&event_view(&watched_event))?;
                }
            }
            event = "gap";
        }
    }
}

/// The watch mode. The names match those in `zkCli.sh`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Watch the node and its list of children
    #[value(name = "PERSISTENT")]
    Persistent,
    /// Watch the node and all its descendants
    #[default]
    #[value(name = "PERSISTENT_RECURSIVE")]
    PersistentRecursive,
}

/// Add a persistent watch to a node
///
/// In zk shell, events are printed in the background while you run other commands. Outside the
/// shell, this command behaves like "zk watch" but takes the same options as in zkCli.sh.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk addWatch -m PERSISTENT /app"
)]
pub(crate) struct AddWatch {
    /// Node to watch; it does not have to exist
    path: String,
    /// Watch mode
    #[arg(short, value_enum, ignore_case = true, default_value_t)]
    mode: Mode,
}

impl AddWatch {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (path, recursive) = (self.path, self.mode == Mode::PersistentRecursive);
        let Some(watches) = session.watches() else {
            return Watch { path, recursive }.run(session, output).await;
        };
        let watch = add_persistent_watch(session.client()?, &path, recursive).await?;
        watches.add_persistent(session.client()?, watch, recursive);
        Ok(())
    }
}

/// Remove watches from a node (zk shell only)
///
/// Removes all watches on the node unless -c or -d is given.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, then removewatches /app"
)]
pub(crate) struct RemoveWatches {
    /// Path of the watched node
    path: String,
    /// Remove child watches (set by ls -w)
    #[arg(short)]
    children: bool,
    /// Remove data watches (set by get -w and stat -w)
    #[arg(short)]
    data: bool,
    /// Remove all watches
    #[arg(short)]
    all: bool,
    /// Accepted for compatibility with zkCli.sh; has no effect
    ///
    /// Watches can always be removed, even while disconnected.
    #[arg(short = 'l')]
    _local: bool,
}

impl RemoveWatches {
    pub(crate) fn run(self, session: &Session) -> Result<(), Failure> {
        let Some(watches) = session.watches() else {
            let message = "`removewatches` only works in `zk shell`; other commands drop their \
                watches when they exit";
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
                "{}: this shell has no matching watch on the node",
                self.path
            ))
            .with_kind(FailureKind::Refusal)),
            _ => Ok(()),
        }
    }
}
