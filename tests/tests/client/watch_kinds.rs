//! Tests that different kinds of watches on one path are independent.
//!
//! Each watch must receive exactly the events meant for it while other watches are added and
//! dropped. Servers before 3.9 keep only one watch mode per path and connection
//! (client-protocol, 8.2), so this test is most useful on Apache 3.8.

use tests::recipe_fixture::RecipeFixture;
use zk_client::{Client, EventKind, OneshotWatch, PersistentWatch, WatchedEvent};

use crate::support::poll_once;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Node,
    Children,
    Persistent,
    Recursive,
}

const KINDS: [Kind; 4] = [
    Kind::Node,
    Kind::Children,
    Kind::Persistent,
    Kind::Recursive,
];

enum Watch {
    Oneshot(OneshotWatch),
    Persistent(PersistentWatch),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The child of the watched node is created or deleted.
    Child,
    ChildData,
    Data,
}

impl Watch {
    async fn set(client: &Client, path: &str, kind: Kind) -> Self {
        match kind {
            Kind::Node => Self::Oneshot(client.exists(path).watch().await.unwrap().1),
            Kind::Children => Self::Oneshot(client.get_children(path).watch().await.unwrap().1),
            Kind::Persistent => Self::Persistent(client.watch(path).await.unwrap()),
            Kind::Recursive => Self::Persistent(client.watch(path).recursive().await.unwrap()),
        }
    }

    /// Returns the events that have already arrived.
    fn drain_events(&mut self) -> Vec<WatchedEvent> {
        match self {
            Self::Oneshot(watch) => poll_once(watch).into_iter().collect(),
            Self::Persistent(watch) => {
                std::iter::from_fn(|| poll_once(watch.next()).flatten()).collect()
            }
        }
    }
}

/// Returns the event that a watch of this kind should receive for `change`.
///
/// `child_exists` indicates whether the child node exists after the change.
fn expected_event(
    kind: Kind,
    change: Change,
    child_exists: bool,
    path: &str,
) -> Option<(EventKind, String)> {
    let child = format!("{path}/child");
    let path = path.to_owned();
    match (change, kind) {
        (Change::Child, Kind::Recursive) if child_exists => Some((EventKind::Created, child)),
        (Change::Child, Kind::Recursive) => Some((EventKind::Deleted, child)),
        (Change::ChildData, Kind::Recursive) => Some((EventKind::DataChanged, child)),
        (Change::Child, Kind::Children | Kind::Persistent) => {
            Some((EventKind::ChildrenChanged, path))
        }
        (Change::Data, Kind::Node | Kind::Persistent | Kind::Recursive) => {
            Some((EventKind::DataChanged, path))
        }
        _ => None,
    }
}

#[tokio::test]
async fn watches_on_same_path_are_independent() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let fixture = RecipeFixture::new("watch-kinds").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    let path = &*fixture.path;
    let child = &format!("{path}/child");
    writer.create(path, "").await.unwrap();
    let mut child_exists = false;
    let mut watches: Vec<(Kind, Watch)> = Vec::new();
    let mut history = Vec::new();
    for _ in 0..1_000 {
        match rng.u8(..10) {
            0..3 if watches.len() < 6 => {
                let kind = KINDS[rng.usize(..4)];
                history.push(format!("set {kind:?}"));
                watches.push((kind, Watch::set(&client, path, kind).await));
                continue;
            }
            3..5 if !watches.is_empty() => {
                let (kind, watch) = watches.swap_remove(rng.usize(..watches.len()));
                history.push(format!("drop {kind:?}"));
                drop(watch);
                continue;
            }
            _ => {}
        }
        let change = match rng.u8(..4) {
            0 => Change::Data,
            1 if child_exists => Change::ChildData,
            _ => Change::Child,
        };
        history.push(format!("{change:?}"));
        match change {
            Change::Data => drop(writer.set_data(path, "").await.unwrap()),
            Change::ChildData => drop(writer.set_data(child, "").await.unwrap()),
            Change::Child if child_exists => writer.delete(child).await.unwrap(),
            Change::Child => drop(writer.create(child, "").await.unwrap()),
        }
        child_exists ^= change == Change::Child;
        // The sync reply arrives after all events for the change.
        client.sync(path).await.unwrap();
        watches.retain_mut(|(kind, watch)| {
            let mut seen = watch.drain_events();
            let expected = expected_event(*kind, change, child_exists, path);
            let recent = &history[history.len().saturating_sub(12)..];
            let has_gap = seen.iter().any(|event| event.kind == EventKind::Gap);
            assert!(
                !has_gap || *kind == Kind::Persistent,
                "{kind:?}: {recent:?}"
            );
            seen.retain(|event| event.kind != EventKind::Gap);
            let seen: Vec<_> = seen
                .iter()
                .map(|event| (event.kind, event.path.as_str()))
                .collect();
            match &expected {
                Some((event, at)) => assert!(
                    (has_gap || !seen.is_empty())
                        && seen.iter().all(|seen| *seen == (*event, at.as_str())),
                    "{kind:?} watch received {seen:?}, expected {event:?}; recent steps: {recent:?}"
                ),
                None => assert!(
                    seen.is_empty(),
                    "{kind:?} watch received unexpected {seen:?}; recent steps: {recent:?}"
                ),
            }
            matches!(watch, Watch::Persistent(_)) || expected.is_none()
        });
    }
    drop(watches);
    if child_exists {
        writer.delete(child).await.unwrap();
    }
    fixture.wait_clean(&writer).await;
}
