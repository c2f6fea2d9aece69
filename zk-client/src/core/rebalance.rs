//! Another list of hosts, at run time: which connection is left for another server, and how, so that nobody's request fails by it.
//!
//! The client finds its server's place in the new list. If it leaves that server, it first waits for a random moment, so that the clients of one
//! server do not all come to the next one at once. From then on it sends nothing more, waits until the server has answered what was sent, and connects
//! to the next host. The session stays the same.

use super::event::{Output, ReplyTo, Time};
use super::{Phase, SessionCore};

/// How long a server may take for the last answers. It has been slow, or it is gone.
const DRAIN_TIMEOUT_MS: u64 = 1_000;

/// The number of a host that is not in the list any more.
const REMOVED_HOST: usize = usize::MAX;

/// The connection is to be left.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingMove {
    /// From then on nothing is sent.
    drain_at: Time,
    /// Then it ends, whatever is not answered.
    deadline: Time,
}

impl<S: ReplyTo> SessionCore<S> {
    /// Takes another list of hosts. Whoever calls this has looked at the clock with the same time before, and done what came of it: the numbers in
    /// outputs are those of one list.
    pub(super) fn replace_hosts(&mut self, now: Time, hosts: Vec<String>) {
        let names_host =
            |output: &Output<S>| matches!(output, Output::Connect { .. } | Output::Probe { .. });
        debug_assert!(
            !self.outputs.iter().any(names_host),
            "an output names a host of the old list"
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
            // The answer to a probe that is out would name a host of the old list.
            probing.next = Some(now);
        }
        if !should_move || self.close_deadline.is_some() {
            self.cancel_move(now);
        } else if is_connected {
            let drain_at = now.plus(self.rotation.random_jitter_ms());
            let deadline = drain_at.plus(DRAIN_TIMEOUT_MS);
            self.pending_move
                .get_or_insert(PendingMove { drain_at, deadline });
        } else {
            self.drop_connection(now, "left for a host of the new list".into());
        }
    }

    /// When something is to be done for that.
    pub(super) fn next_move_deadline(&self) -> Option<Time> {
        let PendingMove { drain_at, deadline } = self.pending_move?;
        Some(if self.last_input_at < drain_at {
            drain_at
        } else {
            deadline
        })
    }

    /// Goes on with it.
    pub(super) fn advance_move(&mut self, now: Time) {
        let Some(PendingMove { drain_at, deadline }) = self.pending_move else {
            return;
        };
        if !matches!(self.phase, Phase::Connected { .. }) || self.close_deadline.is_some() {
            // It has ended by itself, or will.
            return self.cancel_move(now);
        }
        if now < drain_at {
            return;
        }
        self.requests.set_paused(true);
        let is_drained = self.requests.in_flight() == 0 && self.credentials.in_flight() == 0;
        if is_drained || now >= deadline {
            self.pending_move = None;
            self.requests.set_paused(false);
            // The connection has done what it was for.
            self.rotation.on_success();
            self.drop_connection(now, "left for a host of the new list".into());
            if matches!(self.phase, Phase::Backoff { .. }) {
                // The random wait was before.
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
