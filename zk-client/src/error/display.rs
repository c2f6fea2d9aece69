//! Error message formatting. A message includes the operation, the path, the cause and a suggested
//! fix.

use std::fmt;

use zk_proto::{ErrorCode, OpCode};

use super::{Error, ErrorInner, ErrorKind, Outcome};
use crate::server_version::ServerVersion;

/// Formats an opcode as the name of the corresponding `Client` method. Falls back to the opcode's
/// name if there is no such method.
pub(crate) struct MethodName(pub(crate) OpCode);

impl fmt::Display for MethodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            OpCode::CREATE_SESSION => "connect",
            OpCode::CLOSE_SESSION => "close",
            OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL => {
                "create"
            }
            OpCode::DELETE => "delete",
            OpCode::CHECK => "check",
            OpCode::EXISTS => "exists",
            OpCode::SYNC => "sync",
            OpCode::MULTI => "multi",
            OpCode::RECONFIG => "reconfig",
            OpCode::GET_DATA => "get_data",
            OpCode::SET_DATA => "set_data",
            OpCode::GET_ACL => "get_acl",
            OpCode::SET_ACL => "set_acl",
            OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 => "get_children",
            OpCode::CHECK_WATCHES => "check_watches",
            OpCode::MULTI_READ => "multi_read",
            OpCode::AUTH => "add_auth",
            OpCode::GET_EPHEMERALS => "get_ephemerals",
            OpCode::GET_ALL_CHILDREN_NUMBER => "get_all_children_number",
            OpCode::ADD_WATCH => "watch",
            OpCode::WHO_AM_I => "who_am_i",
            // This opcode is a placeholder, used when `Retry::run` hits its deadline and the
            // canceled operation is unknown.
            OpCode::ERROR => "run",
            op => return write!(f, "{op}"),
        })
    }
}

