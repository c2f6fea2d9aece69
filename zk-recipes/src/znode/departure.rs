//! Tells a client's waiters that the same client is deleting the node that blocks them.
//!
//! A waiter then lists its queue right behind the delete, instead of a round trip later. This is
//! only a hint. The listing decides, as it does after a watch event.

use std::collections::HashMap;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use zk_client::__private::ClientExt as _;
use zk_client::Client;

use crate::sync::Mutex;

/// The registered nodes of one client, by name. Each name contains a UUID.
#[derive(Debug, Default)]
struct Departures(Mutex<HashMap<String, CancellationToken>>);

/// The registration of a node, which ends on drop.
#[derive(Debug)]
pub(crate) struct Departure {
    departures: Arc<Departures>,
    name: String,
}

impl Departure {
    pub(super) fn register(client: &Client, name: &str) -> Self {
        let departures = client.extension::<Departures>();
        let token = CancellationToken::new();
        departures.0.lock().insert(name.to_owned(), token);
        Self {
            departures,
            name: name.to_owned(),
        }
    }

    /// Returns a future that completes if the departure of the node `name` is announced. Returns
    /// `None` if the node belongs to another client, or has already departed.
    pub(crate) fn of(client: &Client, name: &str) -> Option<impl Future<Output = ()> + use<>> {
        let departures = client.extension::<Departures>();
        let token = departures.0.lock().get(name).cloned()?;
        Some(token.cancelled_owned())
    }

    /// Announces that the node's delete has been sent.
    pub(super) fn announce(&self) {
        let token = self.departures.0.lock().remove(&self.name);
        if let Some(token) = token {
            token.cancel();
        }
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        // The background worker sends its delete later, so a listing would overtake it.
        self.departures.0.lock().remove(&self.name);
    }
}
