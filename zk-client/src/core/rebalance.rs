//! Moves the session to another server when the host list changes, without failing any requests.
//!
//! The client first waits for a random delay, so that clients of the same server do not all
//! reconnect at once. It then stops sending, waits for the replies to its in-flight requests, and
//! resumes the session on the next host.

use super::event::{Output, ReplyTo, Time};
use super::{Phase, SessionCore};

/// The placeholder index for a host that has been removed from the list.
const REMOVED_HOST: usize = usize::MAX;

impl<S: ReplyTo> SessionCore<S> {
    /// Replaces the host list and, if necessary, schedules a switch to another server.
    ///
    /// Before calling this, the driver must send the core a `Tick` with the same `now` and drain
    /// the core's outputs. Otherwise, a pending output could refer to a host by its index in the
    /// old list.
    pub(super) fn replace_hosts(&mut self, now: Time, hosts: Vec<String>) {
        let names_host =
            |output: &Output<S>| matches!(output, Output::Connect { .. } | Output::Probe { .. });
        debug_assert!(
            !self.outputs.iter().any(names_host),
            "a pending output refers to the old host list"
        );
        let old_indices = self.attempts.replace_hosts(hosts);
        let is_connected = matches!(self.phase, Phase::Connected { .. });
        let mut should_move = false;
        if let Phase::Connecting { host, .. }
        | Phase::Handshaking { host, .. }
        | Phase::Connected { host, .. } = &mut self.phase
        {
            should_move = self.rotation.replace_hosts(&old_indices, Some(*host));
            let new_index = old_indices
                .iter()
                .position(|old_index| *old_index == Some(*host));
            *host = new_index.unwrap_or(REMOVED_HOST);
        } else {
            self.rotation.replace_hosts(&old_indices, None);
        }
        if let Phase::Connected {
            probing: Some(probing),
            ..
        } = &mut self.phase
        {
            // Restart probing, since a probe in flight would report an index into the old list.
            probing.next = Some(now);
        }
        if !should_move || self.closing.is_some() {
            self.cancel_move(now);
        } else if is_connected {
            let drain_at = now.plus(self.rotation.random_jitter_ms());
            self.pending_move.get_or_insert(drain_at);
        } else {
            self.drop_connection(
                now,
                "moving to another server because the host list changed".into(),
            );
        }
    }

    /// Returns the time at which to stop sending requests, if that is still ahead.
    pub(super) fn next_move_deadline(&self) -> Option<Time> {
        self.pending_move.filter(|at| self.last_input_at < *at)
    }

    /// Performs the pending server switch if it is due. The client stops sending, waits for
    /// outstanding replies, and then connects to the next host.
    pub(super) fn advance_move(&mut self, now: Time) {
        let Some(drain_at) = self.pending_move else {
            return;
        };
        if !matches!(self.phase, Phase::Connected { .. }) || self.closing.is_some() {
            // The connection is already lost or closing.
            return self.cancel_move(now);
        }
        if now < drain_at {
            return;
        }
        self.requests.set_paused(true);
        if self.requests.in_flight() == 0 && self.credentials.in_flight() == 0 {
            self.pending_move = None;
            self.requests.set_paused(false);
            // A deliberate disconnect must not increase the backoff.
            self.rotation.on_success();
            self.drop_connection(
                now,
                "moving to another server because the host list changed".into(),
            );
            if matches!(self.phase, Phase::Backoff { .. }) {
                // Reconnect immediately, since the client already waited for a random delay before
                // draining.
                self.connect(now);
            }
        }
    }

    fn cancel_move(&mut self, now: Time) {
        self.pending_move = None;
        self.requests.set_paused(false);
        if matches!(self.phase, Phase::Connected { .. }) {
            self.send_unsent(now);
        }
    }
}
