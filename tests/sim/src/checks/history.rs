//! A reference model of the committed transactions and the state after each one.
//!
//! The model shares no code with the server's data tree, so it can verify any reply independently.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;
use zk_proto::txn::{CreateTxn, Txn, decode_txn};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

/// The state of a node, excluding its children.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// The zxid that created the node.
    pub czxid: Zxid,
    /// The zxid that last modified the node's data.
    pub mzxid: Zxid,
    /// The number of changes to the node's data.
    pub version: i32,
    /// The number of changes to the node's ACL.
    pub aversion: i32,
    /// The node's data.
    pub data: Option<Bytes>,
    /// The owning session if the node is ephemeral, otherwise 0.
    pub owner: SessionId,
}

/// A summary of a node's children.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Children {
    /// The number of children.
    pub count: usize,
    /// The wrapping sum of [`hash_name`] over the children's names.
    pub name_hash_sum: u64,
    /// The zxid of the last transaction that created or deleted a child. Equal to the node's
    /// `czxid` if the node has never had children.
    pub pzxid: Zxid,
}

/// The kind of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The node was created.
    Created,
    /// The node was deleted.
    Deleted,
    /// The node's data was set.
    DataChanged,
}

/// A change to a node that can trigger watches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The zxid of the transaction that made the change.
    pub zxid: Zxid,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The path of the changed node.
    pub path: Box<str>,
}

#[derive(Debug, Default)]
struct Session {
    closed_at: Option<Zxid>,
    is_revoked: bool,
    ephemerals: BTreeSet<Box<str>>,
}

/// The successive versions of a value, each paired with the zxid at which it took effect.
type Versions<T> = Vec<(Zxid, T)>;

/// The committed history, which can be queried for the state at any zxid.
#[derive(Debug, Default)]
pub struct History {
    last_zxid: Zxid,
    nodes: BTreeMap<Box<str>, Versions<Option<Node>>>,
    children: BTreeMap<Box<str>, Versions<Children>>,
    changes: Vec<Change>,
    sessions: BTreeMap<SessionId, Session>,
    /// The session and opcode of each transaction.
    origins: BTreeMap<Zxid, (SessionId, OpCode)>,
    requests: BTreeSet<(SessionId, Xid)>,
    /// Maps each payload to the zxid of the transaction that wrote it. Clients never write the same
    /// payload twice.
    zxid_by_data: BTreeMap<Bytes, Zxid>,
    /// The highest sequence number under each parent.
    sequences: BTreeMap<Box<str>, u32>,
}

/// Hashes a child name for [`Children::name_hash_sum`].
#[must_use]
pub fn hash_name(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}

#[must_use]
pub(super) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

/// Returns the version that was current as of `zxid`.
fn version_at<T>(versions: Option<&Versions<T>>, zxid: Zxid) -> Option<&T> {
    let versions = versions?;
    let next = versions.partition_point(|(since, _)| *since <= zxid);
    Some(&versions[next.checked_sub(1)?].1)
}

/// Returns the ten-digit suffix of a sequential node.
fn sequence_number(path: &str) -> Option<u32> {
    path.get(path.len().checked_sub(10)?..)?.parse().ok()
}

fn prev_zxid(zxid: Zxid) -> Zxid {
    Zxid(zxid.0 - 1)
}

impl History {
    /// Returns the zxid of the last committed transaction.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// Returns the state of the node at `path` as of `zxid`.
    #[must_use]
    pub fn node(&self, path: &str, zxid: Zxid) -> Option<&Node> {
        version_at(self.nodes.get(path), zxid)?.as_ref()
    }

    /// Returns the state of the node at `path` just before `zxid`.
    #[must_use]
    pub fn node_before(&self, path: &str, zxid: Zxid) -> Option<&Node> {
        self.node(path, prev_zxid(zxid))
    }

    /// Returns a summary of the children of `path` as of `zxid`.
    #[must_use]
    pub fn children(&self, path: &str, zxid: Zxid) -> Children {
        version_at(self.children.get(path), zxid)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the number of children of `path` just before `zxid`.
    #[must_use]
    pub fn child_count_before(&self, path: &str, zxid: Zxid) -> usize {
        self.children(path, prev_zxid(zxid)).count
    }

    /// Returns the changes with a zxid greater than `after` and at most `up_to`.
    #[must_use]
    pub fn changes(&self, after: Zxid, up_to: Zxid) -> &[Change] {
        let position = |zxid| self.changes.partition_point(|change| change.zxid <= zxid);
        let end = position(up_to);
        &self.changes[position(after).min(end)..end]
    }

    /// Returns the session and opcode of the transaction at `zxid`.
    #[must_use]
    pub fn origin(&self, zxid: Zxid) -> Option<(SessionId, OpCode)> {
        self.origins.get(&zxid).copied()
    }

    /// Returns the zxid of the transaction that wrote `data`.
    #[must_use]
    pub fn zxid_of_write(&self, data: &Bytes) -> Option<Zxid> {
        self.zxid_by_data.get(data).copied()
    }

    /// Returns whether `session` has been created and not yet closed.
    #[must_use]
    pub fn is_live(&self, session: SessionId) -> bool {
        let session = self.sessions.get(&session);
        session.is_some_and(|session| session.closed_at.is_none())
    }

    /// Returns the sessions that predate an epoch skip (I26).
    pub fn revoked_sessions(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.sessions.iter();
        sessions.filter_map(|(id, session)| session.is_revoked.then_some(*id))
    }

    /// Returns the sessions that have not been closed.
    pub fn live_sessions(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.sessions.keys().copied();
        sessions.filter(|session| self.is_live(*session))
    }

    /// Returns all nodes that exist at the end of the history.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &Node)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(path, versions)| Some((&**path, versions.last()?.1.as_ref()?)))
    }

