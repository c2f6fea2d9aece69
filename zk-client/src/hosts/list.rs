//! The current server list, shared between client handles.

use std::sync::Arc;

use crate::hosts::Host;
use crate::sync::Mutex;

/// The server list, shared by all client handles. The session task keeps its own copy.
#[derive(Debug)]
pub(crate) struct ServerList(Mutex<Arc<[Host]>>);

impl ServerList {
    pub(crate) fn new(hosts: Arc<[Host]>) -> Self {
        Self(Mutex::new(hosts))
    }

    pub(crate) fn current(&self) -> Arc<[Host]> {
        Arc::clone(&self.0.lock())
    }

    /// Replaces the list and calls `on_change` if it changed.
    ///
    /// The callback runs under the lock, so concurrent updates are reported in the order they were
    /// applied.
    pub(crate) fn replace(&self, hosts: Vec<Host>, on_change: impl FnOnce(Arc<[Host]>)) {
        let mut current = self.0.lock();
        // Compare as sets; the order is irrelevant.
        let is_same =
            hosts.len() == current.len() && hosts.iter().all(|host| current.contains(host));
        if !is_same {
            *current = hosts.into();
            on_change(Arc::clone(&current));
        }
    }
}