/// Writes an explanation of a server error code, along with a suggested fix. The text depends on
/// which operation failed.
fn fmt_server_error(f: &mut fmt::Formatter<'_>, error: &Error, code: ErrorCode) -> fmt::Result {
    let ErrorInner {
        op,
        hints,
        multi_position,
        ..
    } = &*error.0;
    let creates = error.is_create();
    let in_multi = multi_position.is_some();
    if let Some(chroot) = &hints.missing_chroot {
        return write!(
            f,
            "the chroot {chroot} does not exist (NoNode); create it using a client that connects \
             without a chroot"
        );
    }
    if code == ErrorCode::UNIMPLEMENTED && error.reason().is_some() {
        return f.write_str("the request was not sent (Unimplemented)");
    }
    if let (ErrorCode::UNIMPLEMENTED, Some(version)) = (code, ServerVersion::required_for(*op)) {
        let (subject, alternative) = match *op {
            OpCode::ADD_WATCH => ("persistent watches require", ""),
            OpCode::CREATE_CONTAINER => (
                "container nodes require",
                " or use ClientBuilder::without_containers",
            ),
            _ => ("this operation requires", ""),
        };
        return write!(
            f,
            "{subject} ZooKeeper {version} or later (Unimplemented); upgrade the \
             servers{alternative}"
        );
    }
    f.write_str(match (code, *op) {
        (ErrorCode::NO_NODE, _) if error.is_create_below_root() => {
            "the namespace root does not exist (NoNode); call ensure_namespace() to create it"
        }
        (ErrorCode::NO_NODE, _) if creates && in_multi => {
            "the parent node does not exist (NoNode); create it first, either before the multi or \
             as an earlier operation in it"
        }
        (ErrorCode::NO_NODE, _) if creates => {
            "the parent node does not exist (NoNode); use with_parents() to create it"
        }
        (ErrorCode::NO_NODE, _) => "the node does not exist (NoNode)",
        (ErrorCode::NODE_EXISTS, _) => {
            "the node already exists (NodeExists); an ephemeral node may belong to another session \
             and disappear with it, so use PersistentNode from zk-recipes to maintain one; for any \
             other node, use set_data() to change its data"
        }
        (ErrorCode::BAD_VERSION, _) => return fmt_bad_version(f, *op, hints.expected_version),
        (ErrorCode::NO_AUTH, _) => {
            // The CREATE and DELETE permissions are checked against the parent's ACL.
            let parent = creates || *op == OpCode::DELETE;
            let node = if parent {
                "the parent node"
            } else {
                "the node"
            };
            return fmt_no_auth(f, node, hints.identities.as_deref());
        }
        (ErrorCode::NOT_EMPTY, _) if in_multi => {
            "the node has children (NotEmpty); delete them first, either before the multi or as \
             earlier operations in it"
        }
        (ErrorCode::NOT_EMPTY, _) => {
            "the node has children (NotEmpty); use with_children() to delete recursively"
        }
        (ErrorCode::NO_CHILDREN_FOR_EPHEMERALS, _) => {
            "the parent node is ephemeral and cannot have children (NoChildrenForEphemerals); use \
             a persistent parent"
        }
        (ErrorCode::INVALID_ACL, _) if hints.identities.as_ref().is_some_and(Vec::is_empty) => {
            "the server rejected the ACL (InvalidACL); Acl::creator_all() requires credentials \
             from add_auth(), and every scheme must be supported by the server"
        }
        (ErrorCode::INVALID_ACL, _) => {
            "the server rejected the ACL (InvalidACL); every scheme must be supported by the \
             server, and every id must be valid for its scheme"
        }
        (ErrorCode::QUOTA_EXCEEDED, _) => {
            "the write would exceed a quota on the node or an ancestor (QuotaExceeded); delete \
             unused nodes or raise the quota"
        }
        (ErrorCode::NOT_READ_ONLY, _) => {
            "the server is read-only because it is partitioned from the quorum (NotReadOnly); \
             retry once the client has connected to a read-write server"
        }
        (ErrorCode::UNIMPLEMENTED, OpCode::CREATE_TTL) => {
            "TTL nodes are disabled (Unimplemented); set extendedTypesEnabled=true in zoo.cfg on \
             the servers, or use ZkServerBuilder::ttl_nodes() for an embedded test server"
        }
        (ErrorCode::UNIMPLEMENTED, OpCode::RECONFIG) => {
            "a standalone server cannot be reconfigured (Unimplemented)"
        }
        (ErrorCode::UNIMPLEMENTED, _) => {
            "the server does not support this operation (Unimplemented); it may require a newer \
             version of ZooKeeper"
        }
        (ErrorCode::RECONFIG_DISABLED, _) => {
            "dynamic reconfiguration is disabled (ReconfigDisabled); set reconfigEnabled=true in \
             zoo.cfg on the servers"
        }
        (ErrorCode::RECONFIG_IN_PROGRESS, _) => {
            "another reconfiguration is in progress (ReconfigInProgress); retry once get_config() \
             shows its result"
        }
        (ErrorCode::NEW_CONFIG_NO_QUORUM, _) => {
            "too few servers in the new configuration are in sync to form a quorum \
             (NewConfigNoQuorum); start them as followers, not observers, and retry"
        }
        (ErrorCode::BAD_ARGUMENTS, OpCode::RECONFIG) => {
            "the new membership is invalid (BadArguments); each member needs unique addresses in \
             the form server.4=host:2888:3888;2181, and enough voters must remain"
        }
        (ErrorCode::BAD_ARGUMENTS, OpCode::MULTI_READ) => {
            "the batch exceeds a limit of the server (BadArguments), by default 1,000 reads or a \
             reply of 64 MiB; split it"
        }
        (ErrorCode::BAD_ARGUMENTS, _) => {
            "the server rejected an argument of the request (BadArguments); check the server log \
             for details"
        }
        (ErrorCode::MARSHALLING_ERROR, _) => {
            "the server could not decode the request, or the reply would be too large \
             (MarshallingError); check the server log for details"
        }
        (ErrorCode::NO_WATCHER, _) => {
            "the server has no matching watch for this client (NoWatcher)"
        }
        (ErrorCode::SESSION_EXPIRED, _) => {
            "the session has expired (SessionExpired); the client starts a new one unless \
             ExpiryPolicy::Close is set"
        }
        (ErrorCode::UNKNOWN_SESSION, _) => {
            "the session has expired or was closed (UnknownSession); the client starts a new one \
             unless ExpiryPolicy::Close is set"
        }
        (ErrorCode::SESSION_MOVED, _) => {
            "the session has moved to another server (SessionMoved); retry once the client has \
             reconnected"
        }
        (ErrorCode::THROTTLED_OP, _) => {
            "the server is overloaded and throttled the request (ThrottledOp); retry later"
        }
        (ErrorCode::REQUEST_TIMEOUT, _) => "the request timed out on the server (RequestTimeout)",
        (ErrorCode::OPERATION_TIMEOUT, _) => {
            "the request timed out on the server (OperationTimeout)"
        }
        (ErrorCode::EPHEMERAL_ON_LOCAL_SESSION, _) => {
            "a local session cannot create ephemeral nodes (EphemeralOnLocalSession); set \
             localSessionsUpgradingEnabled=true in zoo.cfg on the servers"
        }
        (ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH, _) => {
            "the server requires SASL authentication; see ClientBuilder::sasl \
             (SessionClosedRequireSaslAuth)"
        }
        (ErrorCode::AUTH_FAILED, _) => "the server rejected the client's credentials (AuthFailed)",
        _ => return write!(f, "{code}"),
    })
}

