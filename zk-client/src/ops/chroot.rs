//! The check that the chroot exists.
//!
//! Under a missing chroot, every read finds nothing, which most recipes take for an empty state.

use zk_proto::{ErrorCode, OpCode};

use super::commit_noop;
use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Returns whether the connect string has a chroot that no request has found yet.
    pub(crate) fn has_unseen_chroot(&self) -> bool {
        self.view().chroot_len > 0 && !self.error_context().chroot_exists()
    }
}

/// Fails with `NO_NODE` if the chroot does not exist. That error is reported for `op` and `path`.
///
/// Requests are retried as `client` retries reads.
pub(crate) async fn check_chroot(
    client: &Client,
    op: OpCode,
    path: Option<&str>,
) -> Result<(), Error> {
    if client.view().chroot_len == 0 {
        return Ok(());
    }
    let base = client.base_view();
    if root_exists(&base).await? {
        return Ok(());
    }
    // A lagging server may not have a chroot that was just created.
    commit_noop(&base, "/").await?;
    if root_exists(&base).await? {
        return Ok(());
    }
    let error = Error::server(op, path.map(str::to_owned), ErrorCode::NO_NODE);
    Err(error.with_missing_chroot(base.view().root().to_owned()))
}

async fn root_exists(base: &Client) -> Result<bool, Error> {
    match base.exists("/").send().await {
        Ok(None) => return Ok(false),
        Ok(Some(_)) => {}
        // Newer servers check the ACL, which only an existing node has.
        Err(error) if error.is_no_auth() => {}
        Err(error) => return Err(error),
    }
    base.error_context().set_chroot_exists();
    Ok(true)
}
