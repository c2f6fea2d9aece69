//! When to try again, how long to wait before, and what must never be tried again.
//!
//! Three things that Curator keeps in one loop are apart here:
//!
//! * **How long to wait** is a [`RetryPolicy`]: a pure function of the attempt and of the time since the first one. It
//!   knows no client, no clock and no sleep. Curator's family is here under Curator's names; any iterator of
//!   [`Duration`](std::time::Duration)s and any of `backon`'s builders makes one too ([`Delays`]).
//! * **What may be repeated** is decided by [`RetryWhen`] and by what the error knows of its own outcome (the table below).
//! * **The loop** is [`Retry`]: policy, deadline, sleep.
//!
//! # By default
//!
//! A client repeats what is safe for everybody, up to ten times, after waits of at most a second: reads, and writes that say
//! that they may be repeated (`protected`, `idempotent`). Two errors are final: no server was found for as long as a request
//! [waits for one](crate::ClientBuilder::connection_timeout), and a write that was not sent because an earlier write was lost with
//! the connection. Repeated, the later one might happen without the earlier one.
//!
//! A request that is not sent yet needs no repetition: it waits for the next connection, and for the next session.
//!
//! [`ClientBuilder::retry`](crate::ClientBuilder::retry) and [`Client::with_retry`](crate::Client::with_retry) set a policy instead,
//! `without_retries` on either makes the first error final. A policy of your own also repeats the two errors above; requests
//! that it repeats at the same time come in any order.
//!
//! # What is retried
//!
//! An error is worth another attempt only if [`Error::is_transient`](crate::Error::is_transient) says so (connection
//! lost, session moved, …: conditions that pass). Codes such as `NO_NODE` or `BAD_VERSION` are answers, and are never
//! retried. Of the retryable ones, an error whose outcome is *not done* is retried for every operation. With an *unknown*
//! outcome (the request was written, its reply never came) it depends on the operation:
//!
//! | operation | on an unknown outcome |
//! |---|---|
//! | reads, `sync`, `check`-only multi, `multi_read`, watches | repeated: nothing can change twice |
//! | `create`, protected | the node is looked for by its prefix, in the same session only; found: success; absent: repeated |
//! | `create`, not protected | reported: a sequential node might be made twice, a plain one would answer `NODE_EXISTS` for our own node |
//! | `create().idempotent()`, not sequential | repeated; `NODE_EXISTS` on a repeat is read back: version 0 and equal bytes are success |
//! | `set_data`, with or without version | reported: a repeat would bump the version twice, undo a later writer, or see `BAD_VERSION` from our own write |
//! | `set_data().idempotent()` | repeated; `BAD_VERSION` on a repeat is read back: version + 1 and equal bytes are success |
//! | `delete`, with or without version | reported: a repeat could delete a node that another client made meanwhile |
//! | `delete().idempotent()` | repeated if the path still has the same node; `NO_NODE` is success, as with `quietly` |
//! | `delete().guaranteed()` | reported, and the path goes to the background worker |
//! | `set_acl`, `reconfig`, `multi` with a write | reported |
//!
//! The number of attempts and the elapsed time are those of one call: operations made of several requests (parents,
//! recursive deletes) share one budget, so policies do not multiply.

mod policy;
mod run;

pub use policy::{
    BoundedExponentialBackoff, Delays, ExponentialBackoff, RetryForever, RetryNTimes, RetryOneTime,
    RetryPolicy, RetryUntilElapsed,
};
pub use run::{Retry, RetryWhen};
pub(crate) use run::{RetryBudget, RetryDecision, RetryMode};
