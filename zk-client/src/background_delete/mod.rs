//! Background deletion of nodes. Each client has one worker task for this purpose.
//!
//! A [`Job`](queue::Job) is enqueued when a guard is dropped, a protected create is canceled, or a
//! guaranteed delete is interrupted. Enqueuing never blocks or spawns a task.
//!
//! The worker retries a job across reconnects until the node is gone, the server returns a
//! permanent error, or the client is closed. When the client closes, any unfinished jobs are logged
//! and discarded. The affected nodes stay on the server unless they are ephemeral.
//!
//! # Late writes
//!
//! On Apache ZooKeeper, a write that was lost with its connection can commit after the client has
//! reconnected and found no trace of it. A stalled follower may still hold both the write and one
//! of the client's abandoned handshakes, which makes the leader accept the write. No request rules
//! that out, but the leader drops a follower that stalls for `syncLimit` ticks. Two kinds of job
//! therefore start only after a delay that should be longer:
//!
//! * The second search for the node of a protected ephemeral create, which may block a lock.
//! * A recipe's cleanup, which deletes a late node of another kind, or a node whose existence makes
//!   a late transaction fail.

pub(crate) mod queue;
pub(crate) mod worker;
