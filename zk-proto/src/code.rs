//! Operation codes and error codes.
//!
//! Both types are newtypes with associated constants rather than enums, so that unknown codes
//! round-trip unchanged. A known code is displayed as the name of its constant.

use std::fmt;

use bytes::BytesMut;

use crate::error::DecodeError;
use crate::ids::newtype_field;
use crate::jute::{Field, Reader};

macro_rules! java_name {
    ($constant:ident) => {
        stringify!($constant)
    };
    ($constant:ident, $java:literal) => {
        $java
    };
}

macro_rules! codes {
    ($(#[$meta:meta])* $name:ident, $unknown:literal, { $($(#[$doc:meta])* $constant:ident = $value:literal $(, $java:literal)?;)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
        pub struct $name(pub i32);

        impl $name {
            $($(#[$doc])* $(#[doc(alias = $java)])? pub const $constant: Self = Self($value);)*

            /// Returns the name of the constant, or `None` if the code is unknown.
            #[must_use]
            pub fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($value => Some(stringify!($constant)),)*
                    _ => None,
                }
            }

            /// Returns the name used in Apache ZooKeeper's logs and errors, or `None` if the code
            /// is unknown.
            #[must_use]
            pub fn java_name(self) -> Option<&'static str> {
                match self.0 {
                    $($value => Some(java_name!($constant $(, $java)?)),)*
                    _ => None,
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self.name() {
                    Some(name) => f.write_str(name),
                    None => write!(f, concat!($unknown, " {}"), self.0),
                }
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}({})", self.0)
            }
        }

        newtype_field!($name, i32);
    };
}

codes! {
    /// The type of a request or transaction.
    OpCode, "opcode", {
        /// Closes the session.
        CLOSE_SESSION = -11, "closeSession";
        /// Creates a session. Appears only in transactions; clients never send it.
        CREATE_SESSION = -10, "createSession";
        /// Indicates a failed transaction, or a failed operation within a multi.
        ERROR = -1, "error";
        /// Reserved; never sent on the wire.
        NOTIFICATION = 0, "notification";
        /// Creates a node.
        CREATE = 1, "create";
        /// Deletes a node.
        DELETE = 2, "delete";
        /// Reads a node's `Stat`, if the node exists.
        EXISTS = 3, "exists";
        /// Reads a node's data and `Stat`.
        GET_DATA = 4, "getData";
        /// Writes a node's data.
        SET_DATA = 5, "setData";
        /// Reads a node's ACL.
        GET_ACL = 6, "getACL";
        /// Writes a node's ACL.
        SET_ACL = 7, "setACL";
        /// Lists a node's children.
        GET_CHILDREN = 8, "getChildren";
        /// Waits for the connected server to catch up with the leader.
        SYNC = 9, "sync";
        /// Keeps the session alive.
        PING = 11, "ping";
        /// Lists a node's children and reads its `Stat`.
        GET_CHILDREN2 = 12, "getChildren2";
        /// Checks a node's version. Valid only inside a multi.
        CHECK = 13, "check";
        /// Applies several writes atomically.
        MULTI = 14, "multi";
        /// Creates a node and returns its `Stat`.
        CREATE2 = 15, "create2";
        /// Changes the ensemble's membership.
        RECONFIG = 16, "reconfig";
        /// Checks whether a watch is registered.
        CHECK_WATCHES = 17, "checkWatches";
        /// Removes a watch.
        REMOVE_WATCHES = 18, "removeWatches";
        /// Creates a container node.
        CREATE_CONTAINER = 19, "createContainer";
        /// Deletes an empty container node. Issued only by servers.
        DELETE_CONTAINER = 20, "deleteContainer";
        /// Creates a TTL node.
        CREATE_TTL = 21, "createTTL";
        /// Performs several reads in one request. The reads are not atomic.
        MULTI_READ = 22, "multiRead";
        /// Adds authentication credentials to the connection.
        AUTH = 100, "auth";
        /// Re-registers watches after a reconnect.
        SET_WATCHES = 101, "setWatches";
        /// Performs one round of a SASL exchange.
        SASL = 102, "sasl";
        /// Lists the session's ephemeral nodes.
        GET_EPHEMERALS = 103, "getEphemerals";
        /// Counts all descendants of a node.
        GET_ALL_CHILDREN_NUMBER = 104, "getAllChildrenNumber";
        /// Re-registers watches after a reconnect, including persistent watches.
        SET_WATCHES2 = 105, "setWatches2";
        /// Registers a persistent watch.
        ADD_WATCH = 106, "addWatch";
        /// Lists the identities that the connection is authenticated as.
        WHO_AM_I = 107, "whoAmI";
    }
}

