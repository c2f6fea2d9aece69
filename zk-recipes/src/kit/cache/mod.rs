//! Reading and watching nodes, across reconnects and sessions.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`wait_until`] | Waiting for a condition on a node or its children | |
//! | [`persistent_watch`] | Persistent watches that survive session expiry | |
//! | [`tree_cache`] | In-memory cache of a subtree | except for its task |
//! | [`children`] | Reading, caching and diffing a node's children | |

pub(crate) mod children;
pub(crate) mod persistent_watch;
pub(crate) mod tree_cache;
pub(crate) mod wait_until;