fn fmt_bad_version(f: &mut fmt::Formatter<'_>, op: OpCode, version: Option<i64>) -> fmt::Result {
    let (subject, getter) = match op {
        OpCode::SET_ACL => ("the ACL", "get_acl()"),
        OpCode::RECONFIG => ("the configuration", "get_config()"),
        _ => ("the node", "get_data()"),
    };
    match version {
        // Hexadecimal, to match the version shown in the configuration text.
        Some(version) if op == OpCode::RECONFIG => {
            write!(f, "{subject} is not at version {version:x}")?
        }
        Some(version) => write!(f, "{subject} is not at version {version}")?,
        None => write!(f, "{subject} is not at the expected version")?,
    }
    write!(f, " (BadVersion); read the current version with {getter}")
}

fn fmt_no_auth(
    f: &mut fmt::Formatter<'_>,
    node: &str,
    identities: Option<&[String]>,
) -> fmt::Result {
    match identities {
        None => write!(
            f,
            "permission denied on {node} (NoAuth); use add_auth() to add credentials"
        ),
        Some([]) => write!(
            f,
            "permission denied on {node} for an unauthenticated client (NoAuth); use add_auth() to \
             add credentials"
        ),
        Some(identities) => write!(
            f,
            "permission denied on {node} for {} (NoAuth); use add_auth() to add other credentials",
            identities.join(" and ")
        ),
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((index, count)) = self.0.multi_position {
            write!(f, "multi, operation {} of {count}: ", index + 1)?;
        }
        match self.0.hints.method {
            Some(method) => f.write_str(method)?,
            None => write!(f, "{}", MethodName(self.0.op))?,
        }
        match (&self.0.path, &self.0.kind) {
            // A `BadPath` message already includes the path.
            (_, ErrorKind::BadPath(_)) | (None, _) => {}
            (Some(path), _) => write!(f, " {path:?}")?,
        }
        match &self.0.kind {
            ErrorKind::Server(code) => {
                f.write_str(": ")?;
                fmt_server_error(f, self, *code)
            }
            ErrorKind::ConnectionLost => f.write_str(": connection lost"),
            ErrorKind::Unreachable(reason) => write!(f, ": {reason}"),
            ErrorKind::SessionExpired => f.write_str(": session expired"),
            ErrorKind::Fenced => f.write_str(
                ": the holder's node is gone, so ownership is lost and the multi changed nothing; \
                 stop the work that it protected",
            ),
            ErrorKind::AuthFailed => f.write_str(
                ": authentication failed (AuthFailed) and the client is no longer usable; create a \
                 new client with valid credentials",
            ),
            ErrorKind::Closed => f.write_str(": the client is closed"),
            ErrorKind::UnconfirmedItems { count } => write!(
                f,
                ": the client is closed, but {count} queue {} not confirmed and may be lost; \
                 before closing, call the queue's flush() and take_cancelled(), and its consumers' \
                 close()",
                if *count == 1 {
                    "item was"
                } else {
                    "items were"
                }
            ),
            ErrorKind::DeadlineExceeded => f.write_str(": deadline exceeded"),
            ErrorKind::RequestTooLarge { bytes, limit } => write!(
                f,
                ": the request is {bytes} bytes, but servers close the connection on requests over \
                 {limit} bytes (jute.maxbuffer); if your servers allow more, raise \
                 ClientBuilder::max_request_bytes"
            ),
            ErrorKind::RequestClosesConnection { bytes } => write!(
                f,
                ": the connection closes every time a request of {bytes} bytes is sent, so it \
                 was not sent again; check the server's log and its jute.maxbuffer, which must not \
                 be lower than ClientBuilder::max_request_bytes"
            ),
            ErrorKind::ReplyTooLarge { bytes, limit } => write!(
                f,
                ": the reply is {bytes} bytes, which exceeds the client's limit of {limit} bytes; \
                 raise ClientBuilder::max_reply_bytes or request less data at once"
            ),
            ErrorKind::TooManyEphemerals { bytes, limit } => write!(
                f,
                ": too many ephemeral nodes: this session's paths take {bytes} of {limit} bytes, \
                 and exceeding that could keep ZooKeeper from restarting; use fewer nodes, shorter \
                 paths or more clients, or raise jute.maxbuffer on every server and then \
                 ClientBuilder::max_ephemeral_bytes"
            ),
            ErrorKind::BadGzip(reason) => write!(
                f,
                ": failed to decompress the node's gzip data: {reason}; use a client without \
                 with_gzip() to read the raw bytes"
            ),
            ErrorKind::BadPath(error) => write!(f, ": {error}"),
            ErrorKind::InvalidRequest(error) => write!(f, ": {error}"),
            ErrorKind::BadHosts(error) => write!(f, ": {error}"),
            ErrorKind::Protocol(message) => write!(f, ": {message}"),
            ErrorKind::Decode(error) => write!(f, ": {error}"),
        }?;
        match (&self.0.reason, &self.0.kind) {
            // This reason is a second failure, not the cause.
            (Some(reason), ErrorKind::UnconfirmedItems { .. }) => write!(f, "; also, {reason}")?,
            (Some(reason), _) => write!(f, ": {reason}")?,
            (None, _) => {}
        }
        match self.0.outcome {
            Outcome::NotDone => Ok(()),
            Outcome::Unknown => f.write_str(" (outcome unknown)"),
            Outcome::Done => f.write_str(" (the server executed the request)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;

    use zk_proto::ZPath;

    use super::*;

    fn server_error(op: OpCode, path: &str, code: ErrorCode) -> Error {
        Error::server(op, Some(path.to_owned()), code)
    }

    #[test]
    fn debug_output_matches_display() {
        let error = server_error(OpCode::CREATE2, "/a/b", ErrorCode::NO_NODE);
        assert_eq!(format!("{error:?}"), error.to_string());
        assert!(format!("{error:#?}").contains("outcome: NotDone"));
    }

    #[test]
    fn user_facing_opcodes_are_displayed_as_method_names() {
        for op in (-11..=107).map(OpCode) {
            let Some(name) = op.name() else { continue };
            // These opcodes have no corresponding client method.
            let internal_ops = [
                OpCode::NOTIFICATION,
                OpCode::PING,
                OpCode::REMOVE_WATCHES,
                OpCode::DELETE_CONTAINER,
                OpCode::SET_WATCHES,
                OpCode::SET_WATCHES2,
                OpCode::SASL,
            ];
            assert_eq!(
                MethodName(op).to_string() == name,
                internal_ops.contains(&op),
                "{name}"
            );
        }
    }

    /// The test cases are in the same order as the match arms in `fmt_server_error`.
    #[test]
    fn server_error_messages_include_suggested_fix() {
        use ErrorCode as E;
        for (op, code, text) in [
            (
                OpCode::CREATE2,
                E::NO_NODE,
                "create \"/a/b\": the parent node does not exist (NoNode); use with_parents() to \
                 create it",
            ),
            (
                OpCode::GET_DATA,
                E::NO_NODE,
                "get_data \"/a/b\": the node does not exist (NoNode)",
            ),
            (
                OpCode::CREATE2,
                E::NODE_EXISTS,
                "create \"/a/b\": the node already exists (NodeExists); an ephemeral node may \
                 belong to another session and disappear with it, so use PersistentNode from \
                 zk-recipes to maintain one; for any other node, use set_data() to change its data",
            ),
            (
                OpCode::DELETE,
                E::NOT_EMPTY,
                "delete \"/a/b\": the node has children (NotEmpty); use with_children() to delete \
                 recursively",
            ),
            (
                OpCode::CREATE2,
                E::NO_CHILDREN_FOR_EPHEMERALS,
                "create \"/a/b\": the parent node is ephemeral and cannot have children \
                 (NoChildrenForEphemerals); use a persistent parent",
            ),
            (
                OpCode::SET_ACL,
                E::INVALID_ACL,
                "set_acl \"/a/b\": the server rejected the ACL (InvalidACL); every scheme must be \
                 supported by the server, and every id must be valid for its scheme",
            ),
            (
                OpCode::SET_DATA,
                E::QUOTA_EXCEEDED,
                "set_data \"/a/b\": the write would exceed a quota on the node or an ancestor \
                 (QuotaExceeded); delete unused nodes or raise the quota",
            ),
            (
                OpCode::SET_DATA,
                E::NOT_READ_ONLY,
                "set_data \"/a/b\": the server is read-only because it is partitioned from the \
                 quorum (NotReadOnly); retry once the client has connected to a read-write server",
            ),
            (
                OpCode::CREATE_TTL,
                E::UNIMPLEMENTED,
                "create \"/a/b\": TTL nodes are disabled (Unimplemented); set \
                 extendedTypesEnabled=true in zoo.cfg on the servers, or use \
                 ZkServerBuilder::ttl_nodes() for an embedded test server",
            ),
            (
                OpCode::ADD_WATCH,
                E::UNIMPLEMENTED,
                "watch \"/a/b\": persistent watches require ZooKeeper 3.6 or later \
                 (Unimplemented); upgrade the servers",
            ),
            (
                OpCode::GET_EPHEMERALS,
                E::UNIMPLEMENTED,
                "get_ephemerals \"/a/b\": this operation requires ZooKeeper 3.6 or later \
                 (Unimplemented); upgrade the servers",
            ),
            (
                OpCode::SET_DATA,
                E::BAD_ARGUMENTS,
                "set_data \"/a/b\": the server rejected an argument of the request (BadArguments); \
                 check the server log for details",
            ),
            (
                OpCode::GET_DATA,
                E::MARSHALLING_ERROR,
                "get_data \"/a/b\": the server could not decode the request, or the reply would be \
                 too large (MarshallingError); check the server log for details",
            ),
            (
                OpCode::CHECK_WATCHES,
                E::NO_WATCHER,
                "check_watches \"/a/b\": the server has no matching watch for this client \
                 (NoWatcher)",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_EXPIRED,
                "get_data \"/a/b\": the session has expired (SessionExpired); the client starts a \
                 new one unless ExpiryPolicy::Close is set",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_MOVED,
                "get_data \"/a/b\": the session has moved to another server (SessionMoved); retry \
                 once the client has reconnected",
            ),
            (
                OpCode::GET_DATA,
                E::THROTTLED_OP,
                "get_data \"/a/b\": the server is overloaded and throttled the request \
                 (ThrottledOp); retry later",
            ),
            (
                OpCode::GET_DATA,
                E::REQUEST_TIMEOUT,
                "get_data \"/a/b\": the request timed out on the server (RequestTimeout) (outcome \
                 unknown)",
            ),
            (
                OpCode::CREATE2,
                E::EPHEMERAL_ON_LOCAL_SESSION,
                "create \"/a/b\": a local session cannot create ephemeral nodes \
                 (EphemeralOnLocalSession); set localSessionsUpgradingEnabled=true in zoo.cfg on \
                 the servers",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_CLOSED_REQUIRE_SASL_AUTH,
                "get_data \"/a/b\": the server requires SASL authentication; see \
                 ClientBuilder::sasl (SessionClosedRequireSaslAuth)",
            ),
            (
                OpCode::GET_DATA,
                E::AUTH_FAILED,
                "get_data \"/a/b\": the server rejected the client's credentials (AuthFailed)",
            ),
            (
                OpCode::GET_DATA,
                ErrorCode(-999),
                "get_data \"/a/b\": error code -999",
            ),
        ] {
            assert_eq!(server_error(op, "/a/b", code).to_string(), text);
        }
        let reconfig = |code| Error::server(OpCode::RECONFIG, None, code).to_string();
        for (code, text) in [
            (
                E::UNIMPLEMENTED,
                "reconfig: a standalone server cannot be reconfigured (Unimplemented)",
            ),
            (
                E::RECONFIG_DISABLED,
                "reconfig: dynamic reconfiguration is disabled (ReconfigDisabled); set \
                 reconfigEnabled=true in zoo.cfg on the servers",
            ),
            (
                E::RECONFIG_IN_PROGRESS,
                "reconfig: another reconfiguration is in progress (ReconfigInProgress); retry once \
                 get_config() shows its result",
            ),
            (
                E::NEW_CONFIG_NO_QUORUM,
                "reconfig: too few servers in the new configuration are in sync to form a quorum \
                 (NewConfigNoQuorum); start them as followers, not observers, and retry",
            ),
            (
                E::BAD_ARGUMENTS,
                "reconfig: the new membership is invalid (BadArguments); each member needs unique \
                 addresses in the form server.4=host:2888:3888;2181, and enough voters must remain",
            ),
        ] {
            assert_eq!(reconfig(code), text);
        }
    }

    #[test]
    fn bad_version_error_includes_expected_version() {
        let error = |op| server_error(op, "/a", ErrorCode::BAD_VERSION);
        for (error, text) in [
            (
                error(OpCode::SET_DATA).with_expected_version(7),
                "set_data \"/a\": the node is not at version 7 (BadVersion); read the current \
                 version with get_data()",
            ),
            (
                error(OpCode::SET_ACL).with_expected_version(7),
                "set_acl \"/a\": the ACL is not at version 7 (BadVersion); read the current \
                 version with get_acl()",
            ),
            (
                Error::server(OpCode::RECONFIG, None, ErrorCode::BAD_VERSION)
                    .with_expected_version(0x1_0000_000a_i64),
                "reconfig: the configuration is not at version 10000000a (BadVersion); read the \
                 current version with get_config()",
            ),
            (
                error(OpCode::DELETE),
                "delete \"/a\": the node is not at the expected version (BadVersion); read the \
                 current version with get_data()",
            ),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn no_auth_error_includes_client_identities() {
        let error = |op| server_error(op, "/a/b", ErrorCode::NO_AUTH);
        let bob = || vec!["digest:bob".to_owned(), "x509".to_owned()];
        for (error, text) in [
            (
                error(OpCode::GET_DATA).with_identities(Vec::new()),
                "get_data \"/a/b\": permission denied on the node for an unauthenticated client \
                 (NoAuth); use add_auth() to add credentials",
            ),
            (
                error(OpCode::DELETE).with_identities(bob()),
                "delete \"/a/b\": permission denied on the parent node for digest:bob and x509 \
                 (NoAuth); use add_auth() to add other credentials",
            ),
            (
                error(OpCode::CREATE2),
                "create \"/a/b\": permission denied on the parent node (NoAuth); use add_auth() to \
                 add credentials",
            ),
            (
                server_error(OpCode::CREATE2, "/a", ErrorCode::INVALID_ACL)
                    .with_identities(Vec::new()),
                "create \"/a\": the server rejected the ACL (InvalidACL); Acl::creator_all() \
                 requires credentials from add_auth(), and every scheme must be supported by the \
                 server",
            ),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn no_node_error_identifies_missing_namespace_or_chroot() {
        let error = || server_error(OpCode::CREATE2, "/a", ErrorCode::NO_NODE);
        assert_eq!(
            error().to_string(),
            "create \"/a\": the namespace root does not exist (NoNode); call ensure_namespace() to \
             create it"
        );
        assert_eq!(
            error()
                .with_missing_chroot("/not/there".to_owned())
                .to_string(),
            "create \"/a\": the chroot /not/there does not exist (NoNode); create it using a \
             client that connects without a chroot"
        );
    }

    #[test]
    fn multi_error_identifies_which_operation_failed() {
        let error = |op, code| {
            server_error(op, "/a/b", code)
                .with_multi_position(1, 3)
                .to_string()
        };
        assert_eq!(
            error(OpCode::CREATE2, ErrorCode::NO_NODE),
            "multi, operation 2 of 3: create \"/a/b\": the parent node does not exist (NoNode); \
             create it first, either before the multi or as an earlier operation in it"
        );
        assert_eq!(
            error(OpCode::DELETE, ErrorCode::NOT_EMPTY),
            "multi, operation 2 of 3: delete \"/a/b\": the node has children (NotEmpty); delete \
             them first, either before the multi or as earlier operations in it"
        );
    }

    #[test]
    fn cause_that_is_part_of_the_kind_is_not_repeated_as_source() {
        let bad = || ZPath::new("a").unwrap_err();
        let chroot = crate::hosts::ConnectString::parse("host/a/").unwrap_err();
        for (error, text) in [
            (
                Error::bad_path(OpCode::GET_DATA, bad()),
                format!("get_data: {}", bad()),
            ),
            (
                Error::bad_path(OpCode::ERROR, bad()).with_method("with_namespace"),
                format!("with_namespace: {}", bad()),
            ),
            (
                Error::bad_hosts(chroot.clone()),
                format!("connect: {chroot}"),
            ),
        ] {
            assert_eq!(error.to_string(), text);
            assert!(error.source().is_none());
        }
        assert!(chroot.source().is_none());
    }
}
