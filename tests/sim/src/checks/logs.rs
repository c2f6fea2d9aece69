//! Validation of the members' disk writes against ZAB's safety properties (I1 to I6, and I18).
//!
//! All members share a single, append-only history. Each committed transaction was proposed by the
//! leader of its epoch and is durable on a majority. Epochs never decrease, and acknowledged writes
//! survive a restart.
//!
//! The checker sees only the writes that members issue, not the protocol that leads to them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::ServerId;
use zk_zab::{Epoch, QuorumConfig, Role, Ticket, Write};

use crate::index_of;

/// A summary of a member's persistent state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskState {
    /// The member's `acceptedEpoch`.
    pub accepted_epoch: Epoch,
    /// The member's `currentEpoch`.
    pub current_epoch: Epoch,
    /// The zxid of the last logged transaction.
    pub last_zxid: Zxid,
    /// The version of the committed configuration.
    pub committed_config: Zxid,
    /// The version of the pending configuration, or else of the committed one.
    pub latest_config: Zxid,
}

impl DiskState {
    fn after(mut self, write: &Write) -> Self {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = *epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = *epoch,
            Write::Append(txn) => self.last_zxid = txn.zxid,
            Write::Truncate(last) => self.last_zxid = *last,
            Write::InstallSnapshot(last, _) => {
                self.last_zxid = *last;
                self.current_epoch = self.current_epoch.max(Epoch::of(*last));
            }
            Write::PendingConfig(config) => {
                self.latest_config = config
                    .as_ref()
                    .map_or(self.committed_config, |it| it.version());
            }
            Write::CommittedConfig(config) => {
                self.committed_config = config.version();
                self.latest_config = self.latest_config.max(config.version());
            }
            Write::MayHaveLostLog(_) | Write::EnsembleId(_) => {}
        }
        self
    }
}

#[derive(Debug, Default)]
struct Member {
    /// The state that the disk has acknowledged as durable.
    durable: DiskState,
    /// The writes that the disk has not yet acknowledged, each with the resulting state.
    pending: VecDeque<(Ticket, DiskState)>,
    /// The highest zxid that was durable on this member before its disk was wiped.
    ///
    /// The lost log still counts toward a majority, because a commit may have relied on it. This is
    /// safe because the member does not vote until it has caught up.
    wiped_zxid: Zxid,
    /// Whether files were removed or replaced, so that the next start may recover any state.
    is_tampered_with: bool,
    /// Whether the disk belongs to another installation.
    is_foreign: bool,
    role: Option<Role>,
}

impl Member {
    fn pending_state(&self) -> DiskState {
        self.pending
            .back()
            .map_or(self.durable, |(_, state)| *state)
    }
}

fn majority(voters: usize) -> QuorumConfig {
    QuorumConfig::majority((1..).map(ServerId).take(voters))
}

/// A logged transaction and the zxid of its predecessor.
#[derive(Debug)]
struct Entry {
    prev_zxid: Zxid,
    bytes: Bytes,
}

/// The checker for all members' logs and epochs.
#[derive(Debug)]
pub struct LogChecker {
    members: Vec<Member>,
    /// The configurations that an operator has put in use. Voters have the lowest indices.
    static_configs: Vec<QuorumConfig>,
    /// The configurations that have been committed, by version.
    configs: BTreeMap<Zxid, Arc<QuorumConfig>>,
    entries: BTreeMap<Zxid, Entry>,
    /// The leader of each epoch, and the last zxid before that epoch.
    leaders: BTreeMap<Epoch, (usize, Zxid)>,
    /// The zxids that have become visible to clients, in order.
    committed: Vec<Zxid>,
}

impl LogChecker {
    /// Creates a checker for an ensemble of `members` members with empty disks. The first `voters`
    /// members are voters, and the rest are observers.
    #[must_use]
    pub fn new(members: usize, voters: usize) -> Self {
        Self {
            members: (0..members).map(|_| Member::default()).collect(),
            static_configs: vec![majority(voters)],
            configs: BTreeMap::new(),
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            committed: Vec::new(),
        }
    }

    /// Adds a member with an empty disk.
    pub fn add_member(&mut self) {
        self.members.push(Member::default());
    }

    /// Sets the number of voters in each configuration. A majority of any of them can commit.
    pub fn set_voter_counts(&mut self, counts: &[usize]) {
        self.static_configs = counts.iter().copied().map(majority).collect();
    }

