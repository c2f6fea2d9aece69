//! Helpers and assertions shared by the client tests.

use std::fmt::Debug;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, CreateMode, Error, ErrorCode, EventKind, Outcome};
use zk_client::{OneshotWatch, PersistentWatch, SessionState};

/// Creates empty persistent nodes, in order.
pub(crate) async fn create_all(client: &Client, paths: &[&str]) {
    for path in paths {
        client.create(*path, "").await.unwrap();
    }
}

pub(crate) async fn create_ephemeral(client: &Client, path: &str) {
    let create = client.create(path, "").mode(CreateMode::Ephemeral);
    create.await.unwrap();
}

/// Asserts that the server rejected a request with `code`.
#[track_caller]
pub(crate) fn assert_code(result: Result<impl Debug, Error>, code: ErrorCode, outcome: Outcome) {
    let error = result.unwrap_err();
    let actual = (error.code(), error.outcome());
    assert_eq!(actual, (Some(code), outcome), "{error}");
}

/// Waits for the event of a one-shot watch.
pub(crate) async fn assert_fires(watch: OneshotWatch, kind: EventKind, path: &str) {
    let event = with_timeout(watch).await;
    assert_eq!((event.kind, event.path.as_str()), (kind, path));
}

/// Waits for the next event of a persistent watch.
pub(crate) async fn assert_next(watch: &mut PersistentWatch, kind: EventKind, path: &str) {
    let event = with_timeout(watch.next()).await.unwrap();
    assert_eq!((event.kind, event.path.as_str()), (kind, path));
}

/// Returns the future's output if it is ready now.
pub(crate) fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    eventually(what, WAIT_TIMEOUT, async || condition().then_some(())).await;
}

pub(crate) fn is_read_only(state: &SessionState) -> bool {
    matches!(state, SessionState::Connected { read_only, .. } if *read_only)
}
