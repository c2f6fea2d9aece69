//! Reading and watching nodes, across reconnects and sessions.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`wait_until`] | Waiting for a condition on a node or its children | |
//! | [`persistent_watch`] | Persistent watches that survive session expiry | |
//! | [`tree_cache`] | In-memory cache of a subtree | except for its task |
//! | [`children`] | Reading a node's children once | |
//! | [`parsed_children`] | Parsing cached children, and reporting their changes | |
//! | [`roster`] | Sorted snapshots of parsed children | yes |

pub(crate) mod children;
pub(crate) mod parsed_children;
pub(crate) mod persistent_watch;
pub(crate) mod roster;
pub(crate) mod tree_cache;
pub(crate) mod wait_until;
