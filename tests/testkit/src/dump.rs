//! Data tree dumps, for comparing the contents of two servers.
//!
//! The tree is read over the client protocol. To bypass ACLs, the reader authenticates as `super`,
//! so the server must be configured with [`SUPER_DIGEST`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::{
    AclResponse, AuthPacket, Children2Response, GetDataResponse, PathRequest, PathWatchRequest,
};
use zk_proto::{Acl, ErrorCode, OpCode, Stat, Xid};

use crate::raw::RawConnection;

/// The password of the `super` user in tests.
pub const SUPER_PASSWORD: &str = "open-sesame";

/// The value of the `DigestAuthenticationProvider.superDigest` setting that matches
/// [`SUPER_PASSWORD`].
pub const SUPER_DIGEST: &str = "super:LP2KnUF9suyHm7CDSqpcMKUtKxE=";

/// The timeout of the session that reads the tree. No pings are sent, so the timeout must be long
/// enough for a slow machine.
const SESSION_TIMEOUT_MS: i32 = 60_000;

/// The number of nodes to read in one batch. The reads in a batch are pipelined to keep large dumps
/// fast.
const BATCH_NODES: usize = 50;

/// A node as seen by a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's data, or `None` if the data is null. ZooKeeper distinguishes null data from empty
    /// data.
    pub data: Option<Bytes>,
    /// The full `Stat`, including timestamps.
    pub stat: Stat,
    /// The node's ACL, including the password digests that the server hides from ordinary clients.
    pub acl: Option<Vec<Acl>>,
}

/// All nodes of a data tree, keyed by path.
pub type Tree = BTreeMap<String, Node>;

/// Reads the entire data tree of the server at `addr`.
///
/// # Errors
/// If the server closes the connection or a read fails.
pub fn tree(addr: SocketAddr) -> io::Result<Tree> {
    let (mut connection, _) = RawConnection::session(addr, SESSION_TIMEOUT_MS)?;
    let auth = AuthPacket {
        auth_type: 0,
        scheme: "digest".into(),
        auth: Bytes::from(format!("super:{SUPER_PASSWORD}")).into(),
    };
    call(&mut connection, OpCode::AUTH, &auth)?;
    let mut nodes = Tree::new();
    let mut queue = vec!["/".to_owned()];
    while !queue.is_empty() {
        let batch = queue.split_off(queue.len().saturating_sub(BATCH_NODES));
        let mut xids = Vec::new();
        for path in &batch {
            let read = PathWatchRequest {
                path: path.as_str().into(),
                watch: false,
            };
            let acl = PathRequest {
                path: path.as_str().into(),
            };
            xids.push([
                connection.send(OpCode::GET_CHILDREN2, &read)?,
                connection.send(OpCode::GET_DATA, &read)?,
                connection.send(OpCode::GET_ACL, &acl)?,
            ]);
        }
        for (path, [children, data, acl]) in batch.into_iter().zip(xids) {
            let frame = recv_reply(&mut connection, OpCode::GET_CHILDREN2, children)?;
            let children = decode::<Children2Response<'_>>(&frame)?
                .children
                .unwrap_or_default();
            for name in children {
                let parent = if path == "/" { "" } else { &path };
                queue.push(format!("{parent}/{}", name.or_empty()));
            }
            let frame = recv_reply(&mut connection, OpCode::GET_DATA, data)?;
            let GetDataResponse { data, stat } = decode(&frame)?;
            let frame = recv_reply(&mut connection, OpCode::GET_ACL, acl)?;
            let AclResponse { acl, .. } = decode(&frame)?;
            nodes.insert(path, Node { data, stat, acl });
        }
    }
    call(
        &mut connection,
        OpCode::CLOSE_SESSION,
        &zk_proto::session::Request::Empty,
    )?;
    Ok(nodes)
}

fn call(connection: &mut RawConnection, op: OpCode, body: &impl Encode) -> io::Result<Bytes> {
    let xid = connection.send(op, body)?;
    recv_reply(connection, op, xid)
}

fn recv_reply(connection: &mut RawConnection, op: OpCode, xid: Xid) -> io::Result<Bytes> {
    let reply = connection.reply_to(xid)?;
    match reply.header.err {
        ErrorCode::OK => Ok(reply.body),
        err => Err(io::Error::other(format!("{op:?} failed: {err:?}"))),
    }
}

fn decode<'a, T: zk_proto::jute::Decode<'a>>(frame: &'a Bytes) -> io::Result<T> {
    T::decode(&mut Reader::new(frame, "reply")).map_err(io::Error::other)
}

/// Lists the nodes that differ between two trees. Returns an empty string if the trees are equal.
#[must_use]
pub fn diff(left: &Tree, right: &Tree) -> String {
    let mut text = String::new();
    let paths: std::collections::BTreeSet<_> = left.keys().chain(right.keys()).collect();
    for path in paths {
        let (left_node, right_node) = (left.get(path), right.get(path));
        if left_node != right_node {
            let _ = writeln!(text, "{path}:\n  {left_node:?}\n  {right_node:?}");
        }
    }
    text
}
