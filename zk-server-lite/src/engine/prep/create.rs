//! Validates create requests and turns them into transactions.

use zk_proto::create_mode::MAX_TTL_MS;
use zk_proto::path::check_path;
use zk_proto::session::CreateRequest;
use zk_proto::txn::{CreateContainerTxn, CreateTtlTxn, CreateTxn, Txn};
use zk_proto::{CreateMode, EphemeralOwner, ErrorCode, OpCode, Perms, SessionId};

use super::Prep;
use super::checks::{PrepContext, parent_of};
use super::outstanding::{NodeView, PreparedOp};
use crate::state::tree::split_path;

impl Prep {
    pub(crate) fn prepare_create(
        &mut self,
        ctx: &PrepContext<'_>,
        op: OpCode,
        request: CreateRequest<'_>,
        ttl: i64,
    ) -> Result<PreparedOp, ErrorCode> {
        let CreateRequest {
            path,
            data,
            acl,
            flags,
        } = request;
        let mode = CreateMode::from_flags(flags).ok_or(ErrorCode::BAD_ARGUMENTS)?;
        if mode.is_ttl() && !self.config.extended_types {
            return Err(ErrorCode::UNIMPLEMENTED);
        }
        // Reject a createTTL with a non-TTL mode. Apache ZooKeeper accepts one and then crashes
        // when applying it.
        let is_ttl_valid = if mode.is_ttl() {
            (1..=MAX_TTL_MS).contains(&ttl)
        } else {
            ttl < 0
        };
        if !is_ttl_valid || mode.is_ttl() != (op == OpCode::CREATE_TTL) {
            return Err(ErrorCode::BAD_ARGUMENTS);
        }
        ctx.check_session()?;
        // The opcode, not the mode, determines whether the node is a container. Only create and
        // create2 requests can create ephemeral nodes.
        let ephemeral = mode.is_ephemeral() && op != OpCode::CREATE_CONTAINER;
        // No closeSession transaction would ever delete the node.
        if ephemeral && ctx.is_session_local {
            return Err(ErrorCode::EPHEMERAL_ON_LOCAL_SESSION);
        }
        let requested_path = path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
        // A valid path stays valid when a sequence number is appended, so only an invalid one needs
        // to be checked again below.
        let valid = check_path(requested_path).is_ok();
        let parent_path = match split_path(requested_path) {
            Some((parent, _)) if valid => parent,
            _ => parent_of(requested_path)?,
        };
        let (acl, shared_acl) = self.fix_up_acl(ctx, acl)?;
        let (parent_entry, parent) = self.lookup_parent(ctx.tree, parent_path);
        let mut parent = parent.ok_or(ErrorCode::NO_NODE)?;
        self.check_acl(&parent, Perms::CREATE, ctx.ids)?;
        let sequential_path = mode
            .is_sequential()
            .then(|| format!("{requested_path}{:010}", parent.cversion));
        let final_path = sequential_path.as_deref().unwrap_or(requested_path);
        if !valid {
            check_path(final_path).map_err(|_| ErrorCode::BAD_ARGUMENTS)?;
        }
        if final_path == "/" {
            return Err(ErrorCode::NODE_EXISTS);
        }
        let (entry, existing) = self.lookup(ctx.tree, final_path);
        if existing.is_some() {
            return Err(ErrorCode::NODE_EXISTS);
        }
        if parent.ephemeral_owner != SessionId(0) {
            return Err(ErrorCode::NO_CHILDREN_FOR_EPHEMERALS);
        }
        let length = data.as_ref().map_or(0, |data| data.len() as i64);
        self.check_quota(ctx.tree, final_path, 1, length)?;
        // The tree never decreases a cversion, so it does not wrap around.
        let parent_cversion = parent.cversion.saturating_add(1);
        parent.cversion = parent_cversion;
        parent.children += 1;
        let zxid = ctx.zxid;
        self.changes
            .set_parent(parent_entry, parent_path, zxid, parent);
        let view = NodeView {
            version: 0,
            aversion: 0,
            cversion: 0,
            children: 0,
            acl: shared_acl.clone(),
            ephemeral_owner: if ephemeral { ctx.session } else { SessionId(0) },
            data_length: length,
        };
        let slot = self.changes.set(entry, final_path, zxid, Some(view));
        let path = final_path.into();
        let acl = Some(acl);
        let (txn, owner) = match op {
            OpCode::CREATE_CONTAINER => {
                let txn = CreateContainerTxn {
                    path,
                    data,
                    acl,
                    parent_cversion,
                };
                (Txn::CreateContainer(txn), EphemeralOwner::Container)
            }
            OpCode::CREATE_TTL => {
                let txn = CreateTtlTxn {
                    path,
                    data,
                    acl,
                    parent_cversion,
                    ttl,
                };
                (Txn::CreateTtl(txn), EphemeralOwner::Ttl(ttl))
            }
            _ => {
                let txn = CreateTxn {
                    path,
                    data,
                    acl,
                    ephemeral,
                    parent_cversion: Some(parent_cversion),
                };
                let owner = if ephemeral {
                    EphemeralOwner::Session(ctx.session)
                } else {
                    EphemeralOwner::None
                };
                if op == OpCode::CREATE2 {
                    (Txn::Create2(txn), owner)
                } else {
                    (Txn::Create(txn), owner)
                }
            }
        };
        Ok(PreparedOp::Create {
            op,
            slot,
            data: self.encode_op(&txn),
            acl: shared_acl,
            owner: owner.to_stored(),
            parent_cversion,
        })
    }
}
