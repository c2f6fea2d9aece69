//! What becomes of the watches that commands set.
//!
//! A command of its own waits for what it watches, tells it, and ends. In a shell the command ends at once, and its [`Watches`] tell the
//! event whenever it comes: beside the line that is typed, or between the answers of a script.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use zk_client::{EventKind, OneshotWatch, PersistentWatch, WatchedEvent};

use crate::command::watch;
use crate::failure::Failure;
use crate::output::{Output, View, view};
use crate::session::Session;

/// What a watch is about, as `removewatches` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchKind {
    /// A node's data.
    Data,
    /// The list of its children.
    Children,
    /// Both, for more than one event.
    Persistent,
}

/// Tells what happens while something else is done.
#[derive(Clone, Debug)]
pub(crate) struct Notifier {
    output: Output,
    lines: mpsc::Sender<Vec<u8>>,
    /// Whether anybody wants to know.
    pub(crate) is_enabled: Rc<Cell<bool>>,
}

impl Notifier {
    /// Whoever has the other end of `lines` writes them.
    pub(crate) fn new(output: Output, lines: mpsc::Sender<Vec<u8>>) -> Self {
        let is_enabled = Rc::new(Cell::new(true));
        Self {
            output,
            lines,
            is_enabled,
        }
    }

    /// # Cancellation
    /// It may not be told then.
    pub(crate) async fn notify(&self, view: &dyn View) {
        if self.is_enabled.get() {
            let line = self.output.render(view);
            // Nobody reads it when the shell ends.
            drop(self.lines.send(line).await);
        }
    }
}

/// A watch that is set, and the task that waits for it.
#[derive(Debug)]
struct ActiveWatch {
    path: String,
    kind: WatchKind,
    task: AbortHandle,
}

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Those of a shell. Dropping them removes them.
#[derive(Debug)]
pub(crate) struct Watches {
    pub(crate) notifier: Notifier,
    active: RefCell<Vec<ActiveWatch>>,
}

impl Watches {
    pub(crate) fn new(notifier: Notifier) -> Self {
        let active = RefCell::default();
        Self { notifier, active }
    }

    fn add(&self, path: &str, kind: WatchKind, future: impl Future<Output = ()> + 'static) {
        let task = tokio::task::spawn_local(future).abort_handle();
        let path = path.to_owned();
        let mut active = self.active.borrow_mut();
        active.retain(|watch| !watch.task.is_finished());
        active.push(ActiveWatch { path, kind, task });
    }

    /// Tells each change from now on, also in later sessions.
    pub(crate) fn add_persistent(
        &self,
        session: &Session,
        first: PersistentWatch,
        is_recursive: bool,
    ) -> Result<(), Failure> {
        let (client, path) = (session.client()?.clone(), first.path().to_string());
        let (watched_path, notifier) = (path.clone(), self.notifier.clone());
        self.add(&path, WatchKind::Persistent, async move {
            let mut next = Some(first);
            while let Some(mut watch) = next {
                while let Some(event) = watch.next().await {
                    notifier.notify(&event_view(&event)).await;
                }
                // The session is over. The next one has no watches yet, and whatever changes until it has is told as a gap.
                let mut states = client.state_changes();
                states.wait_for(|state| state.is_connected()).await;
                next = watch::add_persistent_watch(&client, &watched_path, is_recursive)
                    .await
                    .ok();
                if next.is_none() {
                    let (event, path, zxid) = ("unwatched", watched_path.as_str(), None);
                    notifier.notify(&view::Event { event, path, zxid }).await;
                }
            }
        });
        Ok(())
    }

    /// Removes all.
    pub(crate) fn clear(&self) {
        self.active.borrow_mut().clear();
    }

    /// Removes those of these kinds at a path, and says how many there were.
    pub(crate) fn remove(&self, path: &str, kinds: &[WatchKind]) -> usize {
        let mut active = self.active.borrow_mut();
        active.retain(|watch| !watch.task.is_finished());
        let before = active.len();
        active.retain(|watch| watch.path != path || !kinds.contains(&watch.kind));
        before - active.len()
    }
}

/// Tells the event of a watch, if there is one: now, or in a shell when it comes.
pub(crate) async fn report_watch(
    watch: Option<OneshotWatch>,
    kind: WatchKind,
    session: &Session,
    output: &mut Output,
) -> Result<(), Failure> {
    match watch {
        Some(watch) => report_event(watch.path().to_string(), watch, kind, session, output).await,
        None => Ok(()),
    }
}

/// The same for any event at a path.
pub(crate) async fn report_event(
    path: String,
    event: impl Future<Output = WatchedEvent> + 'static,
    kind: WatchKind,
    session: &Session,
    output: &mut Output,
) -> Result<(), Failure> {
    if let Some(watches) = session.watches() {
        let notifier = watches.notifier.clone();
        watches.add(&path, kind, async move {
            notifier.notify(&event_view(&event.await)).await;
        });
        return Ok(());
    }
    Ok(output.print(&event_view(&event.await))?)
}

/// The words of `zk watch`.
pub(crate) fn event_view(event: &WatchedEvent) -> view::Event<'_> {
    view::Event {
        event: match event.kind {
            EventKind::Created => "created",
            EventKind::Deleted => "deleted",
            EventKind::DataChanged => "changed",
            EventKind::ChildrenChanged => "children",
            // After the end of a session the next watch begins with what may have been missed.
            EventKind::Gap | EventKind::Closed => "gap",
        },
        path: event.path.as_str(),
        zxid: event.zxid,
    }
}
