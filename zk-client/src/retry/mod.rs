//! Retry policies and the rules for which operations are safe to retry.
//!
//! This module separates three concerns that Curator combines in one loop:
//!
//! * A [`RetryPolicy`] decides **how long to wait**. It is a pure function of the attempt number
//!   and the elapsed time. Curator's policies are available under similar names, and [`Delays`]
//!   adapts any iterator of [`Duration`](std::time::Duration)s or any `backon` builder.
//! * [`RetryWhen`] and the error's outcome decide **what may be retried**, as described below.
//! * [`Retry`] is **the loop** that applies the policy, sleeps and enforces the deadline.
//!
//! # By default
//!
//! A client retries reads, and writes marked `protected` or `idempotent`, up to ten times with a
//! backoff of at most one second. Two errors are not retried:
//!
//! * No server was reachable within the [connection
//!   timeout](crate::ClientBuilder::connection_timeout).
//! * A write was not sent because an earlier write was lost with the connection. Retrying could
//!   apply the later write without the earlier one.
//!
//! A request that has not been sent yet needs no retry. It waits for the next connection or, if
//! necessary, the next session.
//!
//! Use [`ClientBuilder::retry`](crate::ClientBuilder::retry) or
//! [`Client::with_retry`](crate::Client::with_retry) to set a custom policy, or `without_retries`
//! on either type to disable retries. A custom policy also retries the two errors above, and
//! requests that it retries concurrently may be reordered.
//!
//! # What is retried
//!
//! Only [transient](crate::Error::is_transient) errors, such as connection loss or a moved session,
//! are retried. Codes such as `NO_NODE` and `BAD_VERSION` are definitive and never retried.
//!
//! If a request that failed with a transient error is known *not* to have been applied, any
//! operation can be retried. If its outcome is *unknown*, because it was sent but no reply arrived,
//! the behavior depends on the operation:
//!
//! * Reads, `sync`, `multi_read`, watches and a `multi` of only checks are retried, since they
//!   change nothing.
//! * A protected `create` searches for the node by its prefix and succeeds if it finds it (an
//!   ephemeral node must belong to the current session). Otherwise, it is retried.
//! * An unprotected `create` returns the error. A retry could create a sequential node twice, or
//!   fail with `NODE_EXISTS` because of the first attempt.
//! * `create().idempotent()` (non-sequential only) is retried. On `NODE_EXISTS`, it reads the node
//!   and succeeds if the version is 0 and the data matches.
//! * `set_data` returns the error, with or without a version. A retry could increment the version
//!   twice, overwrite a later write, or fail with `BAD_VERSION` because of the first attempt.
//! * `set_data().idempotent()` is retried. On `BAD_VERSION`, it reads the node and succeeds if the
//!   version is the expected one plus 1 and the data matches.
//! * `delete` returns the error, with or without a version. A retry could delete a node that
//!   another client has created since.
//! * `delete().idempotent()` is retried if the path still holds the same node. As with `quietly`,
//!   `NO_NODE` counts as success.
//! * `delete().guaranteed()` returns the error and hands the delete to the background worker.
//! * `set_acl`, `reconfig` and a `multi` that contains a write return the error.
//!
//! Attempts and elapsed time are counted per call. An operation that takes several requests, such
//! as creating parents or deleting recursively, shares one retry budget among them, so retries do
//! not multiply.

mod policy;
mod run;

pub use policy::{
    BoundedExponentialBackoff, Delays, ExponentialBackoff, RetryForever, RetryNTimes, RetryOneTime,
    RetryPolicy, RetryUntilElapsed,
};
pub use run::{Retry, RetryWhen};
pub(crate) use run::{RetryBudget, RetryDecision, RetryMode};
