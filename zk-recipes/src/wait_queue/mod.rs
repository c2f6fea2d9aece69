//! Queues of sequential nodes, on which locks, semaphores and elections are built.
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`names`] | Node names used by known recipes | yes |
//! | [`sequence`] | Parsing of sequence numbers in node names | yes |
//! | [`order`] | WaitQueue order, based on a [`Role`](order::Role) for each kind of node | yes |
//! | [`queue`] | Listing the contenders in a queue | |
//! | [`movable`] | Marking contenders that can be moved to the back of a queue | yes |
//! | [`contender`] | Waiting in a queue to acquire a lock, lease or leadership | |
//! | [`acquisition`] | Requeueing or failing after session expiry | |

pub(crate) mod acquisition;
pub(crate) mod contender;
pub(crate) mod movable;
pub(crate) mod names;
pub(crate) mod order;
pub(crate) mod queue;
pub(crate) mod sequence;
