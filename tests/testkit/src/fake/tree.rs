//! The fake server's data tree.
//!
//! It maintains stats and sequence numbers, and validates requests in the same order as ZooKeeper.

#![expect(clippy::unwrap_used, reason = "a broken test server should panic")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::session::{
    AclResponse, Children2Response, CreateResponse, EventType, GetDataResponse, MultiOp,
    MultiResult, Request, StatResponse,
};
use zk_proto::{Acl, CreateMode, ErrorCode, OpCode, SessionId, Stat, Zxid};

/// A node in the fake server's tree.
#[derive(Clone, Debug)]
pub struct Node {
    /// The node's data.
    pub data: Bytes,
    /// The node's ACL, which is stored but not enforced.
    pub acl: Vec<Acl>,
    /// The node's `Stat`, without the computed fields.
    ///
    /// `num_children`, `data_length` and `cversion` are zero here; [`Tree::stat`] computes them.
    pub stat: Stat,
    /// The mode that the node was created with.
    pub mode: CreateMode,
    children_created: i32,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) kind: EventType,
    pub(super) path: String,
}

/// A data tree, with a queue of watch events that have not been sent yet.
#[derive(Clone, Debug)]
pub struct Tree {
    /// All nodes, keyed by path.
    pub nodes: BTreeMap<String, Node>,
    /// The zxid of the last transaction.
    pub zxid: Zxid,
    events: Vec<Event>,
    in_multi: bool,
}

impl Default for Tree {
    fn default() -> Self {
        let root = Node {
            data: Bytes::new(),
            acl: vec![Acl::open_unsafe()],
            stat: Stat::default(),
            mode: CreateMode::Persistent,
            children_created: 0,
        };
        Self {
            nodes: BTreeMap::from([("/".to_owned(), root)]),
            zxid: Zxid(1),
            events: Vec::new(),
            in_multi: false,
        }
    }
}

pub(super) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((parent, _)) => parent,
    }
}

