//! The audit log, in Apache ZooKeeper's format of tab-separated `key=value` pairs.
//!
//! A write is logged by the server that received it, when its transaction is applied and before the
//! reply is sent. The request is remembered apart from its connection, so that a client cannot hide
//! a write by disconnecting. If this server loses track of a request, the result is `invoked`.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{MultiOp, Request, RequestHeader};
use zk_proto::txn::{Txn, decode_txn};
use zk_proto::{Acl, CreateMode, Id, OpCode, Perms, SessionId, Xid, Zxid};

use super::classify::created_path;
use crate::state::tree::{DataTree, acl};

/// The `tracing` target of audit records.
pub const AUDIT_TARGET: &str = "audit";
/// The total size of the `digest` user names in a record, after escaping.
const MAX_DIGEST_NAMES_BYTES: usize = 256;

/// How a request's transaction is recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TxnId {
    Prepared(Zxid),
    Forwarded(Xid),
}

/// The fields of a record that describe one operation.
#[derive(Debug, Default)]
pub(crate) struct Operation {
    name: &'static str,
    path: Option<String>,
    mode: Option<&'static str>,
    acl: Option<String>,
}

/// A write request and its sender.
#[derive(Debug)]
pub(crate) struct AuditedWrite {
    session: SessionId,
    ids: Arc<[Id]>,
    is_multi: bool,
    /// One entry per operation; `None` for a check.
    operations: Vec<Option<Operation>>,
}

/// The writes whose outcome is not known yet, in the order in which each session sent them.
#[derive(Debug, Default)]
pub(crate) struct AuditLog {
    pending: BTreeMap<SessionId, VecDeque<(TxnId, AuditedWrite)>>,
}

impl AuditLog {
    pub(crate) fn on_submitted(&mut self, id: TxnId, write: AuditedWrite) {
        self.pending
            .entry(write.session)
            .or_default()
            .push_back((id, write));
    }

    /// Logs the forwarded requests that a closing connection will not send.
    pub(crate) fn on_abandoned(&mut self, session: SessionId, mut cxids: Vec<Xid>) {
        cxids.sort_unstable_by_key(|cxid| cxid.0);
        self.abandon(session, |id| {
            matches!(id, TxnId::Forwarded(cxid) if cxids.binary_search_by_key(&cxid.0, |cxid| cxid.0).is_ok())
        });
    }

    /// Logs all pending requests, when their transactions will not be applied one by one.
    pub(crate) fn abandon_all(&mut self) {
        for (_, write) in std::mem::take(&mut self.pending).into_values().flatten() {
            write.log_as_requested("invoked");
        }
    }

    /// Logs the pending requests of a session that has ended.
    pub(crate) fn abandon_session(&mut self, session: SessionId) {
        self.abandon(session, |_| true);
    }

    fn abandon(&mut self, session: SessionId, is_abandoned: impl Fn(TxnId) -> bool) {
        if let Some(writes) = self.pending.get_mut(&session) {
            writes.retain(|(id, write)| {
                if is_abandoned(*id) {
                    write.log_as_requested("invoked");
                }
                !is_abandoned(*id)
            });
            if writes.is_empty() {
                self.pending.remove(&session);
            }
        }
    }

    /// Logs a transaction that is about to be applied to `tree`.
    pub(crate) fn on_committed(&mut self, payload: &Bytes, tree: &DataTree) {
        let Ok((header, txn, _)) = decode_txn(payload) else {
            return;
        };
        let session = header.client_id;
        let log_deletion = |path: &str| {
            let operation = Operation::on("ephemeralZNodeDeletionOnSessionCloseOrExpire", path);
            log(session, &[], &operation, "success");
        };
        match &txn {
            Txn::CloseSession { .. } => {
                tree.ephemerals(session).for_each(log_deletion);
                self.abandon_session(session);
            }
            _ => {
                let ids = [TxnId::Prepared(header.zxid), TxnId::Forwarded(header.cxid)];
                if let Some(write) = self.take(session, ids) {
                    write.log_outcome(&txn);
                }
            }
        }
    }

    fn take(&mut self, session: SessionId, ids: [TxnId; 2]) -> Option<AuditedWrite> {
        let writes = self.pending.get_mut(&session)?;
        let index = writes.iter().position(|(id, _)| ids.contains(id))?;
        // A session's writes commit in order, so the earlier ones were lost.
        for (_, lost) in writes.drain(..index) {
            lost.log_as_requested("failure");
        }
        let (_, write) = writes.pop_front()?;
        if writes.is_empty() {
            self.pending.remove(&session);
        }
        Some(write)
    }
}

impl AuditedWrite {
    /// Describes a request frame. Returns `None` unless it is a well-formed write.
    pub(crate) fn new(session: SessionId, ids: &Arc<[Id]>, frame: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(frame, "Request");
        let op = RequestHeader::decode(&mut reader).ok()?.op;
        let operations = match op {
            OpCode::MULTI => {
                let operations = std::iter::from_fn(|| MultiOp::decode_next(&mut reader).ok()?);
                operations.map(Operation::of_multi).collect()
            }
            _ => vec![Operation::of(Request::decode(op, &mut reader).ok()?)],
        };
        // This also skips the clients' quorum heartbeats, which are multis of one check.
        operations.iter().any(Option::is_some).then(|| Self {
            session,
            ids: Arc::clone(ids),
            is_multi: op == OpCode::MULTI,
            operations,
        })
    }

