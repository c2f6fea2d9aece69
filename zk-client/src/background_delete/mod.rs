//! Background deletion of nodes. Each client has one worker task for this purpose.
//!
//! A [`Job`](queue::Job) is enqueued when a guard is dropped, a protected create is canceled, or a
//! guaranteed delete is interrupted. Enqueuing never blocks or spawns a task.
//!
//! The worker retries a job across reconnects until the node is gone, the server returns a
//! permanent error, or the client is closed. When the client closes, any unfinished jobs are logged
//! and discarded. The affected nodes stay on the server unless they are ephemeral.

pub(crate) mod queue;
pub(crate) mod worker;
