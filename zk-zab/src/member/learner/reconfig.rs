//! How a learner tracks the leader's configurations.

use zk_proto::Zxid;
use zk_proto::quorum::{PacketKind, ServerId};

use super::{Core, EndReason, Learner};
use crate::epoch::Epoch;
use crate::history::Txn;
use crate::member::sync_stage::SyncStage;
use crate::origin::Extension;
use crate::quorum_config::{QuorumConfig, decode_config, peek_version};

impl Learner {
    /// Parses a configuration from the leader, unless it is not later than the committed one.
    fn later_config(
        &self,
        core: &mut Core,
        packet: PacketKind,
        version: Zxid,
        parse: impl FnOnce() -> Option<QuorumConfig>,
    ) -> Result<Option<QuorumConfig>, EndReason> {
        let leader = self.leader;
        if version <= core.known_version() {
            return Ok(None);
        }
        let config = parse().ok_or(EndReason::MalformedConfig { packet, leader })?;
        if core.membership.reconfig_enabled {
            return Ok(Some(config));
        }
        // E16: a static member would vote with outdated quorums.
        if core.accept_if_equivalent(&config) {
            Ok(None)
        } else {
            Err(EndReason::ReconfigDisabled { leader })
        }
    }

    /// Stores the configurations that the leader announces ahead of its history (R6, R11).
    pub(super) fn on_announced_configs(
        &mut self,
        core: &mut Core,
        extension: &[u8],
    ) -> Result<(), EndReason> {
        let [committed, pending] = Extension::decode_configs(extension).map(|text| {
            let text = text.unwrap_or_default();
            self.later_config(core, PacketKind::LEADERINFO, peek_version(text), || {
                decode_config(text)
            })
        });
        if let Some(config) = committed? {
            core.commit_config(config.into());
            self.config_ticket = core.disk.last_issued();
        }
        if let Some(config) = pending? {
            core.set_pending_config(Some(config));
        }
        Ok(())
    }

    /// Stores the configuration in a reconfig as pending, before the transaction is logged (R3).
    pub(super) fn on_reconfig(
        &self,
        core: &mut Core,
        packet: PacketKind,
        txn: &Txn,
    ) -> Result<(), EndReason> {
        // A static ensemble's history may include changes from when it was dynamic.
        let is_static = !core.membership.reconfig_enabled && core.known_version() == Zxid(0);
        if is_static && self.stage == SyncStage::AwaitNewLeader {
            return Ok(());
        }
        if let Some(config) = self.later_config(core, packet, txn.zxid, || txn.config())? {
            core.set_pending_config(Some(config));
        }
        Ok(())
    }

    /// Replaces the pending configuration with the one in NEWLEADER (R9).
    pub(super) fn on_leader_config(
        &mut self,
        core: &mut Core,
        text: &[u8],
    ) -> Result<(), EndReason> {
        let version = peek_version(text);
        let config =
            self.later_config(core, PacketKind::NEWLEADER, version, || decode_config(text))?;
        // An Apache leader also sends a configuration whose proposal is still outstanding.
        let is_proposed = |zxid: Zxid| Epoch::of(zxid) == self.epoch && zxid.counter() > 0;
        let is_outstanding = is_proposed(version) && version > self.last_committed;
        self.has_initial_config = config.is_some() && !is_outstanding;
        core.set_pending_config(config);
        if is_proposed(core.history.last_zxid()) {
            self.commit_initial_config(core)
        } else {
            Ok(())
        }
    }

    /// Activates the configuration in NEWLEADER, once UPTODATE or a proposal shows that the leader
    /// is established (R9).
    pub(super) fn commit_initial_config(&mut self, core: &mut Core) -> Result<(), EndReason> {
        if !std::mem::take(&mut self.has_initial_config) {
            return Ok(());
        }
        // A displaced Apache leader commits nothing, and waits for its learners to leave.
        let is_displaced =
            !self.leader_has_extensions && core.membership.pending_displaces(self.leader);
        core.commit_pending_config();
        if is_displaced {
            Err(core.reconfigured())
        } else {
            Ok(())
        }
    }

    /// Handles COMMITANDACTIVATE or INFORMANDACTIVATE, which name the next leader.
    pub(super) fn commit_and_activate(
        &mut self,
        core: &mut Core,
        zxid: Zxid,
        next_leader: ServerId,
    ) -> Result<(), EndReason> {
        self.commit(core, zxid)?;
        if core.membership.latest().version() == zxid {
            core.commit_pending_config();
        }
        self.check_role(core, next_leader)
    }

    /// Ends the role if the leader or this member's own role has changed (R5).
    pub(super) fn check_role(
        &self,
        core: &mut Core,
        next_leader: ServerId,
    ) -> Result<(), EndReason> {
        let membership = &core.membership;
        if next_leader == self.leader && membership.is_observer(core.my_id) == self.is_observer {
            return Ok(());
        }
        // Only a member that has the complete history may be designated.
        let is_ready = next_leader != core.my_id || self.stage >= SyncStage::AwaitUpToDate;
        if is_ready && membership.committed.can_lead(next_leader) {
            core.next_leader = Some(next_leader);
        }
        Err(core.reconfigured())
    }
}
