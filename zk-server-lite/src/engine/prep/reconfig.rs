//! Prepares reconfig requests.

use zk_proto::session::ReconfigRequest;
use zk_proto::txn::{SetDataTxn, Txn};
use zk_proto::{ErrorCode, Perms};

use super::Prep;
use super::checks::PrepContext;
use super::outstanding::PreparedOp;
use crate::state::tree::CONFIG_PATH;

impl Prep {
    /// Runs Apache ZooKeeper's checks in its order, in which the ACL comes last.
    pub(crate) fn prepare_reconfig(
        &mut self,
        ctx: &PrepContext<'_>,
        request: &ReconfigRequest<'_>,
    ) -> Result<PreparedOp, ErrorCode> {
        let membership = ctx.zab.map(zk_zab::Member::membership);
        if !membership.map_or(self.config.reconfig_enabled, |membership| {
            membership.reconfig_enabled
        }) {
            return Err(ErrorCode::RECONFIG_DISABLED);
        }
        ctx.check_session()?;
        let zab = ctx.zab.ok_or(ErrorCode::UNIMPLEMENTED)?;
        let (entry, node) = self.lookup(ctx.tree, CONFIG_PATH);
        let mut node = node.ok_or(ErrorCode::NO_NODE)?;
        let permission = self.check_acl(&node, Perms::WRITE, ctx.ids);
        let config = zab
            .prepare_reconfig(request, !self.config.standalone_enabled)
            .map_err(|error| {
                // The client receives only the code. Other clients must not fill the log.
                if permission.is_ok() {
                    tracing::warn!(session_id = %ctx.session, %error, "rejected a reconfig");
                }
                error.code()
            })?;
        permission?;
        let current = &zab.membership().committed;
        for member in config.members() {
            if current.member(member.id) != Some(member)
                && let Some(warning) = member.warning(config.members())
            {
                tracing::warn!(
                    "accepted a reconfig in which server.{} {warning}",
                    member.id
                );
            }
        }
        let text = config.with_version(ctx.zxid).to_string();
        node.version = -1;
        node.data_length = text.len() as i64;
        let slot = self.changes.set(entry, CONFIG_PATH, ctx.zxid, Some(node));
        let data = self.encode_op(&Txn::Reconfig(SetDataTxn {
            path: CONFIG_PATH.into(),
            data: Some(text.into()),
            version: -1,
        }));
        Ok(PreparedOp::SetData {
            slot,
            data,
            version: -1,
        })
    }
}