pub(super) fn is_at_or_below(path: &str, root: &str) -> bool {
    root == "/"
        || path
            .strip_prefix(root)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn encoded(record: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    record.encode(&mut out);
    out.freeze()
}

impl Tree {
    pub(super) fn begin_multi(&mut self) {
        self.zxid.0 += 1;
        self.in_multi = true;
    }

    pub(super) fn commit_multi(&mut self) {
        self.in_multi = false;
    }

    fn next_zxid(&mut self) -> Zxid {
        if !self.in_multi {
            self.zxid.0 += 1;
        }
        self.zxid
    }

    pub(super) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns a node's `Stat`, or `None` if the node does not exist.
    #[must_use]
    pub fn stat(&self, path: &str) -> Option<Stat> {
        let node = self.nodes.get(path)?;
        let children = i32::try_from(self.children(path).len()).unwrap();
        let length = i32::try_from(node.data.len()).unwrap();
        Some(Stat {
            num_children: children,
            data_length: length,
            cversion: 2 * node.children_created - children,
            ..node.stat
        })
    }

    /// Returns the sorted names of a node's children.
    #[must_use]
    pub fn children(&self, path: &str) -> Vec<String> {
        let prefix = if path == "/" {
            "/".to_owned()
        } else {
            format!("{path}/")
        };
        let descendants = self
            .nodes
            .keys()
            .filter_map(|node| node.strip_prefix(&prefix));
        descendants
            .filter(|name| !name.is_empty() && !name.contains('/'))
            .map(str::to_owned)
            .collect()
    }

    /// Creates a node and returns its path, including any sequence number.
    ///
    /// If the node is ephemeral, `session` becomes its owner.
    ///
    /// # Errors
    /// Returns `NoNode`, `NodeExists` or `NoChildrenForEphemerals` in the same cases as a real
    /// server.
    pub fn create(
        &mut self,
        path: &str,
        data: impl Into<Bytes>,
        mode: CreateMode,
        session: i64,
    ) -> Result<String, ErrorCode> {
        let zxid = self.next_zxid();
        let parent_path = parent(path).to_owned();
        let suffix = self
            .nodes
            .get(&parent_path)
            .ok_or(ErrorCode::NO_NODE)?
            .children_created;
        let path = if mode.is_sequential() {
            format!("{path}{suffix:010}")
        } else {
            path.to_owned()
        };
        if self.nodes.contains_key(&path) {
            return Err(ErrorCode::NODE_EXISTS);
        }
        let parent_node = self.nodes.get_mut(&parent_path).unwrap();
        if parent_node.mode.is_ephemeral() {
            return Err(ErrorCode::NO_CHILDREN_FOR_EPHEMERALS);
        }
        parent_node.children_created += 1;
        parent_node.stat.pzxid = zxid;
        let ephemeral_owner = if mode.is_ephemeral() { session } else { 0 };
        let stat = Stat {
            czxid: zxid,
            mzxid: zxid,
            pzxid: zxid,
            ephemeral_owner: SessionId(ephemeral_owner),
            ..Stat::default()
        };
        let node = Node {
            data: data.into(),
            acl: vec![Acl::open_unsafe()],
            stat,
            mode,
            children_created: 0,
        };
        self.nodes.insert(path.clone(), node);
        self.events.push(Event {
            kind: EventType::NODE_CREATED,
            path: path.clone(),
        });
        Ok(path)
    }

    /// Deletes a node if its version matches. A `version` of `-1` matches any version.
    ///
    /// # Errors
    /// Returns `NoNode`, `BadVersion` or `NotEmpty` in the same cases as a real server.
    pub fn delete(&mut self, path: &str, version: i32) -> Result<(), ErrorCode> {
        let zxid = self.next_zxid();
        let node = self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
        if version != -1 && node.stat.version != version {
            return Err(ErrorCode::BAD_VERSION);
        }
        if !self.children(path).is_empty() {
            return Err(ErrorCode::NOT_EMPTY);
        }
        self.nodes.remove(path);
        self.nodes.get_mut(parent(path)).unwrap().stat.pzxid = zxid;
        self.events.push(Event {
            kind: EventType::NODE_DELETED,
            path: path.to_owned(),
        });
        Ok(())
    }

    /// Sets a node's data if its version matches. A `version` of `-1` matches any version.
    ///
    /// # Errors
    /// Returns `NoNode` or `BadVersion` in the same cases as a real server.
    pub fn set(
        &mut self,
        path: &str,
        data: impl Into<Bytes>,
        version: i32,
    ) -> Result<Stat, ErrorCode> {
        let zxid = self.next_zxid();
        let node = self.nodes.get_mut(path).ok_or(ErrorCode::NO_NODE)?;
        if version != -1 && node.stat.version != version {
            return Err(ErrorCode::BAD_VERSION);
        }
        node.data = data.into();
        node.stat.version += 1;
        node.stat.mzxid = zxid;
        self.events.push(Event {
            kind: EventType::NODE_DATA_CHANGED,
            path: path.to_owned(),
        });
        Ok(self.stat(path).unwrap())
    }

    fn check(&self, path: &str, version: i32) -> Result<(), ErrorCode> {
        let node = self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
        if version == -1 || node.stat.version == version {
            Ok(())
        } else {
            Err(ErrorCode::BAD_VERSION)
        }
    }

    pub(super) fn close_session(&mut self, session: i64) {
        let owned = self
            .nodes
            .iter()
            .filter(|(_, node)| node.stat.ephemeral_owner.0 == session);
        for path in owned.map(|(path, _)| path.clone()).collect::<Vec<_>>() {
            self.delete(&path, -1).unwrap();
        }
    }

    pub(super) fn reap_ephemerals(&mut self, live: &BTreeSet<i64>) {
        let owners: BTreeSet<i64> = self
            .nodes
            .values()
            .map(|node| node.stat.ephemeral_owner.0)
            .collect();
        for owner in owners
            .into_iter()
            .filter(|owner| *owner != 0 && !live.contains(owner))
        {
            self.close_session(owner);
        }
    }

    pub(super) fn ephemerals(&self, session: i64, prefix: &str) -> Vec<String> {
        let owned = self.nodes.iter().filter(|(path, node)| {
            node.stat.ephemeral_owner.0 == session && path.starts_with(prefix)
        });
        owned.map(|(path, _)| path.clone()).collect()
    }

    pub(super) fn descendant_count(&self, path: &str) -> Result<i32, ErrorCode> {
        self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
        Ok(i32::try_from(
            self.nodes
                .keys()
                .filter(|node| is_at_or_below(node, path))
                .count()
                - 1,
        )
        .unwrap())
    }

    pub(super) fn acl(&self, path: &str) -> Result<Bytes, ErrorCode> {
        let node = self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
        Ok(encoded(&AclResponse {
            acl: Some(node.acl.clone()),
            stat: self.stat(path).unwrap(),
        }))
    }

    pub(super) fn read(&self, op: OpCode, path: &str) -> Result<Bytes, ErrorCode> {
        let node = self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
        let stat = self.stat(path).unwrap();
        Ok(match op {
            OpCode::EXISTS => encoded(&StatResponse { stat }),
            OpCode::GET_DATA => encoded(&GetDataResponse {
                data: Some(node.data.clone()),
                stat,
            }),
            _ => {
                let children = Some(self.children(path).into_iter().map(Into::into).collect());
                encoded(&Children2Response { children, stat })
            }
        })
    }

    pub(super) fn write(
        &mut self,
        session: i64,
        op: OpCode,
        request: &Request<'_>,
    ) -> Result<Bytes, ErrorCode> {
        let created = |tree: &Self, path: String| {
            let stat = tree.stat(&path).unwrap();
            encoded(&CreateResponse {
                path: path.into(),
                stat,
            })
        };
        match request {
            Request::Create(r) => {
                let mode = CreateMode::from_flags(r.flags)
                    .filter(|mode| !mode.is_ttl())
                    .ok_or(ErrorCode::BAD_ARGUMENTS)?;
                assert_eq!(
                    op == OpCode::CREATE_CONTAINER,
                    mode == CreateMode::Container
                );
                let path = self.create(
                    r.path.or_empty(),
                    r.data.clone().unwrap_or_default(),
                    mode,
                    session,
                )?;
                self.nodes.get_mut(&path).unwrap().acl = r.acl.clone().unwrap();
                Ok(created(self, path))
            }
            Request::CreateTtl(r) => {
                let mode = CreateMode::from_flags(r.flags)
                    .filter(|mode| mode.is_ttl())
                    .ok_or(ErrorCode::BAD_ARGUMENTS)?;
                assert!(r.ttl > 0);
                let path = self.create(
                    r.path.or_empty(),
                    r.data.clone().unwrap_or_default(),
                    mode,
                    session,
                )?;
                Ok(created(self, path))
            }
            Request::Delete(r) => self
                .delete(r.path.or_empty(), r.version)
                .map(|()| Bytes::new()),
            Request::SetData(r) => {
                let stat = self.set(
                    r.path.or_empty(),
                    r.data.clone().unwrap_or_default(),
                    r.version,
                )?;
                Ok(encoded(&StatResponse { stat }))
            }
            Request::SetAcl(r) => {
                self.next_zxid();
                let path = r.path.or_empty();
                let node = self.nodes.get_mut(path).ok_or(ErrorCode::NO_NODE)?;
                if r.version != -1 && node.stat.aversion != r.version {
                    return Err(ErrorCode::BAD_VERSION);
                }
                node.acl = r.acl.clone().unwrap();
                node.stat.aversion += 1;
                Ok(encoded(&StatResponse {
                    stat: self.stat(path).unwrap(),
                }))
            }
            _ => Err(ErrorCode::UNIMPLEMENTED),
        }
    }

    pub(super) fn multi_op(
        &mut self,
        session: i64,
        op: &MultiOp<'_>,
    ) -> Result<MultiResult<'static>, ErrorCode> {
        match op {
            MultiOp::Create(r) | MultiOp::Create2(r) | MultiOp::CreateContainer(r) => {
                let mode = CreateMode::from_flags(r.flags).ok_or(ErrorCode::BAD_ARGUMENTS)?;
                let path = self.create(
                    r.path.or_empty(),
                    r.data.clone().unwrap_or_default(),
                    mode,
                    session,
                )?;
                self.nodes.get_mut(&path).unwrap().acl = r.acl.clone().unwrap();
                let stat = self.stat(&path).unwrap();
                // Like ZooKeeper 3.8, return a plain create result without a `Stat` for create2.
                // Containers still get a `Stat`, so tests cover both result types.
                Ok(match op {
                    MultiOp::CreateContainer(_) => MultiResult::Create2(path.into(), stat),
                    _ => MultiResult::Create(path.into()),
                })
            }
            MultiOp::Delete(r) => self
                .delete(r.path.or_empty(), r.version)
                .map(|()| MultiResult::Delete),
            MultiOp::SetData(r) => self
                .set(
                    r.path.or_empty(),
                    r.data.clone().unwrap_or_default(),
                    r.version,
                )
                .map(MultiResult::SetData),
            MultiOp::Check(r) => self
                .check(r.path.or_empty(), r.version)
                .map(|()| MultiResult::Check),
            _ => Err(ErrorCode::MARSHALLING_ERROR),
        }
    }

    pub(super) fn multi_read(&self, op: &MultiOp<'_>) -> Result<MultiResult<'static>, ErrorCode> {
        match op {
            MultiOp::GetData(r) => {
                let path = r.path.or_empty();
                let node = self.nodes.get(path).ok_or(ErrorCode::NO_NODE)?;
                Ok(MultiResult::GetData(
                    Some(node.data.clone()),
                    self.stat(path).unwrap(),
                ))
            }
            MultiOp::GetChildren(r) => {
                self.nodes
                    .get(r.path.or_empty())
                    .ok_or(ErrorCode::NO_NODE)?;
                Ok(MultiResult::GetChildren(Some(
                    self.children(r.path.or_empty())
                        .into_iter()
                        .map(Into::into)
                        .collect(),
                )))
            }
            _ => Err(ErrorCode::MARSHALLING_ERROR),
        }
    }
}
