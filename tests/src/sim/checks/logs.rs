//! What members write, against the rules by which an ensemble agrees (I1 to I6): all have one history, which only grows; each transaction of it was
//! proposed by the leader of its epoch, and is on the disks of a majority; epochs never go back; and a disk keeps what it has confirmed.
//!
//! It only hears what members want to have written, and does not know how they come to it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use zk_proto::Zxid;
use zk_zab::{Role, Ticket, Write};

/// What a disk has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskState {
    /// `acceptedEpoch`.
    pub accepted_epoch: u32,
    /// `currentEpoch`.
    pub current_epoch: u32,
    /// The last transaction.
    pub last_zxid: Zxid,
}

impl DiskState {
    fn after(mut self, write: &Write) -> Self {
        match write {
            Write::AcceptedEpoch(epoch) => self.accepted_epoch = *epoch,
            Write::CurrentEpoch(epoch) => self.current_epoch = *epoch,
            Write::Append(txn) => self.last_zxid = txn.zxid,
            Write::Truncate(last) => self.last_zxid = *last,
            Write::InstallSnapshot(last) => {
                self.last_zxid = *last;
                self.current_epoch = self.current_epoch.max(last.epoch());
            }
            Write::MayHaveLostLog(_) => {}
        }
        self
    }
}

#[derive(Debug, Default)]
struct Member {
    is_voter: bool,
    /// What the disk has confirmed.
    durable: DiskState,
    /// What it will have after each write that it has not confirmed.
    pending: VecDeque<(Ticket, DiskState)>,
    /// The last transaction of the disk that it has lost. It may have been counted on, and until the member has it again, it does not vote.
    wiped_zxid: Zxid,
    role: Option<Role>,
}

impl Member {
    fn pending_state(&self) -> DiskState {
        self.pending
            .back()
            .map_or(self.durable, |(_, state)| *state)
    }
}

/// A transaction that somebody has written, with the one before it.
#[derive(Debug)]
struct Entry {
    prev_zxid: Zxid,
    bytes: Bytes,
}

/// What all members have written.
#[derive(Debug)]
pub struct LogChecker {
    members: Vec<Member>,
    entries: BTreeMap<Zxid, Entry>,
    /// Who has led each epoch, and the last transaction before it.
    leaders: BTreeMap<u32, (usize, Zxid)>,
    /// What members have shown to clients, in order.
    committed: Vec<Zxid>,
}

impl LogChecker {
    /// Members with empty disks, of whom the first ones vote.
    #[must_use]
    pub fn new(members: usize, voters: usize) -> Self {
        let members = (0..members).map(|index| Member {
            is_voter: index < voters,
            ..Member::default()
        });
        Self {
            members: members.collect(),
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            committed: Vec::new(),
        }
    }

    /// A member has lost its disk.
    pub fn on_wipe(&mut self, index: usize) {
        let member = &mut self.members[index];
        member.wiped_zxid = member.durable.last_zxid.max(member.wiped_zxid);
        member.durable = DiskState::default();
        member.pending.clear();
    }

    /// A member starts with what its disk has: all that was confirmed, and perhaps the next writes.
    ///
    /// # Errors
    /// When it is anything else.
    pub fn on_start(&mut self, index: usize, recovered: DiskState) -> Result<(), String> {
        // A log that was cut at the beginning of an epoch ends with the transaction before.
        let normalize = |state: DiskState| {
            let last = self.last_txn_zxid(state.last_zxid);
            DiskState {
                last_zxid: last,
                ..state
            }
        };
        let member = &self.members[index];
        let mut possible = member.pending.iter().map(|(_, state)| normalize(*state));
        if normalize(recovered) != normalize(member.durable)
            && !possible.any(|state| state == normalize(recovered))
        {
            return Err(format!(
                "I6: member {index} starts with {recovered:?}, and its disk has confirmed {:?}",
                member.durable
            ));
        }
        let member = &mut self.members[index];
        member.durable = recovered;
        member.pending.clear();
        member.role = None;
        Ok(())
    }

    /// A member has another role.
    ///
    /// # Errors
    /// When it leads an epoch that another one has led.
    pub fn on_role(&mut self, index: usize, role: Role) -> Result<(), String> {
        self.members[index].role = Some(role);
        if let Role::Leading(epoch) = role {
            let prev_zxid = self.last_txn_zxid(self.members[index].pending_state().last_zxid);
            let (leader, _) = *self.leaders.entry(epoch).or_insert((index, prev_zxid));
            if leader != index {
                return Err(format!(
                    "I4: members {leader} and {index} have led epoch {epoch}"
                ));
            }
        }
        Ok(())
    }