    fn log_outcome(mut self, txn: &Txn<'_>) {
        let txns = match txn {
            Txn::Multi(txns) => txns,
            txn => std::slice::from_ref(txn),
        };
        if txns.iter().any(|txn| matches!(txn, Txn::Error(_))) {
            return self.log_rejection();
        }
        for (operation, txn) in self.operations.iter_mut().zip(txns) {
            if let (Some(operation), Some(path)) = (operation, created_path(txn)) {
                operation.path = Some(path.or_empty().to_owned());
            }
        }
        self.log_as_requested("success");
    }

    pub(crate) fn log_rejection(&self) {
        self.log_as_requested("failure");
    }

    fn log_as_requested(&self, result: &str) {
        if self.is_multi && result == "failure" {
            return log(
                self.session,
                &self.ids,
                &Operation::named("multiOperation"),
                result,
            );
        }
        for operation in self.operations.iter().flatten() {
            log(self.session, &self.ids, operation, result);
        }
    }
}

impl Operation {
    pub(crate) fn named(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    fn on(name: &'static str, path: &str) -> Self {
        Self {
            path: Some(path.to_owned()),
            ..Self::named(name)
        }
    }

    fn create(path: &str, flags: i32) -> Self {
        let mode = CreateMode::from_flags(flags).map(|mode| match mode {
            CreateMode::Persistent => "persistent",
            CreateMode::PersistentSequential => "persistent_sequential",
            CreateMode::Ephemeral => "ephemeral",
            CreateMode::EphemeralSequential => "ephemeral_sequential",
            CreateMode::Container => "container",
            _ if mode.is_sequential() => "persistent_sequential_with_ttl",
            _ => "persistent_with_ttl",
        });
        Self {
            mode,
            ..Self::on("create", path)
        }
    }

    fn of(request: Request<'_>) -> Option<Self> {
        Some(match request {
            Request::Create(create) => Self::create(create.path.or_empty(), create.flags),
            Request::CreateTtl(create) => Self::create(create.path.or_empty(), create.flags),
            Request::Delete(delete) => Self::on("delete", delete.path.or_empty()),
            Request::SetData(set) => Self::on("setData", set.path.or_empty()),
            Request::SetAcl(set) => Self {
                acl: Some(format_acl(set.acl.as_deref().unwrap_or_default())),
                ..Self::on("setAcl", set.path.or_empty())
            },
            Request::Reconfig(_) => Self::named("reconfig"),
            _ => return None,
        })
    }

    fn of_multi(operation: MultiOp<'_>) -> Option<Self> {
        Self::of(match operation {
            MultiOp::Create(create)
            | MultiOp::Create2(create)
            | MultiOp::CreateContainer(create) => Request::Create(create),
            MultiOp::CreateTtl(create) => Request::CreateTtl(create),
            MultiOp::Delete(delete) => Request::Delete(delete),
            MultiOp::SetData(set) => Request::SetData(set),
            _ => return None,
        })
    }
}

/// Formats an ACL as `scheme:id:perms` entries, with digest hashes masked.
fn format_acl(list: &[Acl]) -> String {
    let perms = [
        Perms::CREATE,
        Perms::DELETE,
        Perms::READ,
        Perms::WRITE,
        Perms::ADMIN,
    ];
    let entries = acl::masked(list).into_iter().map(|entry| {
        let granted = perms.iter().zip("cdrwa".chars());
        let granted = granted.filter(|(perm, _)| entry.perms.intersects(**perm));
        let letters: String = granted.map(|(_, letter)| letter).collect();
        // `zkCli.sh` users often write `auth:user:password`, and the server ignores that id.
        let id = if entry.id.scheme == "auth" {
            ""
        } else {
            &entry.id.id
        };
        format!("{}:{id}:{letters}", entry.id.scheme)
    });
    entries.collect::<Vec<_>>().join(",")
}

/// Lists the users of `ids`, newest first.
///
/// A client can claim any `digest` user name, and every record repeats it. Those names are therefore
/// truncated, which cannot hide a verified identity.
fn format_users(ids: &[Id]) -> String {
    let (mut users, mut budget) = (Vec::new(), MAX_DIGEST_NAMES_BYTES);
    for id in ids.iter().rev() {
        match &*id.scheme {
            "super" => {}
            "digest" if budget == 0 => {}
            "digest" => {
                let mut name = String::new();
                for char in id.id.chars().take_while(|char| *char != ':') {
                    budget = budget.saturating_sub(char.escape_default().len());
                    if budget == 0 {
                        name.push_str("...");
                        break;
                    }
                    name.push(char);
                }
                users.push(name);
            }
            _ => users.push(id.id.to_string()),
        }
    }
    users.join(",")
}

/// Logs one record. Fields that do not apply are omitted.
pub(crate) fn log(session: SessionId, ids: &[Id], operation: &Operation, result: &str) {
    let users = Some(format_users(ids)).filter(|users| !users.is_empty());
    let session = (session != SessionId(0)).then(|| session.to_string());
    let ip = ids.iter().find(|id| id.scheme == "ip");
    let fields = [
        ("session", session.as_deref()),
        ("user", users.as_deref()),
        ("ip", ip.map(|ip| &*ip.id)),
        ("operation", Some(operation.name)),
        ("znode", operation.path.as_deref()),
        ("znode_type", operation.mode),
        ("acl", operation.acl.as_deref()),
        ("result", Some(result)),
    ];
    let mut record = String::new();
    for (key, value) in fields
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
    {
        // Writing to a `String` cannot fail.
        let _ = write!(
            record,
            "{}{key}=",
            if record.is_empty() { "" } else { "\t" }
        );
        // Escape everything that could start another field or line (CVE-2026-84439).
        for char in value.chars() {
            if char.is_control() || matches!(char, '\\' | '\u{2028}' | '\u{2029}') {
                record.extend(char.escape_default());
            } else {
                record.push(char);
            }
        }
    }
    tracing::info!(target: AUDIT_TARGET, "{record}");
}
