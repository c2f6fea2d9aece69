//! What the server's code alone does not say of a refusal: whether it is the chroot that is missing, and as whom the client
//! asked. Looked up only once an operation has failed.

use zk_proto::ErrorCode;

use crate::client::Client;
use crate::error::Error;
use crate::retry::RetryMode;

/// The reply; or the end of the operation, with all that is known of its failure.
macro_rules! await_reply {
    ($client:expr, $sent:expr) => {
        'reply: {
            // The request is gone before the rest begins, which then needs no room of its own in the future.
            let error = match $sent.await {
                Ok(reply) => break 'reply reply,
                Err(error) => error,
            };
            return Err($client.add_error_hints(error).await);
        }
    };
    ($client:expr, $sent:expr, $version:expr) => {
        await_reply!($client, async {
            $sent.await.map_err(|error| error.with_expected_version($version))
        })
    };
}
pub(super) use await_reply;

impl Client {
    /// The error as the caller gets it.
    pub(crate) async fn add_error_hints(&self, error: Error) -> Error {
        if !error.is_no_node() || !self.may_be_missing_chroot(&error) {
            return self.add_identity_hint(error);
        }
        // On the heap: few operations come here, and all would carry room for it.
        match Box::pin(self.missing_chroot()).await {
            Some(chroot) => error.with_missing_chroot(chroot),
            None => error,
        }
    }

    /// With what is known without a request.
    pub(crate) fn add_identity_hint(&self, error: Error) -> Error {
        match error.code() {
            Some(ErrorCode::NO_AUTH | ErrorCode::INVALID_ACL) => {
                error.with_identities(self.error_context().identities())
            }
            _ => error,
        }
    }

    fn may_be_missing_chroot(&self, error: &Error) -> bool {
        // Such a create fails only without the root, whatever was there before.
        let certain = error.is_create_below_root();
        self.view().chroot_len > 0 && (certain || !self.error_context().chroot_exists())
    }

    /// The chroot of the connect string, if it does not exist. One request, without repetitions: it only makes a text better.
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