    /// A member wants to have something written. True if nobody has written it before: it is a proposal.
    ///
    /// # Errors
    /// When an epoch goes back, or the transaction has another place or content than elsewhere, or no leader has proposed it.
    pub fn on_write(
        &mut self,
        index: usize,
        ticket: Ticket,
        write: &Write,
    ) -> Result<bool, String> {
        let member = &mut self.members[index];
        let before = member.pending_state();
        let after = before.after(write);
        member.pending.push_back((ticket, after));
        if after.accepted_epoch < before.accepted_epoch
            || after.current_epoch < before.current_epoch
        {
            return Err(format!(
                "I4: the epochs of member {index} go back from {before:?} to {after:?}"
            ));
        }
        if after.current_epoch > after.accepted_epoch {
            return Err(format!(
                "I4: member {index} has not accepted its current epoch: {after:?}"
            ));
        }
        let Write::Append(txn) = write else {
            return Ok(false);
        };
        let zxid = txn.zxid;
        if let Some(entry) = self.entries.get(&zxid) {
            if entry.bytes != txn.bytes {
                return Err(format!("I1: member {index} has another transaction {zxid}"));
            }
            if entry.prev_zxid != self.last_txn_zxid(before.last_zxid) {
                return Err(format!(
                    "I2: member {index} has {zxid} behind {}, and others have it behind {}",
                    before.last_zxid, entry.prev_zxid
                ));
            }
            return Ok(false);
        }
        if member.role != Some(Role::Leading(zxid.epoch())) {
            return Err(format!(
                "I3: member {index} writes {zxid}, which nobody has proposed"
            ));
        }
        let last = self.last_txn_zxid(before.last_zxid);
        let counter = match last.epoch() == zxid.epoch() {
            true => last.counter(),
            false => 0,
        };
        if last >= zxid || counter + 1 != zxid.counter() {
            return Err(format!("I5: member {index} proposes {zxid} behind {last}"));
        }
        let entry = Entry {
            prev_zxid: last,
            bytes: txn.bytes.clone(),
        };
        self.entries.insert(zxid, entry);
        Ok(true)
    }

    /// The disk of a member has confirmed this write, and all before it.
    pub fn on_persisted(&mut self, index: usize, ticket: Ticket) {
        let member = &mut self.members[index];
        while let Some((next, state)) = member.pending.front()
            && *next <= ticket
        {
            member.durable = *state;
            member.pending.pop_front();
        }
    }

    /// What disk a member has, for whoever tells of it.
    #[must_use]
    pub fn durable_state(&self, index: usize) -> DiskState {
        self.members[index].durable
    }

    /// A member shows its clients everything up to this transaction. Returns what nobody has shown before, in order.
    ///
    /// # Errors
    /// When it has not all that others have shown, or something else, or what a majority has not on disk.
    pub fn on_visible(&mut self, index: usize, last: Zxid) -> Result<Vec<(Zxid, Bytes)>, String> {
        let newest = self.committed.last().copied().unwrap_or_default();
        let last = self.last_txn_zxid(last);
        if last <= newest {
            let is_known = last == Zxid(0) || self.committed.binary_search(&last).is_ok();
            return match is_known {
                true => Ok(Vec::new()),
                false => Err(format!(
                    "I1: member {index} shows {last}, which is not in the history up to {newest}"
                )),
            };
        }
        let (mut newly_committed, mut next) = (Vec::new(), last);
        while next > newest {
            let Some(entry) = self.entries.get(&next) else {
                return Err(format!(
                    "I3: member {index} shows {next}, which nobody wrote"
                ));
            };
            newly_committed.push((next, entry.bytes.clone()));
            next = entry.prev_zxid;
        }
        if next != newest {
            return Err(format!(
                "I6: the history of member {index} up to {last} lacks {newest}, which was shown to clients"
            ));
        }
        // All before the last one is where the last one is.
        let is_durable_on = |member: &&Member| {
            let mut ends = [member.durable.last_zxid, member.wiped_zxid].into_iter();
            member.is_voter && ends.any(|end| self.log_contains(end, last))
        };
        let voters = self.members.iter().filter(|member| member.is_voter).count();
        let copies = self.members.iter().filter(is_durable_on).count();
        if copies <= voters / 2 {
            return Err(format!(
                "I6: member {index} shows {last}, which {copies} of {voters} have on disk"
            ));
        }
        newly_committed.reverse();
        self.committed
            .extend(newly_committed.iter().map(|(zxid, _)| *zxid));
        Ok(newly_committed)
    }

    /// The last transaction of a history that ends so. An image may end with the number 0 of an epoch, which no transaction has: it has all of the
    /// epochs before.
    fn last_txn_zxid(&self, end: Zxid) -> Zxid {
        if end == Zxid(0) || end.counter() > 0 {
            return end;
        }
        if let Some(next) = self.entries.get(&Zxid(end.0 + 1)) {
            return next.prev_zxid;
        }
        if let Some((_, prev_zxid)) = self.leaders.get(&end.epoch()) {
            return *prev_zxid;
        }
        let before = self.committed.partition_point(|zxid| *zxid < end);
        let last = before.checked_sub(1).map(|last| self.committed[last]);
        last.unwrap_or_default()
    }

    /// Whether a log with that end has this transaction.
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
