//! Validation shared by all writes: node lookup, permissions, ACLs, quotas and size limits.

use std::ops::Range;

use zk_proto::jute::Encode;
use zk_proto::quota::{self, StatsTrack};
use zk_proto::session::{CreateRequest, CreateTtlRequest, Request};
use zk_proto::txn::{Txn, TxnDigest};
use zk_proto::{Acl, ErrorCode, Id, OpCode, Perms, SessionId, Zxid};

use super::outstanding::{NodeView, PreparedOp, RecordEntry, SharedAcl, Slot, normalize_root};
use super::{Prep, Work};
use crate::state::tree::{DataTree, acl, split_path};
use crate::state::work::MAX_WORK_ITEMS_PER_REQUEST;

/// The context for preparing one transaction, including the client's session and the assigned zxid.
pub(crate) struct PrepContext<'a> {
    /// The current data tree. It does not include the changes of outstanding transactions.
    pub(crate) tree: &'a DataTree,
    pub(crate) session: SessionId,
    /// Whether the session may still write. `false` once the session is closing.
    pub(crate) is_session_alive: bool,
    pub(crate) is_session_local: bool,
    pub(crate) ids: &'a [Id],
    pub(crate) zab: Option<&'a zk_zab::Member>,
    pub(crate) zxid: Zxid,
    /// The value of the work counter before this request, used to measure the request's cost.
    pub(crate) work_at_start: Work,
}

impl PrepContext<'_> {
    pub(crate) fn check_session(&self) -> Result<(), ErrorCode> {
        if self.is_session_alive {
            Ok(())
        } else {
            Err(ErrorCode::SESSION_EXPIRED)
        }
    }
}

impl Prep {
    /// Rejects a request whose transaction is too large or too expensive to prepare.
    ///
    /// Even a small request can exceed these limits. An `auth` ACL entry expands to all of the
    /// client's identities, and each operation may have to scan a long ACL.
    pub(crate) fn check_size(&self, ctx: &PrepContext<'_>) -> Result<(), ErrorCode> {
        // Include the digest that is appended later.
        if self.scratch.len() + TxnDigest::LENGTH > self.config.max_txn_bytes
            || self.work.since(ctx.work_at_start).items > MAX_WORK_ITEMS_PER_REQUEST
        {
            return Err(ErrorCode::MARSHALLING_ERROR);
        }
        Ok(())
    }

    pub(crate) fn prepare(
        &mut self,
        ctx: &PrepContext<'_>,
        op: OpCode,
        request: Request<'_>,
    ) -> Result<PreparedOp, ErrorCode> {
        match request {
            Request::Create(create) => self.prepare_create(ctx, op, create, -1),
            Request::CreateTtl(create) => {
                let (create, ttl) = split_ttl(create);
                self.prepare_create(ctx, op, create, ttl)
            }
            Request::Delete(delete) => self.prepare_delete(ctx, delete),
            Request::SetData(set) => self.prepare_set_data(ctx, set),
            Request::SetAcl(set) => self.prepare_set_acl(ctx, set),
            Request::Reconfig(request) => self.prepare_reconfig(ctx, &request),
            // Only servers may issue deleteContainer. Apache ZooKeeper 3.9 executes it for any
            // client, while 3.8 rejects it with this code.
            Request::Path(_) => Err(ErrorCode::BAD_ARGUMENTS),
            // This is a second closeSession, sent while the first is still in flight.
            _ => Err(ErrorCode::SESSION_EXPIRED),
        }
    }

    /// Looks up the node at `path`.
    ///
    /// Returns the node's [`RecordEntry`] and the state that the node will have once all
    /// outstanding transactions have been applied.
    pub(crate) fn lookup(&self, tree: &DataTree, path: &str) -> (RecordEntry, Option<NodeView>) {
        let path = normalize_root(path);
        let hash = tree.hash(path);
        match self.changes.find(path, hash) {
            Some(slot) => self.lookup_slot(slot),
            None => (RecordEntry::Vacant(hash), applied_view(tree, path, hash)),
        }
    }

    fn lookup_slot(&self, slot: Slot) -> (RecordEntry, Option<NodeView>) {
        let view = self.changes.view(slot).cloned();
        (RecordEntry::Occupied(slot), view)
    }

    /// Like [`lookup`](Self::lookup), but checks the cached parent node first.
    ///
    /// The cache helps because consecutive requests often have the same parent.
    pub(crate) fn lookup_parent(
        &self,
        tree: &DataTree,
        path: &str,
    ) -> (RecordEntry, Option<NodeView>) {
        match self.changes.find_cached_parent(normalize_root(path)) {
            Some(slot) => self.lookup_slot(slot),
            None => self.lookup(tree, path),
        }
    }

    pub(crate) fn check_acl(
        &mut self,
        view: &NodeView,
        needed: Perms,
        ids: &[Id],
    ) -> Result<(), ErrorCode> {
        let Some(acl_list) = view.acl.as_ref().filter(|_| !self.config.skip_acl) else {
            return Ok(());
        };
        self.work.add_acl_check(acl_list.len(), ids.len());
        if acl::allows(acl_list, needed, ids, &self.config.access) {
            Ok(())
        } else {
            Err(ErrorCode::NO_AUTH)
        }
    }

