//! Helpers that fast-forward a node's version counters, for overflow tests.
//!
//! Overflowing a counter with real writes would take days. Instead, these helpers append synthetic
//! transactions to the log of a stopped server (`zk-server-lite` or Apache ZooKeeper).

use std::path::Path;
use std::sync::Arc;
use std::{error, fs, io};

use bytes::{Bytes, BytesMut};
use zk_proto::txn::{CreateTxn, DeleteTxn, SetDataTxn, Txn, TxnHeader, encode_txn};
use zk_proto::{Acl, SessionId, Xid, Zxid};
use zk_server_lite::engine::Database;
use zk_server_lite::storage::format::{
    DataDir, LogOptions, RealDisk, Recovery, StorageError, TxnLog,
};

/// An error from reading or modifying a data directory.
pub type BoxError = Box<dyn error::Error + Send + Sync>;

/// Sets the `cversion` of `parent`. The server uses this value as the sequence number of the next
/// sequential child.
///
/// On an ensemble, this modifies the most up-to-date member and copies its data to the others.
///
/// # Errors
/// If a data directory cannot be read or written.
pub fn set_cversion(directory: &Path, parent: &str, cversion: i32) -> Result<(), BoxError> {
    let path = format!("{parent}/the-last-of-many");
    let create = Txn::Create(CreateTxn {
        path: path.as_str().into(),
        acl: Some(vec![Acl::open_unsafe()]),
        parent_cversion: Some(cversion),
        ..CreateTxn::default()
    });
    let delete = Txn::Delete(DeleteTxn {
        path: path.as_str().into(),
    });
    append(directory, &[create, delete])
}

/// Sets the data and version of the node at `path`.
///
/// Ensembles are handled as in [`set_cversion`].
///
/// # Errors
/// If a data directory cannot be read or written.
pub fn set_version(
    directory: &Path,
    path: &str,
    bytes: &'static [u8],
    version: i32,
) -> Result<(), BoxError> {
    let set = Txn::SetData(SetDataTxn {
        path: path.into(),
        data: Some(Bytes::from_static(bytes)),
        version,
    });
    append(directory, &[set])
}

/// Appends `txns` to the log of a standalone server, or of every member of an ensemble.
fn append(directory: &Path, txns: &[Txn<'_>]) -> Result<(), BoxError> {
    let data = directory.join("data");
    if data.join("version-2").exists() {
        return Ok(append_to_log(&data, last_zxid(&data)?, txns)?);
    }
    let members = fs::read_dir(&data)?.map(|member| Ok(member?.path()));
    let members = members.collect::<Result<Vec<_>, BoxError>>()?;
    let mut last_zxids = Vec::new();
    for member in &members {
        last_zxids.push((last_zxid(member)?, member));
    }
    let (last, newest) = last_zxids
        .into_iter()
        .max()
        .ok_or("no member directories found")?;
    append_to_log(newest, last, txns)?;
    for member in members.iter().filter(|member| *member != newest) {
        fs::remove_dir_all(member)?;
        copy_dir(newest, member)?;
    }
    Ok(())
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

fn last_zxid(data: &Path) -> Result<Zxid, StorageError> {
    let disk = RealDisk;
    let dirs = DataDir::open(&disk, data, None)?;
    let mut database = Database::empty(true);
    let recovered = Recovery::scan(&disk, dirs.snap_dir(), dirs.log_dir(), false, &mut database)
        .and_then(Recovery::complete)
        .map(|it| it.report)?;
    Ok(recovered.last_zxid)
}

fn append_to_log(data: &Path, last: Zxid, txns: &[Txn<'_>]) -> Result<(), StorageError> {
    let disk = Arc::new(RealDisk);
    let dirs = DataDir::open(&*disk, data, None)?;
    let mut log = TxnLog::open(disk, dirs.log_dir().to_owned(), LogOptions::default());
    for (zxid, txn) in (last.0 + 1..).map(Zxid).zip(txns) {
        let header = TxnHeader {
            client_id: SessionId(0),
            cxid: Xid(0),
            zxid,
            time: 0,
            op: txn.op(),
        };
        let mut payload = BytesMut::new();
        encode_txn(&header, txn, None, &mut payload);
        log.append([(zxid, &payload[..])])?;
    }
    log.close()
}
