//! The words of errors: what was attempted, on which path, what is known of the cause, and what to do next.

use std::fmt;

use zk_proto::{ErrorCode, OpCode};

use super::{Error, ErrorInner, ErrorKind, Outcome};

/// An operation by the name of the method that starts it, as users know it; others by their constants.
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
            // An attempt that `Retry::run` cut off may have been anything.
            OpCode::ERROR => "run",
            op => return write!(f, "{op}"),
        })
    }
}

/// What a server's code means for this operation, and what to do next.
fn fmt_server_error(f: &mut fmt::Formatter<'_>, error: &Error, code: ErrorCode) -> fmt::Result {
    let ErrorInner {
        op,
        hints,
        multi_position,
        ..
    } = &*error.0;
    let (creates, in_multi) = (error.is_create(), multi_position.is_some());
    if let Some(chroot) = &hints.missing_chroot {
        return write!(
            f,
            "the chroot {chroot} does not exist; create it with a client whose connect string has none"
        );
    }
    f.write_str(match (code, *op) {
        (ErrorCode::NO_NODE, _) if error.is_create_below_root() => {
            "the root of this namespace does not exist; ensure_namespace() creates it"
        }
        (ErrorCode::NO_NODE, _) if creates && in_multi => {
            "the parent node does not exist; create it first, in the same multi or before"
        }
        (ErrorCode::NO_NODE, _) if creates => {
            "the parent node does not exist; with_parents() creates it"
        }
        (ErrorCode::NO_NODE, _) => "the node does not exist",
        (ErrorCode::NODE_EXISTS, _) => "the node exists already; set_data() changes its data",
        (ErrorCode::BAD_VERSION, _) => return fmt_bad_version(f, *op, hints.expected_version),
        (ErrorCode::NO_AUTH, _) => {
            // Who may create or delete a node is up to its parent.
            let parent = creates || *op == OpCode::DELETE;
            let node = if parent { "the parent node" } else { "the node" };
            return fmt_no_auth(f, node, hints.identities.as_deref());
        }
        (ErrorCode::NOT_EMPTY, _) if in_multi => {
            "the node has children; delete them first, in the same multi or before"
        }
        (ErrorCode::NOT_EMPTY, _) => "the node has children; with_children() deletes them too",
        (ErrorCode::NO_CHILDREN_FOR_EPHEMERALS, _) => {
            "the parent node is ephemeral and can have no children; create the node below a persistent one"
        }
        (ErrorCode::INVALID_ACL, _) if hints.identities.as_ref().is_some_and(Vec::is_empty) => {
            "the server does not take the access control list; Acl::creator_all() needs credentials, which add_auth() adds, \
             and every scheme must be one that the server knows"
        }
        (ErrorCode::INVALID_ACL, _) => {
            "the server does not take the access control list; every scheme must be one that it knows, with an id as that \
             scheme writes it"
        }
        (ErrorCode::QUOTA_EXCEEDED, _) => {
            "a quota at or above the node would be exceeded; delete what is not needed, or have the quota raised"
        }
        (ErrorCode::NOT_READ_ONLY, _) => {
            "the server is cut off from its ensemble and takes no writes; try again when the client has found another one"
        }
        (ErrorCode::UNIMPLEMENTED, OpCode::CREATE_TTL) => {
            "nodes with a time to live are switched off; set extendedTypesEnabled=true in the servers' zoo.cfg, or \
             ZkServerBuilder::ttl_nodes(true) where a test runs its own server"
        }
        (ErrorCode::UNIMPLEMENTED, OpCode::ADD_WATCH) => {
            "servers have persistent watches since ZooKeeper 3.6; with an older one, use the watches of reads, such as exists(..).watch()"
        }
        (ErrorCode::UNIMPLEMENTED, OpCode::RECONFIG) => {
            "a standalone server has no members to change"
        }
        (ErrorCode::UNIMPLEMENTED, _) => {
            "the server does not know this operation; a newer version of ZooKeeper may"
        }
        (ErrorCode::RECONFIG_DISABLED, _) => {
            "reconfiguration is switched off; set reconfigEnabled=true in the servers' zoo.cfg"
        }
        (ErrorCode::RECONFIG_IN_PROGRESS, _) => {
            "another change of the membership is under way; try again when get_config() shows it"
        }
        (ErrorCode::NEW_CONFIG_NO_QUORUM, _) => {
            "too few of the new members are up to date; start them, and try again when they have joined"
        }
        (ErrorCode::BAD_ARGUMENTS, OpCode::RECONFIG) => {
            "the servers cannot read the new membership; a member is written server.4=host:2888:3888;2181"
        }
        (ErrorCode::BAD_ARGUMENTS, _) => {
            "the server refuses an argument of the request; its log may say which"
        }
        (ErrorCode::MARSHALLING_ERROR, _) => {
            "the server cannot read the request, or would have to write too long an answer; its log may say why"
        }
        (ErrorCode::NO_WATCHER, _) => "the server knows no such watch of this client",
        (ErrorCode::SESSION_EXPIRED | ErrorCode::UNKNOWN_SESSION, _) => {
            "the session is over; the client begins a new one, unless it is told to end with it"
        }
        (ErrorCode::SESSION_MOVED, _) => {
            "the session has moved to another server; try again when the client has followed"
        }
        (ErrorCode::THROTTLED_OP, _) => "the server has too many requests; try again later",
        (ErrorCode::REQUEST_TIMEOUT | ErrorCode::OPERATION_TIMEOUT, _) => {
            "the server did not finish the request in time"
        }
        (ErrorCode::EPHEMERAL_ON_LOCAL_SESSION, _) => {
            "the session is known to one server only and can own no nodes; set localSessionsUpgradingEnabled=true in the \
             servers' zoo.cfg"
        }
        (ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH, _) => {
            "the server takes only clients that authenticate with SASL, which this client does not"
        }
        (ErrorCode::AUTH_FAILED, _) => "the server refuses the client's credentials",
        _ => return write!(f, "{code}"),
    })
}

