//! `ServerList`: the list of servers that applies now.

use std::sync::{Arc, Mutex, PoisonError};

use crate::hosts::Host;

/// The list that applies, for whoever asks. The session's task has its own.
#[derive(Debug)]
pub(crate) struct ServerList(Mutex<Arc<[Host]>>);

impl ServerList {
    pub(crate) fn new(hosts: Arc<[Host]>) -> Self {
        Self(Mutex::new(hosts))
    }

    pub(crate) fn current(&self) -> Arc<[Host]> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Sets the list and tells of it, in one order for all callers.
    pub(crate) fn replace(&self, hosts: Vec<Host>, on_change: impl FnOnce(Arc<[Host]>)) {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The order means nothing.
        let is_same =
            hosts.len() == current.len() && hosts.iter().all(|host| current.contains(host));
        if !is_same {
            *current = hosts.into();
            on_change(Arc::clone(&current));
        }
    }
}