    /// Returns the latest configuration that any member has committed.
    #[must_use]
    pub fn latest_config(&self) -> &QuorumConfig {
        self.configs
            .values()
            .last()
            .map_or(&self.static_configs[0], |config| config)
    }

    /// Returns the number of committed configurations.
    #[must_use]
    pub fn config_count(&self) -> usize {
        self.configs.len()
    }

    fn is_quorum(&self, config: &QuorumConfig, predicate: impl Fn(&Member) -> bool) -> bool {
        config.is_quorum(|id| predicate(&self.members[index_of(id)]))
    }

    /// Checks that the committed configurations form a single chain, in which each one was durable
    /// on a quorum of itself and of its predecessor.
    fn on_config_committed(
        &mut self,
        index: usize,
        config: &Arc<QuorumConfig>,
    ) -> Result<(), String> {
        let (version, previous) = (config.version(), self.latest_config());
        let is_durable = |member: &Member| member.durable.latest_config >= version;
        let problem = match self.configs.get(&version) {
            Some(known) if known == config => return Ok(()),
            Some(_) => "another member committed with different content",
            None if version < previous.version() => {
                "is not in the chain of committed configurations"
            }
            None if !self.is_quorum(previous, is_durable) => "is not durable on an old quorum",
            None if !self.is_quorum(config, is_durable) => "is not durable on a new quorum",
            None => {
                self.configs.insert(version, Arc::clone(config));
                return Ok(());
            }
        };
        Err(format!(
            "I18: member {index} committed configuration {version}, which {problem}"
        ))
    }

    /// Returns the last zxid that a member's disk has acknowledged.
    #[must_use]
    pub fn durable_zxid(&self, index: usize) -> Zxid {
        self.members[index].durable.last_zxid
    }

    /// Records that a member lost its disk.
    pub fn on_wipe(&mut self, index: usize) {
        let member = &mut self.members[index];
        member.wiped_zxid = member.durable.last_zxid.max(member.wiped_zxid);
        member.durable = DiskState::default();
        member.pending.clear();
        member.is_foreign = false;
    }

    /// Records that some files survived the member's last wipe.
    pub fn on_partial_loss(&mut self, index: usize) {
        self.members[index].is_tampered_with = true;
    }

    /// Records that a file of a stopped member was damaged. What it had logged still counts toward
    /// a majority, as after a wipe.
    pub fn on_damage(&mut self, index: usize) {
        self.on_wipe(index);
        self.on_partial_loss(index);
    }

    /// Records that a wiped member got another installation's disk. Until its next wipe, it must
    /// neither write nor serve.
    pub fn on_foreign_volume(&mut self, index: usize) {
        let member = &mut self.members[index];
        (member.is_tampered_with, member.is_foreign) = (true, true);
    }

    /// Checks the `currentEpoch` that a member had on disk before it recovered the log up to `last`.
    ///
    /// # Errors
    ///
    /// Fails if a crash left it behind the log (W2). Recovery would repair that as damage.
    pub fn check_stored_epoch(&self, index: usize, epoch: u32, last: Zxid) -> Result<(), String> {
        match epoch < last.epoch() && !self.members[index].is_tampered_with {
            true => Err(format!(
                "I4: member {index} logged {last} with currentEpoch {epoch}"
            )),
            false => Ok(()),
        }
    }

    /// Checks a member whose recovery has just concluded that it may have lost its log.
    ///
    /// # Errors
    ///
    /// Fails if its disk went through nothing worse than a crash.
    pub fn check_loss_is_real(&self, index: usize) -> Result<(), String> {
        match self.members[index].is_tampered_with {
            true => Ok(()),
            false => Err(format!("I25: member {index} took a crash for damage")),
        }
    }

