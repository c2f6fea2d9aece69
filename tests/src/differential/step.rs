//! The steps of a history. They can be printed, and depend on no server and no reply.

use std::fmt;

use bytes::BytesMut;
use zk_proto::OpCode;
use zk_proto::jute::Encode as _;
use zk_proto::session::Request;

/// One thing that the clients do.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// The client opens a new session; a connection that it has is dropped without a word.
    Connect {
        /// Which client.
        client: usize,
        /// The timeout it asks for, in milliseconds.
        timeout: i32,
    },
    /// The client attaches to its last session again.
    Attach {
        /// Which client.
        client: usize,
        /// The `last_zxid_seen` it sends.
        seen: SeenZxid,
        /// The password it sends.
        password: PasswordKind,
        /// Whether the connection it has stays open meanwhile (the server has to end it).
        takeover: bool,
    },
    /// The client drops its connection; its session lives on.
    Disconnect {
        /// Which client.
        client: usize,
    },
    /// The server is killed and started again on its data; all connections are gone, sessions live on.
    Restart,
    /// The client sends requests in one piece and reads until all are answered.
    Requests {
        /// Which client.
        client: usize,
        /// What it asks for.
        ops: Vec<Op>,
    },
}

/// A zxid that is known only when the step is played.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeenZxid {
    /// 0.
    Zero,
    /// The highest zxid of a reply to this client.
    Last,
    /// Far beyond anything the server has processed.
    Ahead,
}

/// Which password an attach sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordKind {
    /// The session's own.
    Correct,
    /// Another one of the same length.
    Wrong,
    /// Null.
    Null,
}

/// One request.
#[derive(Debug, Clone, PartialEq)]
pub struct Op {
    /// The opcode in its header.
    pub code: OpCode,
    /// Its body.
    pub body: Request<'static>,
    /// For setWatches: the relative zxid to fill in.
    pub relative_zxid: Option<SeenZxid>,
    /// Damage done to the body's bytes.
    pub corruption: Corruption,
}

/// Damage done to a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// None.
    None,
    /// Only so many permille of its bytes are sent.
    Truncate(usize),
    /// So many zero bytes follow it.
    TrailingZeros(usize),
}

impl Op {
    /// An undamaged request.
    #[must_use]
    pub fn new(code: OpCode, body: Request<'static>) -> Self {
        Self {
            code,
            body,
            relative_zxid: None,
            corruption: Corruption::None,
        }
    }

    /// The body's bytes as they are sent.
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
    /// Which client acts; none when the server is restarted.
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
            Self::Disconnect { client } => write!(f, "client {client}: hang up"),
            Self::Restart => f.write_str("the server is killed and started again"),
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
            // The record hides what is no secret in a test.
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
