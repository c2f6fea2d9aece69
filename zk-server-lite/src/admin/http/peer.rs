//! What the handlers know about the connection that a request arrived on.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::tls::Session;

/// The client on a connection.
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    pub(super) tls: Option<Session>,
    pub(super) flags: Arc<Flags>,
}

/// The reasons to evict a connection last.
#[derive(Default)]
pub(super) struct Flags {
    pub(super) is_authorized: AtomicBool,
    /// Whether its login is throttled. Such connections have their own limit.
    pub(super) is_waiting: AtomicBool,
}
