//! `History`: what members have agreed on, and what each transaction makes of the nodes. It is a plain reading of the transactions, which shares
//! nothing with the tree of the server. So whatever a client is told can be compared with what was true at that transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;
use zk_proto::txn::{CreateTxn, Txn, decode_txn};
use zk_proto::{OpCode, SessionId, Xid, Zxid};

/// A node, without its children.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// The transaction that created it.
    pub czxid: Zxid,
    /// The transaction that last set its data.
    pub mzxid: Zxid,
    /// How often that was.
    pub version: i32,
    /// How often its access list was set.
    pub aversion: i32,
    /// Its data.
    pub data: Option<Bytes>,
    /// Whose it is, or nobody's.
    pub owner: SessionId,
}

/// The children of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Children {
    /// How many.
    pub count: usize,
    /// The sum of the [hashes](hash) of their names.
    pub name_hash_sum: u64,
    /// The transaction that last created or deleted one; that of the node itself if none has.
    pub pzxid: Zxid,
}

/// What happened to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// It was created.
    Created,
    /// It was deleted.
    Deleted,
    /// Its data was set.
    DataChanged,
}

/// A change that may concern those who watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// By which transaction.
    pub zxid: Zxid,
    /// What.
    pub kind: ChangeKind,
    /// Of which node.
    pub path: Box<str>,
}

#[derive(Debug, Default)]
struct Session {
    closed_at: Option<Zxid>,
    ephemerals: BTreeSet<Box<str>>,
}

/// Something from each transaction on that changed it.
type Versions<T> = Vec<(Zxid, T)>;

/// What all members agree on. The page of the file says more.
#[derive(Debug, Default)]
pub struct History {
    last_zxid: Zxid,
    nodes: BTreeMap<Box<str>, Versions<Option<Node>>>,
    children: BTreeMap<Box<str>, Versions<Children>>,
    changes: Vec<Change>,
    sessions: BTreeMap<SessionId, Session>,
    /// Who asked for each transaction, and for what.
    origins: BTreeMap<Zxid, (SessionId, OpCode)>,
    requests: BTreeSet<(SessionId, Xid)>,
    /// Data that clients have written, which are all different.
    zxid_by_data: BTreeMap<Bytes, Zxid>,
    /// The highest sequence number under each parent.
    sequences: BTreeMap<Box<str>, u32>,
}

/// A name in [`Children::name_hash_sum`].
#[must_use]
pub fn hash_name(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}

/// The path above.
#[must_use]
pub(super) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

