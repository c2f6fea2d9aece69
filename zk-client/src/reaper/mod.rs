//! Background deletes, run by one worker task per client.
//!
//! Dropped guards, canceled protected creates and interrupted guaranteed deletes each enqueue a
//! [`Job`](queue::Job), without blocking or spawning. The worker retries a job across reconnects
//! until the node is gone, the server returns a permanent error, or the client is closed. Jobs that
//! are still unfinished at close are logged. Their nodes disappear with the session if they are
//! ephemeral, and remain otherwise.

pub(crate) mod queue;
pub(crate) mod worker;
