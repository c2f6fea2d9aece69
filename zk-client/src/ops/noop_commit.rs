//! The no-op commit, which replaces a sync wherever a stale read would do harm.
//!
//! Apache ZooKeeper does not confirm a sync with a quorum, so a read after one can be stale on a
//! leader that lags or has been replaced. A write commits only in the current quorum, and the
//! server applies every earlier transaction before it replies. Later reads therefore see:
//!
//! * every write that had returned to any client when the commit was sent;
//! * every earlier write of this session, even if it was canceled or its reply was lost, unless it
//!   [commits late](crate::background_delete#late-writes).
//!
//! That also holds after a reconnect, because a server refuses a client that has seen a later zxid.
//!
//! The request is the quorum heartbeat, which needs no permission and ignores any chroot.

use zk_proto::OpCode;
use zk_proto::session::{MultiHeader, QUORUM_HEARTBEAT};

use super::call::{Call, ViewPath};
use crate::client::Client;
use crate::core::{RawBody, proves_commit};
use crate::error::Error;
use crate::retry::{RetryBudget, RetryWhen};

/// Commits a transaction that changes nothing, and retries it like a read.
///
/// `path` is the node that the caller will read. It only appears in errors and logs.
///
/// # Errors
///
/// As for a sync, a read-only server returns `NOT_READ_ONLY`.
pub(crate) async fn commit_noop(client: &Client, path: &str) -> Result<(), Error> {
    let path = ViewPath::new(client, OpCode::MULTI, path.into())?;
    send_with_budget(client, &path, &mut client.retry_budget()).await
}

/// Like [`commit_noop`], but counts retries against `budget`.
pub(super) async fn send_with_budget(
    client: &Client,
    path: &ViewPath<'_>,
    budget: &mut RetryBudget,
) -> Result<(), Error> {
    loop {
        match send_once(client, path, budget).await {
            Ok(()) => return Ok(()),
            Err(error) => budget.backoff(error, RetryWhen::Always).await?,
        }
    }
}

/// Like [`commit_noop`], but does not retry. The request times out at the deadline of `budget`.
pub(super) async fn send_once(
    client: &Client,
    path: &ViewPath<'_>,
    budget: &RetryBudget,
) -> Result<(), Error> {
    let call = Call::read(client, OpCode::MULTI, Some(path));
    let reply = call.send_once(budget, &RawBody(QUORUM_HEARTBEAT)).await?;
    if proves_commit(OpCode::MULTI, reply.code(), reply.body()) {
        return Ok(());
    }
    // The leader refused the check, for example because the session has expired or moved.
    let check: MultiHeader = reply.decode("MultiHeader")?;
    let path = Some(path.client_path().to_owned());
    Err(Error::server(OpCode::MULTI, path, check.err))
}
