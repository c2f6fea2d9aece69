//! Transactions without a [commit marker](super::commit_marker).
//!
//! Some transactions write or delete a node that no other client modifies. After a lost reply,
//! [`commit`] reads that node to find out whether the transaction committed.

use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{Client, Error, Multi, MultiError, Outcome};
use zk_proto::{ZPathBuf, Zxid};

use crate::session::{ConnectionMonitor, ConnectionState};

/// Describes how to check whether a transaction committed after its reply was lost.
///
/// Each variant identifies a change that only this transaction makes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommitProof<'p> {
    /// The transaction deletes the node with this czxid.
    Deletes(&'p ZPathBuf, Zxid),
    /// The transaction gives the node this version, which is 0 if it creates the node.
    Version {
        path: &'p ZPathBuf,
        version: i32,
        /// Whether the node is known to have been created.
        is_created: bool,
    },
}

impl CommitProof<'_> {
    /// Returns whether the transaction committed, if that can still be determined.
    async fn outcome(self, client: &Client) -> Result<Outcome, Error> {
        let (Self::Deletes(path, _) | Self::Version { path, .. }) = self;
        // The lost request may have gone through another server, so this one may not have it.
        client.commit_noop(path.as_path()).await?;
        let done_if = |is_done| {
            if is_done {
                Outcome::Done
            } else {
                Outcome::NotDone
            }
        };
        Ok(match (self, client.exists(path).send().await?) {
            // Another task in this session may have re-created the node.
            (Self::Deletes(_, czxid), found) => {
                done_if(found.is_none_or(|stat| stat.czxid != czxid))
            }
            (Self::Version { version, .. }, Some(stat)) => done_if(stat.version >= version),
            // If another client deleted the node, the outcome cannot be determined.
            (Self::Version { is_created, .. }, None) if is_created => Outcome::Unknown,
            (Self::Version { .. }, None) => Outcome::NotDone,
        })
    }
}

/// The result of a transaction that has not failed.
pub(crate) enum Sent {
    /// It committed with this zxid, which is `None` if the reply was lost.
    Committed(Option<Zxid>),
    /// It was lost with this error. It has not committed, but may still do so late.
    Lost(MultiError),
}

/// Commits a transaction, using `proof` to decide whether to retry after a lost reply.
///
/// `client` must be bound to a single session, and the transaction must fail once it has committed,
/// because a lost attempt can commit late. Returns the transaction's zxid, or `None` if the
/// transaction committed but its reply was lost.
///
/// # Errors
///
/// Returns an error if the transaction fails. The error's [outcome](Error::outcome) is unknown only
/// if `proof` could not be checked, for example because the session ended.
///
/// # Cancellation
///
/// If the future is dropped, the transaction may or may not commit.
pub(crate) async fn commit(
    client: &Client,
    build: impl Fn(&mut Multi<'_>),
    proof: CommitProof<'_>,
) -> Result<Option<Zxid>, MultiError> {
    let mut lost = None;
    let failed = loop {
        match commit_once(client, &build, proof).await {
            Ok(Sent::Committed(zxid)) => return Ok(zxid),
            Ok(Sent::Lost(error)) => lost = Some(error),
            Err(failed) => break failed,
        }
    };
    let Some(lost) = lost.filter(|_| failed.error().outcome() == Outcome::NotDone) else {
        return Err(failed);
    };
    // The retry may have failed because the lost attempt has committed since the last check.
    match proof.outcome(client).await {
        Ok(Outcome::Done) => Ok(None),
        Ok(Outcome::NotDone) => Err(failed),
        Ok(Outcome::Unknown) | Err(_) => Err(lost),
    }
}

/// Like [`commit`], but leaves the retry of a lost transaction to the caller.
pub(crate) async fn commit_once(
    client: &Client,
    build: impl Fn(&mut Multi<'_>),
    proof: CommitProof<'_>,
) -> Result<Sent, MultiError> {
    let mut multi = client.multi();
    build(&mut multi);
    let failed = match multi.commit().await {
        Ok(results) => return Ok(Sent::Committed(Some(results.zxid()))),
        Err(failed) => failed,
    };
    if failed.error().outcome() != Outcome::Unknown {
        return Err(failed);
    }
    match proof.outcome(client).await {
        Ok(Outcome::Done) => Ok(Sent::Committed(None)),
        Ok(Outcome::NotDone) => Ok(Sent::Lost(failed)),
        Ok(Outcome::Unknown) | Err(_) => Err(failed),
    }
}

/// Commits a transaction, retrying only while it is known not to have been applied.
///
/// # Errors
///
/// If the reply is lost, the error's [outcome](Error::outcome) is unknown.
pub(crate) async fn commit_unmarked(
    client: &Client,
    build: impl Fn(&mut Multi<'_>),
) -> Result<(), Error> {
    let mut connection = ConnectionMonitor::new(client);
    loop {
        let is_closed = connection.wait_connected().await == ConnectionState::Closed;
        let mut multi = client.multi();
        build(&mut multi);
        let Err(error) = multi.commit().await.map_err(Error::from) else {
            return Ok(());
        };
        if is_closed || !error.is_temporary() || error.outcome() != Outcome::NotDone {
            return Err(error);
        }
    }
}