    /// Appends a committed transaction.
    ///
    /// # Errors
    ///
    /// Fails if the transaction is malformed or out of order, repeats an earlier request, or cannot
    /// be applied to the current state.
    pub fn push(&mut self, zxid: Zxid, bytes: &Bytes) -> Result<(), String> {
        let (header, txn, _) =
            decode_txn(bytes).map_err(|error| format!("I3: failed to decode {zxid}: {error}"))?;
        if header.zxid != zxid || zxid <= self.last_zxid {
            return Err(format!(
                "I3: mislabeled or out-of-order transaction: header zxid {}, committed as {zxid} \
                 after {}",
                header.zxid, self.last_zxid
            ));
        }
        if zxid.epoch() - self.last_zxid.epoch() >= 1000 {
            self.sessions
                .values_mut()
                .for_each(|it| it.is_revoked = true);
        }
        self.last_zxid = zxid;
        let session = header.client_id;
        if header.cxid.0 > 0 && self.sessions.get(&session).is_some_and(|it| it.is_revoked) {
            return Err(format!(
                "I26: {zxid} is a request of session {session}, which predates a rollback"
            ));
        }
        // Only client requests have a positive cxid, so skip transactions that the leader
        // initiated.
        if header.cxid.0 > 0 && !self.requests.insert((session, header.cxid)) {
            return Err(format!(
                "I3: {zxid} commits request {} of session {session} a second time",
                header.cxid
            ));
        }
        // A live session therefore has all its ephemeral nodes, and resuming it logs nothing.
        if session != SessionId(0) && header.cxid.0 <= 0 && header.op != OpCode::CLOSE_SESSION {
            return Err(format!(
                "I8: {zxid} acts for session {session}, but is neither its request nor its close"
            ));
        }
        self.origins.insert(zxid, (session, header.op));
        match txn {
            Txn::Multi(txns) if txns.iter().any(|txn| matches!(txn, Txn::Error(_))) => Ok(()),
            Txn::Multi(txns) => {
                let mut txns = txns.iter();
                txns.try_for_each(|txn| self.apply(zxid, session, txn))
            }
            txn => self.apply(zxid, session, &txn),
        }
        .map_err(|reason| format!("I3: {zxid} {reason}"))
    }

    fn apply(&mut self, zxid: Zxid, session: SessionId, txn: &Txn<'_>) -> Result<(), String> {
        match txn {
            Txn::CreateSession { .. } => match self.sessions.insert(session, Session::default()) {
                None => Ok(()),
                Some(_) => Err(format!("creates session {session} again")),
            },
            Txn::CloseSession { paths } => {
                let closing = self.sessions.get_mut(&session);
                let Some(closing) = closing.filter(|session| session.closed_at.is_none()) else {
                    return Err(format!("closes session {session}, which is not live"));
                };
                closing.closed_at = Some(zxid);
                let mut ephemerals = std::mem::take(&mut closing.ephemerals);
                for path in paths.iter().flatten() {
                    if !ephemerals.remove(path.or_empty()) {
                        let path = path.or_empty();
                        return Err(format!(
                            "deletes {path}, which session {session} does not own"
                        ));
                    }
                    self.delete(zxid, path.or_empty())?;
                }
                // Ephemeral nodes never outlive their session, even if the transaction omits them.
                ephemerals
                    .iter()
                    .try_for_each(|path| self.delete(zxid, path))
            }
            // `LogChecker` follows the configurations.
            Txn::Reconfig(_) => Ok(()),
            Txn::Create(create) | Txn::Create2(create) => self.create(zxid, session, create),
            // No run lasts as long as a TTL.
            Txn::CreateTtl(create) => {
                let create = CreateTxn {
                    path: create.path.clone(),
                    data: create.data.clone(),
                    acl: None,
                    ephemeral: false,
                    parent_cversion: None,
                };
                self.create(zxid, session, &create)
            }
            Txn::Delete(delete) | Txn::DeleteContainer(delete) => {
                let path = delete.path.or_empty();
                if let Some(owner) = self.node(path, zxid).map(|node| node.owner)
                    && let Some(owner) = self.sessions.get_mut(&owner)
                {
                    owner.ephemerals.remove(path);
                }
                self.delete(zxid, path)
            }
            Txn::SetData(set) => {
                let path = set.path.or_empty();
                let data = set.data.clone();
                self.record_data(zxid, data.as_ref())?;
                self.update_node(zxid, path, |node| {
                    (node.mzxid, node.version, node.data) = (zxid, set.version, data);
                })?;
                self.record_change(zxid, ChangeKind::DataChanged, path);
                Ok(())
            }
            Txn::SetAcl(set) => self.update_node(zxid, set.path.or_empty(), |node| {
                node.aversion = set.version;
            }),
            Txn::Check(_) | Txn::Error(_) => Ok(()),
            other => Err(format!("is {other:?}, which the workload never requests")),
        }
    }

