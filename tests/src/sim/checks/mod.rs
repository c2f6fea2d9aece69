//! What must hold in a simulated ensemble. `docs/testing.md` says what each name stands for.
//!
//! | | | where |
//! |---|---|---|
//! | I1 to I6 | agreement, order, one leader for each epoch, durability | [`LogChecker`], and [`History`] for the content |
//! | I7 | equal trees after equal histories | [`Checks`] |
//! | I8 | sessions and what they own | [`ExpiryChecker`] for when they may end, [`History`] and [`Checks`] for what goes with them |
//! | I9 | the order in which clients are answered, and what they read | [`ClientChecker`] |
//! | I10 | watches | [`Watches`], by which a [`ClientChecker`] judges |
//! | I11 | service after all faults | [`run`](super::run) |
//! | I12 | a session's requests are ordered across its connections | [`ClientChecker`] |
//! | I13 | sequence numbers increase | [`History`] |
//! | I14 | bounded staleness | [`TimelinessChecker`] |
//! | I15 | abandoned sessions expire | [`Checks`] |
//!
//! Each of them knows only what it is told, so that a short story is enough to see it fail.

mod client;
mod expiry;
mod history;
mod logs;
#[cfg(test)]
mod tests;
mod timeliness;
mod watches;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use zk_proto::Zxid;
use zk_server_lite::pipeline::Engine;

pub use client::{ClientChecker, Observation, Read, Reply, ReplyBody, Request, Write};
pub use expiry::ExpiryChecker;
pub use history::{Change, ChangeKind, Children, History, Node, hash_name};
pub use logs::{DiskState, LogChecker};
pub use timeliness::TimelinessChecker;
pub use watches::{Event, Watches};

use super::World;

/// What was seen so far.
#[derive(Debug, Default)]
pub struct Checks {
    /// What clients were shown.
    history: History,
    /// The digest of the state after a transaction, on whichever member.
    digests: BTreeMap<Zxid, u64>,
    /// What each member had when it was looked at last.
    last_checked: Vec<Zxid>,
}

impl Checks {
    /// What members have agreed on.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Looks at all members.
    ///
    /// # Errors
    /// What does not hold.
    pub fn check(&mut self, world: &mut World) -> Result<(), String> {
        world.recorder.take_violation()?;
        self.last_checked.resize(world.members(), Zxid(-1));
        for member in 0..world.members() {
            let counters = world.engine(member).map(Engine::counters);
            if counters.is_some_and(|counters| counters.digest_mismatches > 0) {
                return Err(format!(
                    "I7: member {member} has applied what it was sent, and its tree differs from the leader's"
                ));
            }
            // Who looks for a leader may have what was never agreed on. So may one that has not taken up its role yet.
            let Some(engine) = world.engine(member).filter(|engine| engine.is_serving()) else {
                self.last_checked[member] = Zxid(-1);
                continue;
            };
            let last = engine.tree().last_zxid();
            if self.last_checked[member] == last {
                continue;
            }
            self.last_checked[member] = last;
            let digest = digest(engine)?;
            if *self.digests.entry(last).or_insert(digest) != digest {
                return Err(format!(
                    "I7: member {member} has another tree after {last} than others"
                ));
            }
            for (zxid, bytes) in world.recorder.logs.on_visible(member, last)? {
                self.history.push(zxid, &bytes)?;
            }
        }
        Ok(())
    }

    /// All faults are over, and nobody writes any more: all members have all of the history, and nothing else.
    ///
    /// # Errors
    /// What does not hold.
    pub fn check_final(&mut self, world: &mut World) -> Result<(), String> {
        self.check(world)?;
        let last = self.history.last_zxid();
        let mut first_acl_digest = None;
        for member in 0..world.members() {
            let Some(engine) = world.engine(member) else {
                return Err(format!("I11: member {member} does not run"));
            };
            if engine.tree().last_zxid() != last {
                return Err(format!(
                    "I11: member {member} is at {}, and others are at {last}",
                    engine.tree().last_zxid()
                ));
            }
            let acl_digest = self.check_tree(engine).map_err(|reason| {
                format!(
                    "I7: at the end member {member} has another tree than its history makes: {reason}"
                )
            })?;
            if *first_acl_digest.get_or_insert(acl_digest) != acl_digest {
                return Err(format!(
                    "I7: member {member} has other access lists than others"
                ));
            }
        }
        Ok(())
    }

    /// Checks that no session is left, long after all clients have gone.
    ///
    /// # Errors
    /// If one is.
    pub fn check_all_expired(history: &History) -> Result<(), String> {
        match history.live_sessions().next() {
            Some(session) => Err(format!("I15: abandoned session {session} never expired")),
            None => Ok(()),
        }
    }

    /// Compares a whole tree with the history. Returns a digest of its access lists, of which the history knows nothing.
    fn check_tree(&self, engine: &Engine) -> Result<u64, String> {
        let (tree, last) = (engine.tree(), self.history.last_zxid());
        let mut acl_hasher = DefaultHasher::new();
        let mut count = 0;
        for (path, node) in self.history.nodes() {
            let Some(id) = tree.find(path) else {
                return Err(format!("{path} is missing, which is {node:?}"));
            };
            let (stat, children) = (tree.stat(id), self.history.children(path, last));
            let actual = Node {
                czxid: stat.czxid,
                mzxid: stat.mzxid,
                version: stat.version,
                aversion: stat.aversion,
                data: tree.node(id).data().map(<[u8]>::to_vec).map(Into::into),
                owner: stat.ephemeral_owner,
            };
            if actual != *node {
                return Err(format!("{path} is {actual:?}, and not {node:?}"));
            }
            let names = tree.children(id).map(hash_name);
            let actual = Children {
                count: tree.children(id).count(),
                name_hash_sum: names.fold(0, u64::wrapping_add),
                pzxid: stat.pzxid,
            };
            if actual != children {
                let unexpected = tree.children(id).filter(|name| {
                    let child = format!("{}/{name}", path.trim_end_matches('/'));
                    self.history.node(&child, last).is_none()
                });
                let unexpected: Vec<_> = unexpected.collect();
                return Err(format!(
                    "{path} has {actual:?}, and not {children:?}; {unexpected:?} should not be there"
                ));
            }
            format!("{:?}", tree.acl(id)).hash(&mut acl_hasher);
            count += 1;
        }
        // Every server has a root, and three nodes of its own below it.
        let builtin = ["/", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"];
        let builtin = builtin
            .iter()
            .filter(|path| tree.find(path).is_some())
            .count();
        if tree.node_count() != count + builtin {
            return Err(format!(
                "there are {} nodes, and not {}",
                tree.node_count(),
                count + builtin
            ));
        }
        Ok(acl_hasher.finish())
    }
}

/// The digest of the tree, with the sessions and what they own.
fn digest(engine: &Engine) -> Result<u64, String> {
    let mut hasher = DefaultHasher::new();
    engine.tree().digest().hash(&mut hasher);
    for session in engine.sessions() {
        session.hash(&mut hasher);
    }
    for (session, paths) in engine.tree().all_ephemerals() {
        if !paths.is_empty() && engine.sessions().all(|(id, _)| id != session) {
            return Err(format!(
                "I8: session {session} is over, and {paths:?} are there"
            ));
        }
        (session, paths).hash(&mut hasher);
    }
    Ok(hasher.finish())
}