/// What there was after a transaction, or just before it.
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
    /// The last transaction.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// A node as it was after this transaction.
    #[must_use]
    pub fn node(&self, path: &str, zxid: Zxid) -> Option<&Node> {
        version_at(self.nodes.get(path), zxid)?.as_ref()
    }

    /// A node as this transaction found it.
    #[must_use]
    pub fn node_before(&self, path: &str, zxid: Zxid) -> Option<&Node> {
        self.node(path, prev_zxid(zxid))
    }

    /// The children of a node after this transaction.
    #[must_use]
    pub fn children(&self, path: &str, zxid: Zxid) -> Children {
        version_at(self.children.get(path), zxid)
            .copied()
            .unwrap_or_default()
    }

    /// How many children this transaction found.
    #[must_use]
    pub fn child_count_before(&self, path: &str, zxid: Zxid) -> usize {
        self.children(path, prev_zxid(zxid)).count
    }

    /// What has changed behind the first transaction, up to the second.
    #[must_use]
    pub fn changes(&self, after: Zxid, up_to: Zxid) -> &[Change] {
        let position = |zxid| self.changes.partition_point(|change| change.zxid <= zxid);
        let end = position(up_to);
        &self.changes[position(after).min(end)..end]
    }

    /// Who asked for a transaction, and for what.
    #[must_use]
    pub fn origin(&self, zxid: Zxid) -> Option<(SessionId, OpCode)> {
        self.origins.get(&zxid).copied()
    }

    /// By which transaction these data were written.
    #[must_use]
    pub fn zxid_of_write(&self, data: &Bytes) -> Option<Zxid> {
        self.zxid_by_data.get(data).copied()
    }

    /// Whether a session has begun and not ended.
    #[must_use]
    pub fn is_live(&self, session: SessionId) -> bool {
        let session = self.sessions.get(&session);
        session.is_some_and(|session| session.closed_at.is_none())
    }

    /// Returns the sessions that have not ended.
    pub fn live_sessions(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.sessions.keys().copied();
        sessions.filter(|session| self.is_live(*session))
    }

    /// All nodes that there are now.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &Node)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(path, versions)| Some((&**path, versions.last()?.1.as_ref()?)))
    }

    /// The next transaction.
    ///
    /// # Errors
    /// When nobody can have agreed on it: it does what was done before, or what cannot be done.
    pub fn push(&mut self, zxid: Zxid, bytes: &Bytes) -> Result<(), String> {
        let (header, txn, _) =
            decode_txn(bytes).map_err(|error| format!("I3: {zxid} cannot be read: {error}"))?;
        if header.zxid != zxid || zxid <= self.last_zxid {
            return Err(format!(
                "I3: {} stands at {zxid}, behind {}",
                header.zxid, self.last_zxid
            ));
        }
        self.last_zxid = zxid;
        let session = header.client_id;
        // The leader's own transactions have no positive cxid.
        if header.cxid.0 > 0 && !self.requests.insert((session, header.cxid)) {
            return Err(format!(
                "I3: {zxid} is done for request {} of session {session}, as another one before",
                header.cxid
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
                Some(_) => Err(format!("begins session {session} again")),
            },
            Txn::CloseSession { paths } => {
                let closing = self.sessions.get_mut(&session);
                let Some(closing) = closing.filter(|session| session.closed_at.is_none()) else {
                    return Err(format!("ends session {session}, which does not live"));
                };
                closing.closed_at = Some(zxid);
                let mut ephemerals = std::mem::take(&mut closing.ephemerals);
                for path in paths.iter().flatten() {
                    if !ephemerals.remove(path.or_empty()) {
                        let path = path.or_empty();
                        return Err(format!("deletes {path}, which {session} does not own"));
                    }
                    self.delete(zxid, path.or_empty())?;
                }
                // Whatever the list says: nothing of a session outlives it.
                ephemerals
                    .iter()
                    .try_for_each(|path| self.delete(zxid, path))
            }
            Txn::Create(create) | Txn::Create2(create) => self.create(zxid, session, create),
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
            other => Err(format!("is {other:?}, which nobody asks for here")),
        }
    }

    fn record_change(&mut self, zxid: Zxid, kind: ChangeKind, path: &str) {
        let path = path.into();
        self.changes.push(Change { zxid, kind, path });
    }

    /// No data are written twice, as no client does that.
    fn record_data(&mut self, zxid: Zxid, data: Option<&Bytes>) -> Result<(), String> {
        let data = data.filter(|data| !data.is_empty());
        match data.and_then(|data| self.zxid_by_data.insert(data.clone(), zxid)) {
            None => Ok(()),
            Some(earlier) => Err(format!("writes what {earlier} has written")),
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
            return Err(format!("creates {path}, which is there"));
        }
        let parent_path = parent(path);
        if parent_path != "/" && self.node(parent_path, zxid).is_none() {
            return Err(format!("creates {path}, and its parent is not there"));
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
                        "creates {path} for session {session}, which does not live (I8)"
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
            return Err(format!("deletes {path}, which is not there"));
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
            return Err(format!("changes {path}, which is not there"));
        };
        change(&mut node);
        let versions = self.nodes.entry(path.into()).or_default();
        versions.push((zxid, Some(node)));
        Ok(())
    }

    /// The list of the parent of `path` changes.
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