    /// Validates and normalizes a requested ACL.
    ///
    /// Returns the ACL in two forms: a list to write to the log, and a shared reference to store in
    /// the node.
    pub(crate) fn fix_up_acl(
        &self,
        ctx: &PrepContext<'_>,
        acl_list: Option<Vec<Acl>>,
    ) -> Result<(Vec<Acl>, SharedAcl), ErrorCode> {
        match acl_list {
            // Fast path. Almost every create uses the open ACL, which needs no normalization.
            Some(acl_list) if acl::is_open(&acl_list) => Ok((acl_list, None)),
            acl_list => {
                let acl_list = acl::fix_up(
                    acl_list.as_deref(),
                    ctx.ids,
                    self.config.digest_auth,
                    &self.config.access,
                )
                .ok_or(ErrorCode::INVALID_ACL)?;
                let shared =
                    (!acl::is_open(&acl_list)).then(|| ctx.tree.acls().get_shared(&acl_list));
                Ok((acl_list, shared))
            }
        }
    }

    /// Encodes an operation into the transaction payload.
    ///
    /// If the operation contains node data, returns the byte range of that data within the payload.
    pub(crate) fn encode_op(&mut self, txn: &Txn<'_>) -> Option<Range<usize>> {
        let start = self.scratch.len();
        txn.encode(&mut self.scratch);
        txn.data_range()
            .map(|range| start + range.start..start + range.end)
    }

    /// Checks that a write does not exceed the hard quota limits that apply to `path`.
    ///
    /// The current usage is based only on transactions that have already been applied. A multi can
    /// therefore exceed the quota, as it can in Apache ZooKeeper.
    pub(crate) fn check_quota(
        &mut self,
        tree: &DataTree,
        path: &str,
        count: i64,
        bytes: i64,
    ) -> Result<(), ErrorCode> {
        if !self.config.enforce_quota {
            return Ok(());
        }
        let Some(subject) = tree.quotas().covering(path) else {
            return Ok(());
        };
        let mut bytes_read = 0;
        let mut read_track = |name| {
            let id = tree.find(&quota::quota_node_path(subject, name))?;
            let text = tree.node(id).data().unwrap_or_default();
            bytes_read += text.len().min(512);
            Some(StatsTrack::parse(text))
        };
        let (Some(limits), Some(used)) = (
            read_track(quota::LIMITS_NODE),
            read_track(quota::STATS_NODE),
        ) else {
            return Ok(());
        };
        // Clients can write the quota nodes, so account for the cost of parsing them.
        self.work.add(bytes_read / 20, 0);
        // Clients can write to the quota nodes, so the sum may overflow. Use wrapping arithmetic to
        // match Java and the code that applies the write.
        let exceeded = |limit: i64, used: i64, delta: i64| {
            limit > -1 && delta != 0 && used.wrapping_add(delta) > limit
        };
        if exceeded(limits.count_hard, used.count, count)
            || exceeded(limits.bytes_hard, used.bytes, bytes)
        {
            return Err(ErrorCode::QUOTA_EXCEEDED);
        }
        Ok(())
    }
}

/// Returns a node's current state in the tree, ignoring outstanding transactions.
pub(crate) fn applied_view(tree: &DataTree, path: &str, hash: u64) -> Option<NodeView> {
    let id = tree.find_hashed(path, hash)?;
    let node = tree.node(id);
    Some(NodeView {
        version: node.stat.version,
        aversion: node.stat.aversion,
        cversion: node.stat.cversion,
        children: node.child_count(),
        acl: tree.acl_unless_open(id),
        ephemeral_owner: tree.owner(id).client_visible(),
        data_length: i64::from(node.data_length()),
    })
}

/// Returns the parent of `path` by splitting the string, without fully validating the path.
pub(crate) fn parent_of(path: &str) -> Result<&str, ErrorCode> {
    match split_path(path) {
        Some((parent, _)) if !path.contains('\0') => Ok(parent),
        _ => Err(ErrorCode::BAD_ARGUMENTS),
    }
}

/// Checks that the `expected` version matches the `current` one. An expected version of -1 matches
/// any version.
pub(crate) fn check_version(current: i32, expected: i32) -> Result<(), ErrorCode> {
    if expected == -1 || expected == current {
        Ok(())
    } else {
        Err(ErrorCode::BAD_VERSION)
    }
}

/// Splits a createTTL request into a plain create request and its TTL in milliseconds.
pub(crate) fn split_ttl(request: CreateTtlRequest<'_>) -> (CreateRequest<'_>, i64) {
    let CreateTtlRequest {
        path,
        data,
        acl,
        flags,
        ttl,
    } = request;
    let create = CreateRequest {
        path,
        data,
        acl,
        flags,
    };
    (create, ttl)
}
