//! Opens, moves and closes the client ports after a reconfiguration.

use std::io;
use std::net::SocketAddr;

use mio::Interest;

use super::{LISTENER, Poller};
use crate::config::ClientPort;
use crate::net::client::accept::{is_same_address, listen};
use crate::runtime::closed_port::Listener;
use crate::runtime::disconnect_reason::DisconnectReason;
use crate::runtime::poll_waker::PollerIndex;
use crate::runtime::shutdown::{Failure, ShuttingDown};

impl Poller<'_> {
    /// Applies the pending changes. A port that moves keeps its connections.
    pub(super) fn change_ports(&mut self) -> Result<(), ShuttingDown> {
        let mut changes = std::mem::take(&mut *self.shared.port_changes.lock());
        if changes.is_empty() {
            return Ok(());
        }
        let old = *self.shared.client_ports.lock();
        changes.retain(|port, new| match (old[*port], *new) {
            (Some(old), Some(new)) => !is_same_address(old, new),
            (old, new) => old != new,
        });
        // Close the old sockets first, because a new one may have the same port number.
        self.listeners
            .retain(|(_, port)| !changes.contains_key(port));
        for (port, new) in changes {
            let bound = match new {
                Some(address) => self.open_port(port, address, old[port]),
                None => {
                    tracing::info!("closed the {port} after a reconfiguration");
                    self.close_connections_of(port)?;
                    None
                }
            };
            self.shared.client_ports.lock()[port] = bound;
        }
        Ok(())
    }

    /// Listens on `address`, or else on the `old` one again. Returns the address that is bound.
    fn open_port(
        &mut self,
        port: ClientPort,
        address: SocketAddr,
        old: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        if port == ClientPort::Secure && !self.handlers.auth.has_tls() {
            tracing::error!(
                %address,
                "cannot open the {port} without TLS settings; set ssl.keyStore.location and \
                 ssl.trustStore.location, and restart this server"
            );
            return None;
        }
        for address in [address].into_iter().chain(old) {
            match self.add_listener(port, address) {
                Ok(bound) => {
                    tracing::info!(%address, "listening on the {port} after a reconfiguration");
                    return Some(bound);
                }
                Err(error) => tracing::error!(
                    %address,
                    %error,
                    "failed to listen on the {port}, which stays as it was if it can. Correct this \
                     server's line with another reconfiguration before you restart it"
                ),
            }
        }
        if let Some(old) = old {
            let problem = format!("cannot bind {address} or {old}");
            self.shared.shutdown.fail(Failure::Listen(problem));
        }
        None
    }

    fn add_listener(&mut self, port: ClientPort, address: SocketAddr) -> io::Result<SocketAddr> {
        let socket = listen(address, self.shared.config.backlog)?;
        let mut listener = Listener::new(socket, &self.shared.port_handover);
        let registry = self.socket_poll().registry();
        registry.register(&mut listener.0, LISTENER, Interest::READABLE)?;
        let bound = listener.0.local_addr()?;
        self.listeners.push((listener, port));
        Ok(bound)
    }

    /// As in Apache ZooKeeper, no client keeps using plaintext after that port has been removed.
    fn close_connections_of(&mut self, port: ClientPort) -> Result<(), ShuttingDown> {
        let slots = (0..).map(PollerIndex).zip(&self.connections);
        let mut closing = Vec::new();
        for (index, slot) in slots {
            if let Some(connection) = slot
                && connection.port == Some(port)
            {
                let session = self.shared.lock()?.engine.session_of(connection.handle.id);
                let peer = connection.handle.peer();
                self.shared
                    .log_disconnect(peer, session, DisconnectReason::PortClosed);
                closing.push(index);
            }
        }
        closing.into_iter().try_for_each(|index| self.remove(index))
    }
}
