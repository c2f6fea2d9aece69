//! Checks of the members' data trees, which unlike [`crate::checks`] need the whole [`World`].

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use zk_proto::{EphemeralOwner, SessionId, Zxid};
use zk_server_lite::engine::Engine;

use crate::World;
use crate::checks::{Children, History, Node, hash_name};

/// Checks the members' data trees against each other and against the committed history.
#[derive(Debug, Default)]
pub struct Checks {
    /// The transactions that have become visible to clients.
    history: History,
    /// The expected state digest for each zxid. It is taken from the first member seen at that
    /// zxid.
    digests: BTreeMap<Zxid, u64>,
    /// Each member's last zxid at the previous check.
    last_checked: Vec<Zxid>,
}

impl Checks {
    /// Returns the committed history.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Checks the current state of every member and extends the committed history.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn check(&mut self, world: &mut World) -> Result<(), String> {
        world.recorder.take_violation()?;
        self.last_checked.resize(world.members(), Zxid(-1));
        for member in 0..world.members() {
            let counters = world.engine(member).map(Engine::counters);
            if counters.is_some_and(|counters| counters.digest_mismatches > 0) {
                return Err(format!(
                    "I7: member {member} reported a digest mismatch with the leader"
                ));
            }
            // Skip members that are in an election or syncing, since they may hold uncommitted
            // transactions.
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
                    "I7: member {member} and another member have different data trees at zxid \
                     {last}"
                ));
            }
            for (zxid, bytes) in world.recorder.logs.on_visible(member, last)? {
                self.history.push(zxid, &bytes)?;
            }
        }
        Ok(())
    }

    /// Checks that every member holds exactly the committed history.
    ///
    /// Call this after all faults are cleared and writes have stopped.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn check_final(&mut self, world: &mut World) -> Result<(), String> {
        self.check(world)?;
        let last = self.history.last_zxid();
        let mut first_acl_digest = None;
        for member in 0..world.members() {
            if !world.is_configured(member) {
                continue;
            }
            let Some(engine) = world.engine(member) else {
                return Err(format!("I11: member {member} is not running"));
            };
            if engine.tree().last_zxid() != last {
                return Err(format!(
                    "I11: member {member} is at {}, but the committed history ends at {last}",
                    engine.tree().last_zxid()
                ));
            }
            let (tree, config) = (engine.tree(), world.recorder.logs.latest_config());
            let published = tree
                .find("/zookeeper/config")
                .and_then(|id| tree.node(id).data());
            if world.reconfig_enabled && published != Some(config.to_string().as_bytes()) {
                return Err(format!(
                    "I18: member {member} does not publish configuration {}",
                    config.version()
                ));
            }
            let acl_digest = self.check_tree(engine).map_err(|reason| {
                format!(
                    "I7: the final data tree of member {member} does not match the history: \
                     {reason}"
                )
            })?;
            if *first_acl_digest.get_or_insert(acl_digest) != acl_digest {
                return Err(format!(
                    "I7: member {member} has different ACLs than other members"
                ));
            }
        }
        Ok(())
    }

    /// Checks that all sessions have expired. Call this long after all clients have disconnected.
    ///
    /// # Errors
    ///
    /// Fails if a session has not expired.
    pub fn check_all_expired(history: &History) -> Result<(), String> {
        match history.live_sessions().next() {
            Some(session) => Err(format!("I15: abandoned session {session} never expired")),
            None => Ok(()),
        }
    }

    /// Compares the entire data tree with the history. Returns a digest of the tree's ACLs, which
    /// the history does not model.
    fn check_tree(&self, engine: &Engine) -> Result<u64, String> {
        let (tree, last) = (engine.tree(), self.history.last_zxid());
        let mut acl_hasher = DefaultHasher::new();
        let mut count = 0;
        for (path, node) in self.history.nodes() {
            let Some(id) = tree.find(path) else {
                return Err(format!("{path} is missing; expected {node:?}"));
            };
            let (stat, children) = (tree.stat(id), self.history.children(path, last));
            let actual = Node {
                czxid: stat.czxid,
                mzxid: stat.mzxid,
                version: stat.version,
                aversion: stat.aversion,
                data: tree.node(id).data().map(<[u8]>::to_vec).map(Into::into),
                owner: session_of(stat.ephemeral_owner),
            };
            if actual != *node {
                return Err(format!("{path} is {actual:?}; expected {node:?}"));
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
                    "{path} has children {actual:?}, but expected {children:?} (unexpected \
                     children: {unexpected:?})"
                ));
            }
            format!("{:?}", tree.acl(id)).hash(&mut acl_hasher);
            count += 1;
        }
        // The root and the three system nodes are not created by transactions.
        let builtin = ["/", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"];
        let builtin = builtin
            .iter()
            .filter(|path| tree.find(path).is_some())
            .count();
        if tree.node_count() != count + builtin {
            return Err(format!(
                "the tree has {} nodes; expected {}",
                tree.node_count(),
                count + builtin
            ));
        }
        Ok(acl_hasher.finish())
    }
}

/// Hashes the data tree, the sessions and their ephemeral nodes. Fails if an ephemeral node has
/// outlived its session.
fn digest(engine: &Engine) -> Result<u64, String> {
    let mut hasher = DefaultHasher::new();
    engine.tree().digest().hash(&mut hasher);
    for session in engine.sessions() {
        session.hash(&mut hasher);
    }
    let ephemerals = engine.tree().all_ephemerals();
    for (session, paths) in ephemerals.filter(|(owner, _)| session_of(*owner) == *owner) {
        if !paths.is_empty() && engine.sessions().all(|(id, _)| id != session) {
            return Err(format!(
                "I8: ephemeral nodes {paths:?} outlived their session {session}"
            ));
        }
        (session, paths).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Returns 0 for the owner of a TTL node, which is a session to a member without extended types.
fn session_of(owner: SessionId) -> SessionId {
    EphemeralOwner::from_stored(owner.0, true).client_visible()
}