fn fmt_bad_version(f: &mut fmt::Formatter<'_>, op: OpCode, version: Option<i64>) -> fmt::Result {
    let (subject, getter) = match op {
        OpCode::SET_ACL => ("the access control list", "get_acl()"),
        OpCode::RECONFIG => ("the configuration", "get_config()"),
        _ => ("the node", "get_data()"),
    };
    match version {
        // As it is written in the configuration itself.
        Some(version) if op == OpCode::RECONFIG => {
            write!(f, "{subject} does not have version {version:x}")?
        }
        Some(version) => write!(f, "{subject} does not have version {version}")?,
        None => write!(f, "{subject} has another version than expected")?,
    }
    write!(f, "; read it again with {getter}")
}

fn fmt_no_auth(
    f: &mut fmt::Formatter<'_>,
    node: &str,
    identities: Option<&[String]>,
) -> fmt::Result {
    match identities {
        None => write!(f, "no permission on {node}; add_auth() adds credentials"),
        Some([]) => write!(
            f,
            "no permission on {node} with no credentials; add_auth() adds them"
        ),
        Some(identities) => write!(
            f,
            "no permission on {node} as {}; add_auth() adds other credentials",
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
            // It names the path itself.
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
            ErrorKind::AuthFailed => f.write_str(": the server refuses the client's credentials, and the client is of no further use; make a new one with others"),
            ErrorKind::Closed => f.write_str(": the client is closed"),
            ErrorKind::DeadlineExceeded => f.write_str(": deadline exceeded"),
            ErrorKind::RequestTooLarge { bytes, limit } => write!(
                f,
                ": a request of {bytes} bytes, and a server closes the connection on more than {limit} (its \
                 jute.maxbuffer); where the servers take more, raise ClientBuilder::max_request_bytes"
            ),
            ErrorKind::ReplyTooLarge { bytes, limit } => write!(
                f,
                ": the answer has {bytes} bytes, and this client takes {limit}; raise ClientBuilder::max_reply_bytes, or \
                 ask for less at once"
            ),
            ErrorKind::BadGzip(reason) => write!(
                f,
                ": the data are compressed with gzip, and cannot be read: {reason}; a client without with_gzip() reads them as they are"
            ),
            ErrorKind::BadPath(error) => write!(f, ": {error}"),
            ErrorKind::InvalidRequest(error) => write!(f, ": {error}"),
            ErrorKind::BadHosts(error) => write!(f, ": {error}"),
            ErrorKind::Protocol(message) => write!(f, ": {message}"),
            ErrorKind::Decode(error) => write!(f, ": {error}"),
        }?;
        if let Some(reason) = &self.0.reason {
            write!(f, ": {reason}")?;
        }
        match self.0.outcome {
            Outcome::NotDone => Ok(()),
            Outcome::Unknown => f.write_str(" (outcome unknown)"),
            Outcome::Done => f.write_str(" (done)"),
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
    fn user_facing_opcodes_display_as_method_names() {
        for op in (-11..=107).map(OpCode) {
            let Some(name) = op.name() else { continue };
            // What only the session's task sends.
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

    /// In the order of the match.
    #[test]
    fn server_errors_suggest_fix() {
        use ErrorCode as E;
        for (op, code, text) in [
            (
                OpCode::CREATE2,
                E::NO_NODE,
                "create \"/a/b\": the parent node does not exist; with_parents() creates it",
            ),
            (
                OpCode::GET_DATA,
                E::NO_NODE,
                "get_data \"/a/b\": the node does not exist",
            ),
            (
                OpCode::CREATE2,
                E::NODE_EXISTS,
                "create \"/a/b\": the node exists already; set_data() changes its data",
            ),
            (
                OpCode::DELETE,
                E::NOT_EMPTY,
                "delete \"/a/b\": the node has children; with_children() deletes them too",
            ),
            (
                OpCode::CREATE2,
                E::NO_CHILDREN_FOR_EPHEMERALS,
                "create \"/a/b\": the parent node is ephemeral and can have no children; create the node below a persistent one",
            ),
            (
                OpCode::SET_ACL,
                E::INVALID_ACL,
                "set_acl \"/a/b\": the server does not take the access control list; every scheme must be one that it knows, \
                 with an id as that scheme writes it",
            ),
            (
                OpCode::SET_DATA,
                E::QUOTA_EXCEEDED,
                "set_data \"/a/b\": a quota at or above the node would be exceeded; delete what is not needed, or have the quota \
                 raised",
            ),
            (
                OpCode::SET_DATA,
                E::NOT_READ_ONLY,
                "set_data \"/a/b\": the server is cut off from its ensemble and takes no writes; try again when the client has \
                 found another one",
            ),
            (
                OpCode::CREATE_TTL,
                E::UNIMPLEMENTED,
                "create \"/a/b\": nodes with a time to live are switched off; set extendedTypesEnabled=true in the servers' \
                 zoo.cfg, or ZkServerBuilder::ttl_nodes(true) where a test runs its own server",
            ),
            (
                OpCode::ADD_WATCH,
                E::UNIMPLEMENTED,
                "watch \"/a/b\": servers have persistent watches since ZooKeeper 3.6; with an older one, use the watches of reads, \
                 such as exists(..).watch()",
            ),
            (
                OpCode::GET_EPHEMERALS,
                E::UNIMPLEMENTED,
                "get_ephemerals \"/a/b\": the server does not know this operation; a newer version of ZooKeeper may",
            ),
            (
                OpCode::SET_DATA,
                E::BAD_ARGUMENTS,
                "set_data \"/a/b\": the server refuses an argument of the request; its log may say which",
            ),
            (
                OpCode::GET_DATA,
                E::MARSHALLING_ERROR,
                "get_data \"/a/b\": the server cannot read the request, or would have to write too long an answer; its log may \
                 say why",
            ),
            (
                OpCode::CHECK_WATCHES,
                E::NO_WATCHER,
                "check_watches \"/a/b\": the server knows no such watch of this client",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_EXPIRED,
                "get_data \"/a/b\": the session is over; the client begins a new one, unless it is told to end with it",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_MOVED,
                "get_data \"/a/b\": the session has moved to another server; try again when the client has followed",
            ),
            (
                OpCode::GET_DATA,
                E::THROTTLED_OP,
                "get_data \"/a/b\": the server has too many requests; try again later",
            ),
            (
                OpCode::GET_DATA,
                E::REQUEST_TIMEOUT,
                "get_data \"/a/b\": the server did not finish the request in time (outcome unknown)",
            ),
            (
                OpCode::CREATE2,
                E::EPHEMERAL_ON_LOCAL_SESSION,
                "create \"/a/b\": the session is known to one server only and can own no nodes; set \
                 localSessionsUpgradingEnabled=true in the servers' zoo.cfg",
            ),
            (
                OpCode::GET_DATA,
                E::SESSION_CLOSED_REQUIRE_SASL_AUTH,
                "get_data \"/a/b\": the server takes only clients that authenticate with SASL, which this client does not",
            ),
            (
                OpCode::GET_DATA,
                E::AUTH_FAILED,
                "get_data \"/a/b\": the server refuses the client's credentials",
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
                "reconfig: a standalone server has no members to change",
            ),
            (
                E::RECONFIG_DISABLED,
                "reconfig: reconfiguration is switched off; set reconfigEnabled=true in the servers' zoo.cfg",
            ),
            (
                E::RECONFIG_IN_PROGRESS,
                "reconfig: another change of the membership is under way; try again when get_config() shows it",
            ),
            (
                E::NEW_CONFIG_NO_QUORUM,
                "reconfig: too few of the new members are up to date; start them, and try again when they have joined",
            ),
            (
                E::BAD_ARGUMENTS,
                "reconfig: the servers cannot read the new membership; a member is written server.4=host:2888:3888;2181",
            ),
        ] {
            assert_eq!(reconfig(code), text);
        }
    }

    #[test]
    fn bad_version_names_expected_version() {
        let error = |op| server_error(op, "/a", ErrorCode::BAD_VERSION);
        for (error, text) in [
            (
                error(OpCode::SET_DATA).with_expected_version(7),
                "set_data \"/a\": the node does not have version 7; read it again with get_data()",
            ),
            (
                error(OpCode::SET_ACL).with_expected_version(7),
                "set_acl \"/a\": the access control list does not have version 7; read it again with get_acl()",
            ),
            (
                Error::server(OpCode::RECONFIG, None, ErrorCode::BAD_VERSION)
                    .with_expected_version(0x1_0000_000a_i64),
                "reconfig: the configuration does not have version 10000000a; read it again with get_config()",
            ),
            (
                error(OpCode::DELETE),
                "delete \"/a\": the node has another version than expected; read it again with get_data()",
            ),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn no_auth_lists_client_identities() {
        let error = |op| server_error(op, "/a/b", ErrorCode::NO_AUTH);
        let bob = || vec!["digest:bob".to_owned(), "x509".to_owned()];
        for (error, text) in [
            (
                error(OpCode::GET_DATA).with_identities(Vec::new()),
                "get_data \"/a/b\": no permission on the node with no credentials; add_auth() adds them",
            ),
            (
                error(OpCode::DELETE).with_identities(bob()),
                "delete \"/a/b\": no permission on the parent node as digest:bob and x509; add_auth() adds other credentials",
            ),
            (
                error(OpCode::CREATE2),
                "create \"/a/b\": no permission on the parent node; add_auth() adds credentials",
            ),
            (
                server_error(OpCode::CREATE2, "/a", ErrorCode::INVALID_ACL)
                    .with_identities(Vec::new()),
                "create \"/a\": the server does not take the access control list; Acl::creator_all() needs credentials, which \
                 add_auth() adds, and every scheme must be one that the server knows",
            ),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }

    #[test]
    fn no_node_distinguishes_missing_namespace_and_chroot() {
        let error = || server_error(OpCode::CREATE2, "/a", ErrorCode::NO_NODE);
        assert_eq!(
            error().to_string(),
            "create \"/a\": the root of this namespace does not exist; ensure_namespace() creates it"
        );
        assert_eq!(
            error()
                .with_missing_chroot("/not/there".to_owned())
                .to_string(),
            "create \"/a\": the chroot /not/there does not exist; create it with a client whose connect string has none"
        );
    }

    #[test]
    fn multi_error_names_failed_operation() {
        let error = |op, code| {
            server_error(op, "/a/b", code)
                .with_multi_position(1, 3)
                .to_string()
        };
        assert_eq!(
            error(OpCode::CREATE2, ErrorCode::NO_NODE),
            "multi, operation 2 of 3: create \"/a/b\": the parent node does not exist; create it first, in the same multi or \
             before"
        );
        assert_eq!(
            error(OpCode::DELETE, ErrorCode::NOT_EMPTY),
            "multi, operation 2 of 3: delete \"/a/b\": the node has children; delete them first, in the same multi or before"
        );
    }

    #[test]
    fn cause_is_in_message_and_not_in_source() {
        let bad = || ZPath::new("a").unwrap_err();
        let chroot = crate::hosts::ConnectString::parse("host/a/").unwrap_err();
        for (error, text) in [
            (
                Error::bad_path(OpCode::GET_DATA, bad()),
                "get_data: path \"a\" does not start with '/' (byte 0)",
            ),
            (
                Error::bad_path(OpCode::ERROR, bad()).with_method("with_namespace"),
                "with_namespace: path \"a\" does not start with '/' (byte 0)",
            ),
            (
                Error::bad_hosts(chroot.clone()),
                "connect: the connect string's chroot: path \"/a/\" ends with '/' (byte 2)",
            ),
        ] {
            assert_eq!(error.to_string(), text);
            assert!(error.source().is_none());
        }
        assert!(chroot.source().is_none());
    }
}
