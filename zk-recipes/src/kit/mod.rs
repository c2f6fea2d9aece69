//! Building blocks shared by all recipes.
//!
//! Each recipe takes a client and a path, and defines its own node names, ordering rules and
//! options. This module contains the logic that several recipes need. The submodules marked as pure
//! perform no I/O.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`names`] | Node names used by known recipes | yes |
//! | [`sequence`] | Parsing of sequence numbers in node names | yes |
//! | [`order`] | Queue order, based on a [`Role`](order::Role) for each kind of node | yes |
//! | [`hold_state`] | State machine of a held lock, lease or leadership | yes |
//! | [`stop`] | Deciding when to cancel work because its lock may be lost | yes |
//! | [`connection`] | Connection state: connected, suspended or without a session | |
//! | [`client_views`] | Retry policies | |
//! | [`backoff`] | Delays after a rejected request | yes |
//! | [`wait_timeout`] | Timeouts for waiting on other clients | |
//! | [`node`] | Exactly-once creation and cleanup of our own nodes | |
//! | [`commit_marker`] | Resolving a transaction's outcome after a lost reply | |
//! | [`background_result`] | Reporting errors after the caller was canceled | |
//! | [`queue`] | Listing the contenders in a queue | |
//! | [`movable`] | Marking contenders that can be moved to the back of a queue | yes |
//! | [`contender`] | Waiting in a queue to acquire a lock, lease or leadership | |
//! | [`acquisition`] | Requeueing or failing after session expiry | |
//! | [`hold`] | Monitoring the holder's node | |
//! | [`managed_node`] | Keeping a node alive across sessions | decision logic |
//! | [`wait_until`] | Waiting for a condition on a node or its children | |
//! | [`persistent_watch`] | Persistent watches that survive session expiry | |
//! | [`tree_cache`] | In-memory cache of a subtree | except for its task |
//! | [`children`] | Reading, caching and diffing a node's children | |
//! | [`hold_set`] | Canceling work and waking waiters when a lock's state changes | |
//!
//! These modules report a failed request, an ended session or a deleted node as an
//! [`AttemptError`](attempt_error::AttemptError), which recipes convert into an
//! [`Error`](crate::Error). Recipes return an acquired lock, lease or leadership as a
//! [`Guard`](crate::Guard).
//!
//! Recipes never parse sequence numbers, sleep between retries or track the session themselves.

pub(crate) mod acquisition;
pub(crate) mod attempt_error;
pub(crate) mod background_result;
pub(crate) mod backoff;
pub(crate) mod children;
pub(crate) mod client_views;
pub(crate) mod commit_marker;
pub(crate) mod connection;
pub(crate) mod contender;
pub(crate) mod hold;
pub(crate) mod hold_set;
pub(crate) mod hold_state;
pub(crate) mod managed_node;
pub(crate) mod movable;
pub(crate) mod names;
pub(crate) mod node;
pub(crate) mod order;
pub(crate) mod persistent_watch;
pub(crate) mod queue;
pub(crate) mod sequence;
pub(crate) mod stop;
pub(crate) mod stream;
pub(crate) mod tree_cache;
pub(crate) mod wait_timeout;
pub(crate) mod wait_until;
