//! Reporting of watch events.
//!
//! Outside `zk shell`, a command that sets a watch waits for it to fire, prints the event and
//! exits. In the shell, the command returns immediately and [`Watches`] prints the event when it
//! arrives. The event appears above the prompt, or between commands when running a script.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use zk_client::{Client, EventKind, OneshotWatch, PersistentWatch, WatchedEvent};

use crate::failure::Failure;
use crate::output::{Output, View, view};

/// The maximum number of events to buffer when the consumer of the output is slow. If the buffer
/// overflows, a `gap` event is printed.
const MAX_BUFFERED_EVENTS: usize = 100_000;

/// The type of a watch, as selected by the options of `removewatches`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchKind {
    /// A one-shot watch on a node's data.
    Data,
    /// A one-shot watch on a node's children.
    Children,
    /// A persistent watch on both data and children.
    Persistent,
}

/// A handle for printing asynchronous notifications in the shell.
#[derive(Clone, Debug)]
pub(crate) struct Notifier {
    output: Output,
    lines: mpsc::Sender<Vec<u8>>,
    /// Whether notifications are printed. If `false`, they are discarded.
    pub(crate) is_enabled: Rc<Cell<bool>>,
}

impl Notifier {
    /// Creates a notifier that renders each notification and sends it to the `lines` channel for
    /// printing.
    pub(crate) fn new(output: Output, lines: mpsc::Sender<Vec<u8>>) -> Self {
        let is_enabled = Rc::new(Cell::new(true));
        Self {
            output,
            lines,
            is_enabled,
        }
    }

    /// Renders `view` and queues it for printing, unless notifications are disabled.
    ///
    /// # Cancellation
    ///
    /// The notification may be lost if the future is dropped.
    pub(crate) async fn notify(&self, view: &dyn View) {
        if self.is_enabled.get() {
            let line = self.output.render(view);
            // The send only fails when the shell is exiting.
            drop(self.lines.send(line).await);
        }
    }
}

/// A registered watch and the task that waits for its events.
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

/// The active watches of a shell session. The watches are removed on drop.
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

    /// Prints the events of a persistent watch in the background. If the session expires, the watch
    /// is registered again.
    pub(crate) fn add_persistent(
        &self,
        client: &Client,
        first: PersistentWatch,
        is_recursive: bool,
    ) {
        let (client, path) = (client.clone(), first.path().to_string());
        let (watched_path, notifier) = (path.clone(), self.notifier.clone());
        self.add(&path, WatchKind::Persistent, async move {
            let mut next = Some(first);
            while let Some(mut watch) = next {
                while let Some(event) = watch.next().await {
                    notifier.notify(&event_view(&event)).await;
                }
                // The session ended, so register the watch again in the new session. A `gap` event
                // tells the user that changes may have been missed.
                let mut states = client.state_changes();
                states.wait_for(|state| state.is_connected()).await;
                next = add_persistent_watch(&client, &watched_path, is_recursive)
                    .await
                    .ok();
                if next.is_none() {
                    let (event, path, zxid) = ("unwatched", watched_path.as_str(), None);
                    notifier.notify(&view::Event { event, path, zxid }).await;
                }
            }
        });
    }

    pub(crate) fn clear(&self) {
        self.active.borrow_mut().clear();
    }

    /// Removes the watches of the given kinds on `path` and returns how many were removed.
    pub(crate) fn remove(&self, path: &str, kinds: &[WatchKind]) -> usize {
        let mut active = self.active.borrow_mut();
        active.retain(|watch| !watch.task.is_finished());
        let before = active.len();
        active.retain(|watch| watch.path != path || !kinds.contains(&watch.kind));
        before - active.len()
    }
}

pub(crate) async fn add_persistent_watch(
    client: &Client,
    path: &str,
    is_recursive: bool,
) -> Result<PersistentWatch, Failure> {
    let watch = client.watch(path).buffer(MAX_BUFFERED_EVENTS);
    let watch = if is_recursive {
        watch.recursive()
    } else {
        watch
    };
    Ok(watch.await?)
}

/// Prints the event of a one-shot watch using [`report_event`]. Does nothing if `watch` is `None`.
pub(crate) async fn report_watch(
    watch: Option<OneshotWatch>,
    kind: WatchKind,
    watches: Option<&Watches>,
    output: &mut Output,
) -> Result<(), Failure> {
    match watch {
        Some(watch) => report_event(watch.path().to_string(), watch, kind, watches, output).await,
        None => Ok(()),
    }
}

/// Waits for `event` and prints it.
///
/// Given the `watches` of `zk shell`, returns immediately and prints the event from a background
/// task.
pub(crate) async fn report_event(
    path: String,
    event: impl Future<Output = WatchedEvent> + 'static,
    kind: WatchKind,
    watches: Option<&Watches>,
    output: &mut Output,
) -> Result<(), Failure> {
    if let Some(watches) = watches {
        let notifier = watches.notifier.clone();
        watches.add(&path, kind, async move {
            notifier.notify(&event_view(&event.await)).await;
        });
        return Ok(());
    }
    Ok(output.print(&event_view(&event.await))?)
}

/// Converts a watch event to the format that `zk watch` prints.
pub(crate) fn event_view(event: &WatchedEvent) -> view::Event<'_> {
    view::Event {
        event: match event.kind {
            EventKind::Created => "created",
            EventKind::Deleted => "deleted",
            EventKind::DataChanged => "changed",
            EventKind::ChildrenChanged => "children",
            // Events may be missed between the end of a session and the next watch, so report a
            // gap.
            _ => "gap",
        },
        path: event.path.as_str(),
        zxid: event.zxid,
    }
}
