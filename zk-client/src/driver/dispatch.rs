//! Handles the core's outputs: replies, watch events, state changes and connection actions.

use std::time::Duration;

use crate::core::{Output, ServerReply};

use super::mailbox::{RawReply, Registration};
use super::{ConnectError, Connection, Driver};

impl Driver {
    /// Handles all of the core's pending outputs in order.
    pub(super) fn dispatch(&mut self) {
        while let Some(output) = self.core.poll_output() {
            if !matches!(output, Output::Reply(..)) {
                // Deliver batched replies first, so that they are visible before any later output.
                self.requests.send_replies(&mut self.replies);
            }
            match output {
                Output::Reply(slot, result) => {
                    let result = match result {
                        Ok(reply) => Ok(self.raw_reply(reply)),
                        Err(error) => Err(self.publisher.monitor.add_io_cause(error)),
                    };
                    self.replies.push((slot, result));
                }
                Output::Event {
                    watcher,
                    event,
                    last,
                } => self.publisher.sinks.notify(watcher, event, last),
                Output::State(state) => {
                    let liveness = &self.publisher.liveness;
                    liveness.set_timeout(self.core.timeout_ms());
                    // Guards outlive their session, and a read-only one grants none.
                    if state.is_writable() {
                        liveness.set_safety_timeout(self.core.safety_timeout_ms());
                    }
                    // For a live session, publish the deadlines before the state, so that code that
                    // sees the new state also sees the new deadlines. For a session that has ended,
                    // publish the state first, so that the session never briefly appears live
                    // again.
                    if state.session_id().is_some() {
                        self.publish_deadlines();
                    }
                    let reason = self.core.loss_reason();
                    self.publisher
                        .publish(state, self.core.session_credentials(), reason);
                    if state.session_id().is_none() {
                        self.publish_deadlines();
                    }
                    if state.is_writable() {
                        self.publisher.liveness.record_connection();
                    }
                }
                Output::Connect { .. } | Output::Probe { .. } if self.shutting_down => {}
                Output::Connect { host, timeout_ms } => {
                    self.received.clear();
                    let timeout = Duration::from_millis(timeout_ms);
                    let name = self.hosts[host].clone();
                    tracing::debug!(host = %name, "connecting to server");
                    self.publisher.monitor.on_connecting(&name);
                    let login = self.sasl.clone().map(|sasl| (sasl, name.name.clone()));
                    let opening = self.connector.open(name, timeout, self.attempts);
                    // Get the ticket first, so that no session is created while the KDC is down.
                    let connecting = Box::pin(async move {
                        let login = match login {
                            Some((sasl, host)) => {
                                Some(sasl.start(&host).await.map_err(ConnectError::Login)?)
                            }
                            None => None,
                        };
                        Ok((opening.await.map_err(ConnectError::Io)?, login))
                    });
                    self.attempts = self.attempts.wrapping_add(1);
                    self.connection = Connection::Connecting(connecting);
                }
                Output::Disconnect { writes_lost } => {
                    if writes_lost {
                        self.publisher.liveness.record_loss();
                    }
                    self.connection = Connection::None;
                    self.probe = None;
                    self.received.clear();
                }
                Output::ConnectionTimedOut => self.publisher.liveness.record_loss(),
                Output::Probe { host } => {
                    let name = self.hosts[host].clone();
                    let timeout = Duration::from_millis(self.core.connect_timeout_ms());
                    let probe = self.connector.clone().probe(name, timeout);
                    self.probe = Some(Box::pin(async move { (host, probe.await) }));
                }
                Output::Terminated { confirmed } => {
                    self.publisher.credentials.send_replace(None);
                    self.publisher.liveness.set_close_confirmed(confirmed);
                    self.close_waiters.clear();
                }
            }
        }
        self.requests.send_replies(&mut self.replies);
    }

    fn raw_reply(&mut self, reply: ServerReply) -> RawReply {
        let registration = reply.watcher.map(|watcher| {
            let (registration, sink) =
                Registration::new(watcher.clone(), self.control_sender.clone());
            // While a close is deferred, dropping the sink ends the watch.
            if self.accepting_requests {
                self.publisher.sinks.add(&watcher, sink);
            }
            Box::new(registration)
        });
        RawReply {
            zxid: reply.zxid,
            xid: reply.xid,
            session: reply.session,
            code: reply.code,
            body: reply.body,
            registration,
        }
    }
}