    fn record_change(&mut self, zxid: Zxid, kind: ChangeKind, path: &str) {
        let path = path.into();
        self.changes.push(Change { zxid, kind, path });
    }

    /// Records that `data` was written at `zxid`. Payloads are unique, so a duplicate means that a
    /// write was applied twice.
    fn record_data(&mut self, zxid: Zxid, data: Option<&Bytes>) -> Result<(), String> {
        let data = data.filter(|data| !data.is_empty());
        match data.and_then(|data| self.zxid_by_data.insert(data.clone(), zxid)) {
            None => Ok(()),
            Some(earlier) => Err(format!("repeats the payload written by {earlier}")),
        }
    }

    fn create(
        &mut self,
        zxid: Zxid,
        session: SessionId,
        create: &CreateTxn<'_>,
    ) -> Result<(), String> {
        let path = create.path.or_empty();
        if self.node(path, zxid).is_some() {
            return Err(format!("creates {path}, which already exists"));
        }
        let parent_path = parent(path);
        if parent_path != "/" && self.node(parent_path, zxid).is_none() {
            return Err(format!("creates {path}, whose parent does not exist"));
        }
        if let Some(number) = sequence_number(path)
            && let Some(last) = self.sequences.insert(parent_path.into(), number)
            && last >= number
        {
            return Err(format!("creates {path} after sequence number {last} (I13)"));
        }
        let owner = match create.ephemeral {
            false => SessionId(0),
            true => {
                let owner = self.sessions.get_mut(&session);
                let Some(owner) = owner.filter(|owner| owner.closed_at.is_none()) else {
                    return Err(format!(
                        "creates {path} for session {session}, which is not live (I8)"
                    ));
                };
                owner.ephemerals.insert(path.into());
                session
            }
        };
        self.record_data(zxid, create.data.as_ref())?;
        let node = Node {
            czxid: zxid,
            mzxid: zxid,
            data: create.data.clone(),
            owner,
            ..Node::default()
        };
        let versions = self.nodes.entry(path.into()).or_default();
        versions.push((zxid, Some(node)));
        let no_children = Children {
            pzxid: zxid,
            ..Children::default()
        };
        let children = self.children.entry(path.into()).or_default();
        children.push((zxid, no_children));
        self.update_children(zxid, path, |children, name_hash| {
            children.count += 1;
            children.name_hash_sum = children.name_hash_sum.wrapping_add(name_hash);
        });
        self.record_change(zxid, ChangeKind::Created, path);
        Ok(())
    }

    fn delete(&mut self, zxid: Zxid, path: &str) -> Result<(), String> {
        if self.node(path, zxid).is_none() {
            return Err(format!("deletes {path}, which does not exist"));
        }
        if self.children(path, zxid).count > 0 {
            return Err(format!("deletes {path}, which has children"));
        }
        let versions = self.nodes.entry(path.into()).or_default();
        versions.push((zxid, None));
        self.update_children(zxid, path, |children, name_hash| {
            children.count -= 1;
            children.name_hash_sum = children.name_hash_sum.wrapping_sub(name_hash);
        });
        self.record_change(zxid, ChangeKind::Deleted, path);
        Ok(())
    }

    fn update_node(
        &mut self,
        zxid: Zxid,
        path: &str,
        change: impl FnOnce(&mut Node),
    ) -> Result<(), String> {
        let Some(mut node) = self.node(path, zxid).cloned() else {
            return Err(format!("modifies {path}, which does not exist"));
        };
        change(&mut node);
        let versions = self.nodes.entry(path.into()).or_default();
        versions.push((zxid, Some(node)));
        Ok(())
    }

    /// Updates the [`Children`] summary of the parent node of `path`. Calls `change` with the
    /// summary and the hash of the child's name.
    fn update_children(&mut self, zxid: Zxid, path: &str, change: impl FnOnce(&mut Children, u64)) {
        let parent_path = parent(path);
        let mut children = self.children(parent_path, zxid);
        children.pzxid = zxid;
        change(
            &mut children,
            hash_name(path.rsplit('/').next().unwrap_or_default()),
        );
        let versions = self.children.entry(parent_path.into()).or_default();
        versions.push((zxid, children));
    }
}
