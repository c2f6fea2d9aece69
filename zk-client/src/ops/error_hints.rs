//! Troubleshooting hints for server errors.
//!
//! For example, a hint can point out that the chroot does not exist, or list the identities that
//! the client authenticated with. Hints are only computed after an operation has failed.

use zk_proto::ErrorCode;

use crate::client::Client;
use crate::error::Error;
use crate::retry::RetryMode;

/// Awaits a reply. On failure, adds hints to the error and returns early, like the `?` operator.
macro_rules! await_reply {
    ($client:expr, $sent:expr) => {
        'reply: {
            // Drop the request future before awaiting `add_error_hints`. This keeps the enclosing
            // future small, since it never stores both futures at once.
            let error = match $sent.await {
                Ok(reply) => break 'reply reply,
                Err(error) => error,
            };
            return Err($client.add_error_hints(error).await);
        }
    };
    ($client:expr, $sent:expr, $version:expr) => {
        await_reply!($client, async {
            $sent
                .await
                .map_err(|error| error.with_expected_version($version))
        })
    };
}
pub(super) use await_reply;

impl Client {
    /// Adds all applicable hints to `error`. May send a request to check the chroot.
    pub(crate) async fn add_error_hints(&self, error: Error) -> Error {
        if !error.is_no_node() || error.is_missing_chroot() || !self.may_be_missing_chroot(&error) {
            return self.add_identity_hint(error);
        }
        // Boxed so that this rare path does not increase the size of every operation's future.
        match Box::pin(self.missing_chroot()).await {
            Some(chroot) => error.with_missing_chroot(chroot),
            None => error,
        }
    }

    /// Adds the client's identities to an ACL-related error, without sending a request.
    pub(crate) fn add_identity_hint(&self, error: Error) -> Error {
        match error.code() {
            Some(ErrorCode::NO_AUTH | ErrorCode::INVALID_ACL) => {
                error.with_identities(self.error_context().identities())
            }
            _ => error,
        }
    }

    fn may_be_missing_chroot(&self, error: &Error) -> bool {
        // Creating a top-level node fails with `NO_NODE` only if the root itself is missing. In
        // that case, recheck the chroot even if it existed earlier.
        let certain = error.is_create_below_root();
        self.view().chroot_len > 0 && (certain || !self.error_context().chroot_exists())
    }

    /// Checks whether the chroot from the connect string exists, and returns its path if it is
    /// missing.
    ///
    /// The request is not retried, since it only serves an error message.
    async fn missing_chroot(&self) -> Option<String> {
        let base = self.with_view(self.view().base().with_retries(RetryMode::Off));
        match base.exists("/").send().await {
            Ok(None) => Some(base.view().root().to_owned()),
            Ok(Some(_)) => {
                self.error_context().set_chroot_exists();
                None
            }
            Err(_) => None,
        }
    }
}
