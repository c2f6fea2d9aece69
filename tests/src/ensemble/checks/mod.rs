//! What must hold in a simulated ensemble. `docs/testing.md` says what each name stands for.
//!
//! | | | where |
//! |---|---|---|
//! | I1 to I6 | agreement, order, one leader for each epoch, durability | [`Logs`], and [`History`] for the content |
//! | I7 | equal trees after equal histories | [`Checks`] |
//! | I8 | sessions and what they own | [`Lives`] for when they may end, [`History`] and [`Checks`] for what goes with them |
//! | I9 | the order in which clients are answered, and what they read | [`Witness`] |
//! | I10 | watches | [`Watching`], by which a [`Witness`] judges |
//! | I11 | service after all faults | [`run`](super::run) |
//! | I12 | a session's requests are ordered across its connections | [`Witness`] |
//! | I13 | sequence numbers increase | [`History`] |
//! | I14 | bounded staleness | [`Timeliness`] |
//! | I15 | abandoned sessions expire | [`Checks`] |
//!
//! Each of them knows only what it is told, so that a short story is enough to see it fail.

mod history;
mod lives;
mod logs;
#[cfg(test)]
mod tests;
mod timeliness;
mod watching;
mod witness;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use zk_proto::Zxid;
use zk_server_lite::pipeline::Engine;

pub use history::{Change, Children, History, Kind, Node, hash};
pub use lives::Lives;
pub use logs::{Kept, Logs};
pub use timeliness::Timeliness;
pub use watching::{Event, Watching};
pub use witness::{Answer, Asked, Got, Read, Told, Witness, Write};

use super::World;

/// What was seen so far.
#[derive(Debug, Default)]
pub struct Checks {
    /// What clients were shown.
    history: History,
    /// The digest of the state after a transaction, on whichever member.
    digests: BTreeMap<Zxid, u64>,
    /// What each member had when it was looked at last.
    looked: Vec<Zxid>,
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
    pub fn look(&mut self, world: &mut World) -> Result<(), String> {
        world.record.verdict()?;
        self.looked.resize(world.members(), Zxid(-1));
        for at in 0..world.members() {
            let counters = world.engine(at).map(Engine::counters);
            if counters.is_some_and(|counters| counters.digest_mismatches > 0) {
                return Err(format!(
                    "I7: member {at} has applied what it was sent, and its tree differs from the leader's"
                ));
            }
            // Who looks for a leader may have what was never agreed on. So may one that has not taken up its role yet.
            let Some(engine) = world.engine(at).filter(|engine| engine.serves()) else {
                self.looked[at] = Zxid(-1);
                continue;
            };
            let last = engine.tree().last_zxid();
            if self.looked[at] == last {
                continue;
            }
            self.looked[at] = last;
            let digest = digest(engine)?;
            if *self.digests.entry(last).or_insert(digest) != digest {
                return Err(format!(
                    "I7: member {at} has another tree after {last} than others"
                ));
            }
            for (zxid, bytes) in world.record.logs.shows(at, last)? {
                self.history.push(zxid, &bytes)?;
            }
        }
        Ok(())
    }

    /// All faults are over, and nobody writes any more: all members have all of the history, and nothing else.
    ///
    /// # Errors
    /// What does not hold.
    pub fn end(&mut self, world: &mut World) -> Result<(), String> {
        self.look(world)?;
        let last = self.history.last();
        let mut first = None;
        for at in 0..world.members() {
            let Some(engine) = world.engine(at) else {
                return Err(format!("I11: member {at} does not run"));
            };
            if engine.tree().last_zxid() != last {
                return Err(format!(
                    "I11: member {at} is at {}, and others are at {last}",
                    engine.tree().last_zxid()
                ));
            }
            let state = self.compare(engine).map_err(|wrong| {
                format!(
                    "I7: at the end member {at} has another tree than its history makes: {wrong}"
                )
            })?;
            if *first.get_or_insert(state) != state {
                return Err(format!(
                    "I7: member {at} has other access lists than others"
                ));
            }
        }
        Ok(())
    }

    /// Checks that no session is left, long after all clients have gone.
    ///
    /// # Errors
    /// If one is.
    pub fn all_expired(history: &History) -> Result<(), String> {
        match history.live_sessions().next() {
            Some(session) => Err(format!("I15: abandoned session {session} never expired")),
            None => Ok(()),
        }
    }

    /// Compares a whole tree with the history. Returns a digest of its access lists, of which the history knows nothing.
    fn compare(&self, engine: &Engine) -> Result<u64, String> {
        let (tree, last) = (engine.tree(), self.history.last());
        let mut lists = DefaultHasher::new();
        let mut count = 0;
        for (path, node) in self.history.nodes() {
            let Some(id) = tree.find(path) else {
                return Err(format!("{path} is missing, which is {node:?}"));
            };
            let (stat, children) = (tree.stat(id), self.history.children(path, last));
            let found = Node {
                created: stat.czxid,
                set: stat.mzxid,
                version: stat.version,
                aversion: stat.aversion,
                data: tree.node(id).data().map(<[u8]>::to_vec).map(Into::into),
                owner: stat.ephemeral_owner,
            };
            if found != *node {
                return Err(format!("{path} is {found:?}, and not {node:?}"));
            }
            let names = tree.children(id).map(hash);
            let found = Children {
                count: tree.children(id).count(),
                names: names.fold(0, u64::wrapping_add),
                changed: stat.pzxid,
            };
            if found != children {
                let more = tree.children(id).filter(|name| {
                    let child = format!("{}/{name}", path.trim_end_matches('/'));
                    self.history.node(&child, last).is_none()
                });
                let more: Vec<_> = more.collect();
                return Err(format!(
                    "{path} has {found:?}, and not {children:?}; {more:?} should not be there"
                ));
            }
            format!("{:?}", tree.acl(id)).hash(&mut lists);
            count += 1;
        }
        // Every server has a root, and three nodes of its own below it.
        let own = ["/", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"];
        let own = own.iter().filter(|path| tree.find(path).is_some()).count();
        if tree.node_count() != count + own {
            return Err(format!(
                "there are {} nodes, and not {}",
                tree.node_count(),
                count + own
            ));
        }
        Ok(lists.finish())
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