codes! {
    /// The result code of a request, corresponding to Java's `KeeperException.Code`.
    ErrorCode, "error code", {
        /// The request succeeded.
        OK = 0;
        /// Marks the start of the system error range. Servers never return it.
        SYSTEM_ERROR = -1, "SYSTEMERROR";
        /// The operation was skipped because an earlier operation in the same multi failed.
        #[doc(alias("RuntimeInconsistencyException", "RuntimeInconsistency", "RolledBackError"))]
        RUNTIME_INCONSISTENCY = -2, "RUNTIMEINCONSISTENCY";
        /// A data inconsistency was found. Servers never return this code.
        DATA_INCONSISTENCY = -3, "DATAINCONSISTENCY";
        /// The connection to the server was lost. Generated by the client.
        #[doc(alias("ConnectionLossException", "ConnectionLoss"))]
        CONNECTION_LOSS = -4, "CONNECTIONLOSS";
        /// The server could not decode the request, or hit an unexpected condition.
        #[doc(alias = "MarshallingErrorException")]
        MARSHALLING_ERROR = -5, "MARSHALLINGERROR";
        /// The operation is unknown to the server or disabled on it.
        #[doc(alias("UnimplementedException", "UnimplementedError"))]
        UNIMPLEMENTED = -6;
        /// The operation timed out. Generated by the client.
        #[doc(alias("OperationTimeoutException", "OperationTimeoutError"))]
        OPERATION_TIMEOUT = -7, "OPERATIONTIMEOUT";
        /// The request contains an invalid path, flag, TTL or configuration.
        #[doc(alias("BadArgumentsException", "BadArgumentsError"))]
        BAD_ARGUMENTS = -8, "BADARGUMENTS";
        /// The server does not recognize the session.
        #[doc(alias = "UnknownSessionException")]
        UNKNOWN_SESSION = -12, "UNKNOWNSESSION";
        /// The reconfiguration failed because the new configuration does not have a quorum of
        /// members in sync with the leader.
        #[doc(alias("NewConfigNoQuorumException", "NewConfigNoQuorumError"))]
        NEW_CONFIG_NO_QUORUM = -13, "NEWCONFIGNOQUORUM";
        /// Another reconfiguration is in progress.
        #[doc(alias("ReconfigInProgressException", "ReconfigInProcessError"))]
        RECONFIG_IN_PROGRESS = -14, "RECONFIGINPROGRESS";
        /// Marks the start of the API error range. Servers never return it.
        API_ERROR = -100, "APIERROR";
        /// The node, or its parent, does not exist.
        #[doc(alias("NoNodeException", "NoNodeError"))]
        NO_NODE = -101, "NONODE";
        /// The ACL does not permit the operation.
        #[doc(alias("NoAuthException", "NoAuthError"))]
        NO_AUTH = -102, "NOAUTH";
        /// The node's version does not match the expected version.
        #[doc(alias("BadVersionException", "BadVersionError"))]
        BAD_VERSION = -103, "BADVERSION";
        /// The parent node is ephemeral and cannot have children.
        #[doc(alias("NoChildrenForEphemeralsException", "NoChildrenForEphemeralsError"))]
        NO_CHILDREN_FOR_EPHEMERALS = -108, "NOCHILDRENFOREPHEMERALS";
        /// The node already exists.
        #[doc(alias("NodeExistsException", "NodeExistsError"))]
        NODE_EXISTS = -110, "NODEEXISTS";
        /// The node cannot be deleted because it has children.
        #[doc(alias("NotEmptyException", "NotEmptyError"))]
        NOT_EMPTY = -111, "NOTEMPTY";
        /// The session has expired.
        #[doc(alias("SessionExpiredException", "SessionExpiredError"))]
        SESSION_EXPIRED = -112, "SESSIONEXPIRED";
        /// An invalid callback was specified. Generated by the client.
        INVALID_CALLBACK = -113, "INVALIDCALLBACK";
        /// The ACL is null, empty or malformed.
        #[doc(alias("InvalidACLException", "InvalidACLError"))]
        INVALID_ACL = -114, "INVALIDACL";
        /// Authentication failed. The server closes the connection.
        #[doc(alias("AuthFailedException", "AuthFailedError"))]
        AUTH_FAILED = -115, "AUTHFAILED";
        /// The session has moved to another server. Clients observe this as a closed connection.
        #[doc(alias("SessionMovedException", "SessionMovedError"))]
        SESSION_MOVED = -118, "SESSIONMOVED";
        /// A write was sent to a read-only server.
        #[doc(alias("NotReadOnlyException", "NotReadOnlyCallError"))]
        NOT_READ_ONLY = -119, "NOTREADONLY";
        /// A local session tried to create an ephemeral node.
        #[doc(alias = "EphemeralOnLocalSessionException")]
        EPHEMERAL_ON_LOCAL_SESSION = -120, "EPHEMERALONLOCALSESSION";
        /// No matching watch is registered.
        #[doc(alias = "NoWatcherException")]
        NO_WATCHER = -121, "NOWATCHER";
        /// The request timed out. Generated by the client.
        #[doc(alias = "RequestTimeoutException")]
        REQUEST_TIMEOUT = -122, "REQUESTTIMEOUT";
        /// Reconfiguration is disabled on the server.
        #[doc(alias = "ReconfigDisabledException")]
        RECONFIG_DISABLED = -123, "RECONFIGDISABLED";
        /// The server requires authentication, and the connection is not authenticated.
        SESSION_CLOSED_REQUIRE_SASL_AUTH = -124, "SESSIONCLOSEDREQUIRESASLAUTH";
        /// The operation would exceed a hard quota.
        #[doc(alias = "QuotaExceededException")]
        QUOTA_EXCEEDED = -125, "QUOTAEXCEEDED";
        /// The server throttled the request.
        #[doc(alias = "ThrottledOpException")]
        THROTTLED_OP = -127, "THROTTLEDOP";
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_formatted_by_name_or_by_number_if_unknown() {
        assert_eq!(OpCode(77).to_string(), "opcode 77");
        assert_eq!(format!("{:?}", ErrorCode::NO_NODE), "NO_NODE(-101)");
        assert_eq!(OpCode::GET_DATA.to_string(), "GET_DATA");
        assert_eq!(ErrorCode::NO_NODE.java_name(), Some("NONODE"));
        assert_eq!(format!("{:?}", ErrorCode(-999)), "error code -999(-999)");
    }
}
