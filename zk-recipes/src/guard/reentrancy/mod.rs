//! Reentrancy: the guards that share a node, and the callers that may join them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`grant`] | Sharing a granted node between guards |
//! | [`scope`] | Finding the guards that the caller is nested in |
//! | [`level`] | Excluding concurrent nested acquisitions |
//! | [`self_wait`] | Warning of a task that seems to wait for itself |

pub(crate) mod grant;
pub(crate) mod level;
pub(crate) mod scope;
pub(crate) mod self_wait;

pub(crate) use grant::Share;
