//! Transaction headers and digests, and the header of log and snapshot files.

use crate::code::OpCode;
use crate::ids::{SessionId, Xid, Zxid};
use crate::jute::record;

record! {
    /// The 32-byte header of a transaction. It contains the zxid and identifies the originating
    /// request.
    #[derive(Copy, Hash)]
    pub struct TxnHeader {
        /// The session that sent the request.
        pub client_id: SessionId,
        /// The xid of the request.
        pub cxid: Xid,
        /// The transaction's zxid.
        pub zxid: Zxid,
        /// The time at which the leader prepared the transaction, in milliseconds since the Unix
        /// epoch.
        pub time: i64,
        /// The transaction type.
        pub op: OpCode,
    }
}

record! {
    /// The digest of the data tree after a transaction has been applied.
    #[derive(Copy, Hash)]
    pub struct TxnDigest {
        /// The digest format version, currently 2.
        pub version: i32,
        /// The sum of all node digests.
        pub tree_digest: i64,
    }
}

impl TxnDigest {
    /// The digest format version that this crate supports.
    pub const VERSION: i32 = 2;
    /// The encoded size of a digest in bytes.
    pub const LENGTH: usize = 12;
}

record! {
    /// The header of every transaction log and snapshot file (16 bytes).
    #[derive(Copy, Hash)]
    pub struct FileHeader {
        /// The magic number that identifies the file type.
        pub magic: i32,
        /// The format version, always written as 2. Readers do not check it.
        pub version: i32,
        /// The database id: 0 in logs and -1 in snapshots. Readers do not check it.
        pub dbid: i64,
    }
}

impl FileHeader {
    /// The encoded size of a file header in bytes.
    pub const LENGTH: usize = 16;
    /// The magic number of a transaction log, `ZKLG`.
    pub const LOG_MAGIC: i32 = i32::from_be_bytes(*b"ZKLG");
    /// The magic number of a snapshot, `ZKSN`.
    pub const SNAPSHOT_MAGIC: i32 = i32::from_be_bytes(*b"ZKSN");

    /// The header of a transaction log.
    pub const LOG: Self = Self {
        magic: Self::LOG_MAGIC,
        version: 2,
        dbid: 0,
    };
    /// The header of a snapshot.
    pub const SNAPSHOT: Self = Self {
        magic: Self::SNAPSHOT_MAGIC,
        version: 2,
        dbid: -1,
    };
}
