//! An operator's changes to the settings and files of a stopped member.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::txn::{CreateTxn, Txn, TxnHeader, encode_txn};
use zk_proto::{Acl, SessionId, Xid};
use zk_server_lite::ServerConfig;
use zk_server_lite::engine::Database;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_server_lite::storage::store::Store;
use zk_zab::{Epoch, RecoveredState, Write};

use super::World;
use crate::DATA_DIR;
use crate::member::RunningMember;

/// A node that only the history of another installation has.
const FOREIGN_NODE: &str = "/foreign";

impl World {
    /// Removes `extendedTypesEnabled` from the settings of `member`, as of its next start.
    pub(crate) fn disable_extended_types(&mut self, member: usize) {
        self.hosts[member].extended_types = false;
    }

    /// Returns whether a standalone server starts on the files of the stopped `member`.
    pub(crate) fn try_standalone(&self, member: usize) -> bool {
        let disk = Arc::new(self.hosts[member].disk.clone());
        Store::open_standalone(disk, Path::new(DATA_DIR), &ServerConfig::default()).is_ok()
    }

    /// Crashes `member` and raises both of its epochs.
    pub(crate) fn set_epochs(&mut self, member: usize, epoch: Epoch) {
        self.crash(member, CrashMode::KeepAll);
        let writes = [Write::AcceptedEpoch(epoch), Write::CurrentEpoch(epoch)];
        (self.open(member).0.write(writes)).expect("the disk has no faults");
        self.recorder.logs.on_partial_loss(member);
        (self.recorder).trace(self.now, || format!("member {member} gets epoch {epoch}"));
    }

    /// Crashes `member` and gives it the history of an installation that has no ensemble id.
    pub(crate) fn mount_volume_without_id(&mut self, member: usize, epoch: Epoch) {
        self.wipe(member);
        self.set_epochs(member, epoch);
        let appends = (1..=self.rng.u32(1..2000)).map(|counter| {
            let txn = Txn::Create(CreateTxn {
                path: FOREIGN_NODE.into(),
                data: None,
                acl: Some(vec![Acl::open_unsafe()]),
                ephemeral: false,
                parent_cversion: None,
            });
            let header = TxnHeader {
                client_id: SessionId(1),
                cxid: Xid(1),
                zxid: epoch.zxid(counter),
                time: 0,
                op: txn.op(),
            };
            let mut bytes = BytesMut::new();
            encode_txn(&header, &txn, None, &mut bytes);
            let (zxid, bytes) = (header.zxid, bytes.freeze());
            Write::Append(zk_zab::Txn { zxid, bytes })
        });
        let writes = appends.chain([Write::MayHaveLostLog(false)]);
        (self.open(member).0.write(writes)).expect("the new disk has no faults");
    }

    /// Checks the files of a member that crashed while it was replacing a foreign history.
    ///
    /// # Errors
    ///
    /// Fails if the member would pass that history off as the ensemble's.
    pub(crate) fn check_identity(&mut self, member: usize) -> Result<(), String> {
        self.recorder.logs.on_partial_loss(member);
        let (_, database, recovered) = self.open(member);
        let is_trusted = recovered.ensemble_id.is_some() && !recovered.may_have_lost_log;
        match is_trusted && database.tree.find(FOREIGN_NODE).is_some() {
            true => Err(format!("I22: member {member} has an id, but foreign data")),
            false => Ok(()),
        }
    }

    fn open(&self, member: usize) -> (Store, Database, RecoveredState) {
        let host = &self.hosts[member];
        RunningMember::open(Arc::new(host.disk.clone())).expect("the disk has no faults")
    }
}
