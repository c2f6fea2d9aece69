//! Building blocks shared by all recipes.
//!
//! Each recipe takes a client and a path, and defines its own node names, ordering rules and
//! options. This module contains the logic that several recipes need. The submodules marked as pure
//! perform no I/O.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`session`] | Connection state, retries and timeouts |
//! | [`contention`] | Waiting in a queue to acquire a lock, lease or leadership |
//! | [`hold`] | Monitoring the holder's node, and canceling work that depends on it |
//! | [`cache`] | Reading and watching nodes |
//! | [`node`] | Exactly-once creation and cleanup of our own nodes |
//! | [`managed_node`] | Keeping a node alive across sessions |
//! | [`commit_marker`] | Resolving a transaction's outcome after a lost reply |
//! | [`stream`] | The public change streams |
//!
//! These modules report a failed request, an ended session or a deleted node as an
//! [`AttemptError`](session::attempt_error::AttemptError), which recipes convert into an
//! [`Error`](crate::Error). Recipes return an acquired lock, lease or leadership as a
//! [`Guard`](crate::Guard).
//!
//! Recipes never parse sequence numbers, sleep between retries or track the session themselves.

pub(crate) mod cache;
pub(crate) mod commit_marker;
pub(crate) mod contention;
pub(crate) mod hold;
pub(crate) mod managed_node;
pub(crate) mod node;
pub(crate) mod session;
pub(crate) mod stream;
