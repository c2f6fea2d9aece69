//! Deleting a node whose name may be used again.
//!
//! A delete can check only a version, which a re-created node may share with the old one. After a
//! disconnection, the node's czxid is therefore checked before the delete is sent again.

use zk_client::{Error, Outcome};
use zk_proto::{ZPath, Zxid};

use super::CommitMarkers;
use crate::session::ConnectionMonitor;

/// A version that no node has. A delete with it is refused, which aborts any lost attempt.
const NO_VERSION: i32 = -2;

/// The result of [`CommitMarkers::delete`].
pub(crate) enum Deleted {
    /// This call has deleted the node.
    Now,
    /// Another client has deleted, replaced or changed it.
    Gone,
    /// The reply was lost, and no marker shows what happened.
    InDoubt,
}

impl CommitMarkers {
    /// Deletes the node at `path` at most once, if it still has `version` and `czxid`. Pass `None`
    /// if the czxid cannot be read. `on_send` is called just before each attempt is sent.
    ///
    /// After an error, the node has not been deleted.
    pub(crate) async fn delete(
        &self,
        path: ZPath<'_>,
        version: i32,
        czxid: Option<Zxid>,
        on_send: impl Fn() + Sync,
    ) -> Result<Deleted, Error> {
        let mut connection = ConnectionMonitor::new(&self.client);
        let mut session = self.client.session_id();
        loop {
            let is_checked = || czxid.is_none() || connection.has_stayed_connected(session);
            let deleted = self.commit(|multi| {
                on_send();
                let version = if is_checked() { version } else { NO_VERSION };
                multi.delete(path).version(version);
            });
            match deleted.await {
                Ok(()) => return Ok(Deleted::Now),
                Err(error) if error.is_bad_version() && is_checked() => return Ok(Deleted::Gone),
                Err(error) if error.is_bad_version() => {}
                Err(error) if error.outcome() == Outcome::Unknown => return Ok(Deleted::InDoubt),
                Err(error) if error.is_no_node() && error.path() == Some(path.as_str()) => {
                    return Ok(Deleted::Gone);
                }
                Err(error) => return Err(error),
            }
            connection.mark_seen();
            session = self.client.session_id();
            let found = self.client.exists(path).send().await?;
            if found.map(|found| found.czxid) != czxid {
                return Ok(Deleted::Gone);
            }
        }
    }
}
