//! Retry policies and the rules for which operations are safe to retry.
//!
//! This module separates three concerns that Curator combines in one loop:
//!
//! * A [`RetryPolicy`] decides **how long to wait**. It is a pure function of the attempt number
//!   and the elapsed time. Curator's policies are available under similar names, and [`Delays`]
//!   adapts any iterator of [`Duration`](std::time::Duration)s.
//! * The operation and the error's outcome decide **what may be retried**, as described below.
//! * [`Retry`] is **the loop** that applies the policy, sleeps and enforces the deadline.
//!
//! # Default behavior
//!
//! By default, a client retries reads, as well as writes marked `protected` or `idempotent`. It
//! retries up to ten times, with a backoff of at most one second. It does not retry in these two
//! cases:
//!
//! * No server was reachable within the [connection
//!   timeout](crate::ClientBuilder::connection_timeout).
//! * A write was not sent because an earlier write was lost when the connection dropped. Retrying
//!   could apply the later write without the earlier one.
//!
//! A request that has not been sent yet does not need to be retried. It waits for the next
//! connection or, if necessary, the next session.
//!
//! Use [`ClientBuilder::retry`](crate::ClientBuilder::retry) or
//! [`Client::with_retry`](crate::Client::with_retry) to set a custom policy, or `without_retries`
//! on either type to disable retries. A custom policy also retries in the two cases above. With a
//! custom policy, concurrent requests may be reordered when they are retried.
//!
//! # What is retried
//!
//! Only [temporary](crate::Error::is_transient) failures, such as connection loss or a moved
//! session, are retried. Errors such as `NO_NODE` and `BAD_VERSION` are never retried.
//!
//! No policy keeps retrying a request that exceeds the server's `jute.maxbuffer`. It fails with
//! [`RequestClosesConnection`](crate::ErrorKind::RequestClosesConnection).
//!
//! Any operation can be retried after a temporary failure if the request was definitely *not*
//! applied. If the request was sent but no reply arrived, its outcome is *unknown*. In that case,
//! the behavior depends on the operation:
//!
//! * Reads, `sync`, `multi_read` and watches are retried, since they change nothing. So is a
//!   `multi` that contains only checks.
//! * A protected `create` searches for the node by its prefix. It succeeds if the node is found,
//!   and is retried otherwise. An ephemeral node counts only if it belongs to the current session.
//! * An unprotected `create` returns the error. A retry could create a sequential node twice, or
//!   fail with `NODE_EXISTS` because of the first attempt.
//! * `create().idempotent()` (non-sequential only) is retried. On `NODE_EXISTS`, it reads the node
//!   and succeeds if the version is 0 and the data matches.
//! * `set_data` returns the error, whether or not a version was given. A retry could increment the
//!   version twice, overwrite a later write, or fail with `BAD_VERSION` because of the first
//!   attempt.
//! * `set_data().idempotent()` is retried. On `BAD_VERSION`, it reads the node and succeeds if the
//!   data matches and the version is one higher than the expected version.
//! * `delete` returns the error, whether or not a version was given. A retry could delete a node
//!   that another client has created in the meantime.
//! * `delete().idempotent()` is retried if the path still refers to the same node. As with
//!   `quietly`, `NO_NODE` counts as success.
//! * `delete().guaranteed()` returns the error and hands the delete to the background worker.
//! * `set_acl`, `reconfig` and any `multi` that contains a write are not retried. They return the
//!   error.
//!
//! Attempts and elapsed time are counted per call. Some operations send several requests, for
//! example to create parents or to delete a subtree. These requests share one retry budget, so the
//! policy's limits apply to the operation as a whole.

mod policy;
mod run;
pub(crate) mod tracker;

pub use policy::{
    BoundedExponentialBackoff, Delays, ExponentialBackoff, RetryForever, RetryNTimes, RetryOneTime,
    RetryPolicy, RetryUntilElapsed,
};
pub use run::Retry;
pub(crate) use run::{RetryBudget, RetryMode, RetryWhen};
