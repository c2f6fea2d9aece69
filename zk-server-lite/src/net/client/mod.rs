//! Client connection I/O.
//!
//! A single thread, the poller, accepts connections, reads from them and passes complete requests
//! to the engine.

pub(crate) mod accept;
pub(crate) mod auth;
pub(crate) mod connection;
mod deadlines;
pub(crate) mod poller;
mod principals;

pub(crate) use connection::WordHandler;
