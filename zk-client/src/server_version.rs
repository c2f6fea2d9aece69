//! The ZooKeeper releases that introduced each operation.

use std::fmt;

use zk_proto::OpCode;

/// A release of Apache ZooKeeper that added opcodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerVersion {
    V3_5,
    V3_6,
    V3_7,
}

impl ServerVersion {
    /// Returns the oldest release that knows `op`, or `None` if every server does.
    ///
    /// `createTTL` and `reconfig` are left out. Servers that know them also reply `Unimplemented`,
    /// depending on their configuration.
    pub(crate) fn required_for(op: OpCode) -> Option<Self> {
        match op {
            OpCode::CREATE2
            | OpCode::CREATE_CONTAINER
            | OpCode::CHECK_WATCHES
            | OpCode::REMOVE_WATCHES => Some(Self::V3_5),
            OpCode::ADD_WATCH
            | OpCode::SET_WATCHES2
            | OpCode::MULTI_READ
            | OpCode::GET_EPHEMERALS
            | OpCode::GET_ALL_CHILDREN_NUMBER => Some(Self::V3_6),
            OpCode::WHO_AM_I => Some(Self::V3_7),
            _ => None,
        }
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V3_5 => "3.5",
            Self::V3_6 => "3.6",
            Self::V3_7 => "3.7",
        })
    }
}