    /// Checks the state that a member recovered at startup.
    ///
    /// The state must include every acknowledged write. It may also include a prefix of the
    /// unacknowledged writes.
    ///
    /// # Errors
    ///
    /// Fails if the member recovered any other state.
    pub fn on_start(&mut self, index: usize, recovered: DiskState) -> Result<(), String> {
        // If a log was truncated to the start of an epoch, use the zxid of the last transaction
        // before that epoch for the comparison.
        let normalize = |state: DiskState| {
            let last = self.last_txn_zxid(state.last_zxid);
            DiskState {
                last_zxid: last,
                ..state
            }
        };
        let member = &self.members[index];
        let mut possible = member.pending.iter().map(|(_, state)| normalize(*state));
        // A truncation removes one log file at a time, so a crash can leave any length in between.
        let states = || member.pending.iter().map(|(_, state)| *state);
        let mut steps = [member.durable].into_iter().chain(states()).zip(states());
        let is_partly_truncated = steps.any(|(before, after)| {
            let last_zxid = recovered.last_zxid;
            (after.last_zxid..before.last_zxid).contains(&last_zxid)
                && recovered
                    == DiskState {
                        last_zxid,
                        ..before
                    }
                && self.log_contains(before.last_zxid, last_zxid)
        });
        if !member.is_tampered_with
            && !is_partly_truncated
            && normalize(recovered) != normalize(member.durable)
            && !possible.any(|state| state == normalize(recovered))
        {
            return Err(format!(
                "I6: member {index} recovered {recovered:?}, but its last durable state was {:?}",
                member.durable
            ));
        }
        let member = &mut self.members[index];
        member.durable = recovered;
        member.pending.clear();
        member.is_tampered_with = false;
        member.role = None;
        Ok(())
    }

