//! Background deletes, run by one worker task per client.
//!
//! A [`Job`](queue::Job) is enqueued when a guard is dropped, a protected create is canceled, or a
//! guaranteed delete is interrupted. Enqueuing never blocks or spawns a task.
//!
//! The worker retries a job across reconnects until the node is gone, the server returns a
//! permanent error, or the client is closed. Jobs that are unfinished when the client closes are
//! logged. Their nodes remain, unless they are ephemeral and disappear with the session.

pub(crate) mod queue;
pub(crate) mod worker;
