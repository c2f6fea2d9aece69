//! The steps that make up a history.
//!
//! Steps are printable. They do not depend on a particular server or on earlier replies.

use std::fmt;

use bytes::BytesMut;
use zk_proto::OpCode;
use zk_proto::jute::Encode as _;
use zk_proto::session::Request;

/// One action in a history.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The client opens a new session. Any existing connection is dropped without closing its
    /// session.
    Connect {
        /// The client's index.
        client: usize,
        /// The requested session timeout, in milliseconds.
        timeout: i32,
    },
    /// The client reattaches to its most recent session.
    Attach {
        /// The client's index.
        client: usize,
        /// The `last_zxid_seen` that the client sends.
        seen: SeenZxid,
        /// The password that the client sends.
        password: PasswordKind,
        /// Whether the client leaves its old connection open, so that the server has to close it.
        takeover: bool,
    },
    /// The client drops its connection but keeps its session.
    Disconnect {
        /// The client's index.
        client: usize,
    },
    /// The server is killed and restarted on the same data. Connections are lost, but sessions
    /// survive.
    Restart,
    /// The client pipelines requests in a single write and waits for all replies.
    Requests {
        /// The client's index.
        client: usize,
        /// The requests to send.
        ops: Vec<Op>,
    },
}

/// A symbolic zxid that is resolved when the step runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeenZxid {
    /// Zxid 0.
    Zero,
    /// The highest zxid that this client has seen in a reply.
    Last,
    /// A zxid far beyond anything the server has processed.
    Ahead,
}

/// The password that a client sends when it reattaches to its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordKind {
    /// The session's password.
    Correct,
    /// A wrong password of the correct length.
    Wrong,
    /// A null password.
    Null,
}

/// A request, possibly with a corrupted body.
#[derive(Debug, Clone, PartialEq)]
pub struct Op {
    /// The opcode in the request header.
    pub code: OpCode,
    /// The request body.
    pub body: Request<'static>,
    /// For a `setWatches` request, the value to use for its `relativeZxid` field.
    pub relative_zxid: Option<SeenZxid>,
    /// The corruption applied to the encoded body.
    pub corruption: Corruption,
}

/// A way of corrupting an encoded request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// Leaves the body intact.
    None,
    /// Truncates the body. The value is the fraction to keep, in thousandths.
    Truncate(usize),
    /// Appends this many zero bytes.
    TrailingZeros(usize),
}

impl Op {
    /// Creates a request with an intact body.
    #[must_use]
    pub fn new(code: OpCode, body: Request<'static>) -> Self {
        Self {
            code,
            body,
            relative_zxid: None,
            corruption: Corruption::None,
        }
    }

    /// Encodes the body and applies the corruption.
    #[must_use]
    pub fn bytes(&self) -> BytesMut {
        let mut body = BytesMut::new();
        self.body.encode(&mut body);
        match self.corruption {
            Corruption::None => {}
            Corruption::Truncate(permille) => body.truncate(body.len() * permille / 1000),
            Corruption::TrailingZeros(count) => body.resize(body.len() + count, 0),
        }
        body
    }
}

impl Step {
    /// Returns the index of the acting client, or `None` for a server restart.
    #[must_use]
    pub fn client(&self) -> Option<usize> {
        match self {
            Self::Restart => None,
            Self::Connect { client, .. }
            | Self::Attach { client, .. }
            | Self::Disconnect { client }
            | Self::Requests { client, .. } => Some(*client),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect { client, timeout } => {
                write!(f, "client {client}: new session, timeout {timeout}")
            }
            Self::Attach {
                client,
                seen,
                password,
                takeover,
            } => write!(
                f,
                "client {client}: attach, seen {seen:?}, password {password:?}, takeover {takeover}"
            ),
            Self::Disconnect { client } => write!(f, "client {client}: disconnect"),
            Self::Restart => f.write_str("kill and restart the server"),
            Self::Requests { client, ops } => {
                write!(f, "client {client}:")?;
                for op in ops {
                    write!(f, " {op};")?;
                }
                Ok(())
            }
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code.name() {
            Some(name) => write!(f, "{name} ")?,
            None => write!(f, "opcode {} ", self.code.0)?,
        }
        match &self.body {
            // `Debug` redacts credentials, but test credentials are not secret.
            Request::Auth(packet) => write!(
                f,
                "{:?} {:?}",
                packet.scheme.0,
                String::from_utf8_lossy(packet.auth.as_bytes())
            )?,
            body => write!(f, "{body:?}")?,
        }
        if let Some(relative_zxid) = self.relative_zxid {
            write!(f, " relative to {relative_zxid:?}")?;
        }
        match self.corruption {
            Corruption::None => Ok(()),
            corruption => write!(f, " {corruption:?}"),
        }
    }
}