    /// Records a member's role change.
    ///
    /// # Errors
    ///
    /// Fails if the member leads an epoch that another member has led.
    pub fn on_role(&mut self, index: usize, role: Role) -> Result<(), String> {
        if self.members[index].is_foreign && role != Role::Looking {
            return Err(format!("I2: member {index} serves a foreign history"));
        }
        self.members[index].role = Some(role);
        if let Role::Leading(epoch) = role {
            let prev_zxid = self.last_txn_zxid(self.members[index].pending_state().last_zxid);
            let (leader, _) = *self.leaders.entry(epoch).or_insert((index, prev_zxid));
            if leader != index {
                return Err(format!(
                    "I4: members {leader} and {index} both led epoch {epoch}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a write issued by a member.
    ///
    /// Returns `true` if the write is a new proposal, that is, a transaction that no member has
    /// logged before.
    ///
    /// # Errors
    ///
    /// Fails if:
    ///
    /// * An epoch decreases, or `currentEpoch` exceeds `acceptedEpoch`.
    /// * The transaction skips a zxid or was not proposed by a leader.
    /// * Another member logged the same zxid with different content or at a different position.
    pub fn on_write(
        &mut self,
        index: usize,
        ticket: Ticket,
        write: &Write,
    ) -> Result<bool, String> {
        let member = &mut self.members[index];
        if member.is_foreign {
            return Err(format!(
                "I2: member {index} issued {write:?} on a foreign volume"
            ));
        }
        let before = member.pending_state();
        let after = before.after(write);
        member.pending.push_back((ticket, after));
        if after.accepted_epoch < before.accepted_epoch
            || after.current_epoch < before.current_epoch
        {
            return Err(format!(
                "I4: an epoch of member {index} decreased from {before:?} to {after:?}"
            ));
        }
        if after.current_epoch > after.accepted_epoch {
            return Err(format!(
                "I4: currentEpoch exceeds acceptedEpoch on member {index}: {after:?}"
            ));
        }
        if let Write::CommittedConfig(config) = write {
            return self.on_config_committed(index, config).map(|()| false);
        }
        if let Write::InstallSnapshot(last, ref ends) = *write
            && let shared @ Zxid(1..) = ends.shared_with(before.last_zxid)
        {
            let shared = self.last_txn_zxid(shared);
            return match [before.last_zxid, last].map(|end| self.log_contains(end, shared)) {
                [true, true] => Ok(false),
                _ => Err(format!(
                    "I20: member {index} does not share {shared} with its snapshot"
                )),
            };
        }
        let Write::Append(txn) = write else {
            return Ok(false);
        };
        let zxid = txn.zxid;
        if let Some(entry) = self.entries.get(&zxid) {
            if entry.bytes != txn.bytes {
                return Err(format!(
                    "I1: member {index} logged a conflicting transaction at {zxid}"
                ));
            }
            if entry.prev_zxid != self.last_txn_zxid(before.last_zxid) {
                return Err(format!(
                    "I2: member {index} logged {zxid} after {}, but other members logged it after \
                     {}",
                    before.last_zxid, entry.prev_zxid
                ));
            }
            return Ok(false);
        }
        if self.members[index].role != Some(Role::Leading(Epoch::of(zxid))) {
            return Err(format!(
                "I3: member {index} logged {zxid}, which no leader proposed"
            ));
        }
        let last = self.last_txn_zxid(before.last_zxid);
        let counter = match last.epoch() == zxid.epoch() {
            true => last.counter(),
            false => 0,
        };
        if last >= zxid || counter + 1 != zxid.counter() {
            return Err(format!(
                "I5: member {index} proposed {zxid}, which does not directly follow {last}"
            ));
        }
        let entry = Entry {
            prev_zxid: last,
            bytes: txn.bytes.clone(),
        };
        self.entries.insert(zxid, entry);
        Ok(true)
    }

    /// Records that a member's writes up to and including `ticket` are durable.
    pub fn on_persisted(&mut self, index: usize, ticket: Ticket) {
        let member = &mut self.members[index];
        while let Some((next, state)) = member.pending.front()
            && *next <= ticket
        {
            member.durable = *state;
            member.pending.pop_front();
        }
    }

    /// Returns the state that a member's disk has acknowledged as durable.
    #[must_use]
    pub fn durable_state(&self, index: usize) -> DiskState {
        self.members[index].durable
    }

    /// Records that a member has made all transactions up to `last` visible to its clients.
    ///
    /// Returns the transactions that no member had made visible before, in zxid order.
    ///
    /// # Errors
    ///
    /// Fails if the member's history is missing a committed transaction, conflicts with one, or is
    /// not durable on a majority.
    pub fn on_visible(&mut self, index: usize, last: Zxid) -> Result<Vec<(Zxid, Bytes)>, String> {
        let newest = self.committed.last().copied().unwrap_or_default();
        let last = self.last_txn_zxid(last);
        if last <= newest {
            let is_known = last == Zxid(0) || self.committed.binary_search(&last).is_ok();
            return match is_known {
                true => Ok(Vec::new()),
                false => Err(format!(
                    "I1: member {index} made {last} visible to clients, but it is not in the \
                     committed history, which ends at {newest}"
                )),
            };
        }
        let (mut newly_committed, mut next) = (Vec::new(), last);
        while next > newest {
            let Some(entry) = self.entries.get(&next) else {
                return Err(format!(
                    "I3: member {index} made {next} visible to clients, but no member logged it"
                ));
            };
            newly_committed.push((next, entry.bytes.clone()));
            next = entry.prev_zxid;
        }
        if next != newest {
            return Err(format!(
                "I6: the history of member {index} up to {last} is missing {newest}, which was \
                 visible to clients"
            ));
        }
        // A log that contains `last` also contains every earlier transaction.
        let is_durable_on = |member: &Member| {
            let mut ends = [member.durable.last_zxid, member.wiped_zxid].into_iter();
            ends.any(|end| self.log_contains(end, last))
        };
        let configs = match self.configs.range(..=last).next_back() {
            Some((_, config)) => std::slice::from_ref(&**config),
            None => &self.static_configs,
        };
        if !configs
            .iter()
            .any(|config| self.is_quorum(config, is_durable_on))
        {
            let voters = || configs[0].voters().map(|id| &self.members[index_of(id)]);
            let (copies, voters) = (
                voters().filter(|it| is_durable_on(it)).count(),
                voters().count(),
            );
            return Err(format!(
                "I6: member {index} made {last} visible to clients, but it is durable on only \
                 {copies} of {voters} voters"
            ));
        }
        newly_committed.reverse();
        self.committed
            .extend(newly_committed.iter().map(|(zxid, _)| *zxid));
        Ok(newly_committed)
    }

    /// Returns the zxid of the last transaction in a history that ends at `end`.
    ///
    /// The result differs from `end` if `end` marks the start of an epoch (counter 0). No
    /// transaction has such a zxid, but a snapshot can. That snapshot contains all transactions
    /// from earlier epochs.
    fn last_txn_zxid(&self, end: Zxid) -> Zxid {
        if end == Zxid(0) || end.counter() > 0 {
            return end;
        }
        if let Some(next) = self.entries.get(&Zxid(end.0 + 1)) {
            return next.prev_zxid;
        }
        if let Some((_, prev_zxid)) = self.leaders.get(&Epoch::of(end)) {
            return *prev_zxid;
        }
        let before = self.committed.partition_point(|zxid| *zxid < end);
        let last = before.checked_sub(1).map(|last| self.committed[last]);
        last.unwrap_or_default()
    }

    /// Returns whether the log that ends at `end` contains `zxid`.
    fn log_contains(&self, end: Zxid, zxid: Zxid) -> bool {
        let mut end = self.last_txn_zxid(end);
        while end > zxid {
            match self.entries.get(&end) {
                Some(entry) => end = entry.prev_zxid,
                None => return false,
            }
        }
        end == zxid
    }
}
