//! A member's handling of events on the election port.

use std::time::Duration;

use zk_proto::quorum::{Notification, PeerState, ServerId};

use super::output::{Output, Role};
use super::{Member, Phase};
use crate::origin::Extension;
use crate::quorum_config::{decode_config, peek_version};

impl Member {
    /// Handles a change in the state of the election port connection to `peer`. `is_up` is `true`
    /// if the peer is now connected.
    pub fn on_peer_connectivity(&mut self, now: Duration, peer: ServerId, is_up: bool) {
        self.election.on_peer_connectivity(now, peer, is_up);
        self.advance(now);
    }

    /// Handles a notification received on the election port.
    pub fn on_notification(&mut self, now: Duration, from: ServerId, notification: &Notification) {
        if self.adopt_config(notification) {
            return self.advance(now);
        }
        self.election.on_notification(now, from, notification);
        if matches!(self.phase, Phase::Draining) {
            self.report_history(now, notification);
        }
        let core = &self.core;
        let election = &self.election;
        let result = match &mut self.phase {
            Phase::Leading(leader) => {
                leader.on_notification(core, now, from, notification);
                // Round 0 marks a probe, whose sender has not started a new election.
                let is_looking = notification.state == PeerState::Looking && notification.round > 0;
                let waiting = if is_looking && election.has_voted_for_leader(from) {
                    leader.on_supporter_looking(core, now)
                } else {
                    Ok(())
                };
                waiting.and_then(|()| leader.check_support(core, election))
            }
            Phase::Learning(learner) => {
                learner.on_notification(core, now, from, notification, election)
            }
            _ => Ok(()),
        };
        self.advance_or_end_role(now, result);
    }

    /// Adopts a later committed configuration from a notification and restarts the election (R8).
    ///
    /// A member that has a leader, or is an established one, learns of changes on the quorum port.
    fn adopt_config(&mut self, notification: &Notification) -> bool {
        let text = notification.config.as_deref().unwrap_or_default();
        let core = &mut self.core;
        let has_leader = match &self.phase {
            Phase::Leading(leader) => leader.role() != Role::Looking,
            Phase::Learning(_) => true,
            Phase::Draining | Phase::Looking => false,
        };
        let origin = Extension::decode(&notification.extension)
            .unwrap_or_default()
            .origin;
        if peek_version(text) <= core.known_version() || core.origin().conflicts_with(origin) {
            return false;
        }
        let Some(config) =
            decode_config(text).filter(|config| config.version() > core.known_version())
        else {
            return false;
        };
        if !core.membership.reconfig_enabled {
            core.accept_if_equivalent(&config);
            return false;
        }
        if has_leader {
            return false;
        }
        core.commit_config(config.into());
        core.next_leader = None;
        self.election.on_readable_config();
        if matches!(self.phase, Phase::Leading(_)) {
            core.outputs
                .push_back(Output::RoleEnded(core.reconfigured()));
        }
        self.end_role();
        true
    }

    /// Lets empty peers know that a history exists while this member waits for its disk. With the
    /// operator's consent, they would otherwise start a new ensemble at once (L5).
    fn report_history(&mut self, now: Duration, received: &Notification) {
        let extension = Extension::decode(&received.extension).unwrap_or_default();
        if extension.may_have_lost_log && self.core.take_probe_turn(now) {
            let voters = self.core.membership.committed.voters();
            let others = voters.filter(|id| *id != self.core.my_id);
            let outputs = others.map(|to| Output::SendNotification(to, self.election.abstention()));
            self.core.outputs.extend(outputs);
        }
    }
}
