//! Which requests a fault is for, in the words of a test.

use zk_proto::session::{MultiOp, Request};
use zk_proto::{OpCode, SessionId};

/// An operation of a client, with the name that clients give it.
///
/// It says which requests a fault is for, by itself or with conditions: `Operation::Create.under("/orders").succeeded()`.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use zk_server_lite::{AfterDrop, Operation, ZkServer};
///
/// let server = ZkServer::start().await?;
/// let any = server.drop_next_reply(Operation::Create, AfterDrop::Close);
/// let some = server.drop_next_reply(Operation::Create.under("/orders"), AfterDrop::Close);
/// assert!(!any.triggered() && !some.triggered()); // no client has created anything
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Every operation that the application calls. Excludes what a client sends by itself: pings,
    /// quorum heartbeats, and the credentials and watches that it restores after a reconnect.
    Any,
    /// Creating a node, of every mode.
    Create,
    /// Deleting a node.
    Delete,
    /// Asking whether a node exists.
    Exists,
    /// Reading a node's data.
    GetData,
    /// Writing a node's data.
    SetData,
    /// Listing a node's children.
    GetChildren,
    /// Reading a node's access control list.
    GetAcl,
    /// Writing a node's access control list.
    SetAcl,
    /// Waiting until the server has seen all earlier writes.
    Sync,
    /// A transaction, or several reads in one request. The operations inside do not count as operations of their own.
    Multi,
    /// Adding a persistent watch. A one-shot watch is part of the read that sets it.
    Watch,
    /// Ending the session.
    Close,
}

impl Operation {
    /// Only requests for this node and the nodes below it. This is the full path at the server, with the client's chroot or
    /// namespace.
    #[must_use]
    pub fn under(self, path: impl AsRef<str>) -> RequestFilter {
        RequestFilter::from(self).under(path)
    }

    /// Only requests that the server carried out without an error.
    #[must_use]
    pub fn succeeded(self) -> RequestFilter {
        RequestFilter::from(self).succeeded()
    }

    /// Only requests of this session.
    #[must_use]
    pub fn for_session(self, session: SessionId) -> RequestFilter {
        RequestFilter::from(self).for_session(session)
    }

    fn matches(self, op: OpCode) -> bool {
        match self {
            Self::Any => !matches!(
                op,
                OpCode::PING
                    | OpCode::AUTH
                    | OpCode::SASL
                    | OpCode::SET_WATCHES
                    | OpCode::SET_WATCHES2
            ),
            Self::Create => matches!(
                op,
                OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL
            ),
            Self::Delete => op == OpCode::DELETE,
            Self::Exists => op == OpCode::EXISTS,
            Self::GetData => op == OpCode::GET_DATA,
            Self::SetData => op == OpCode::SET_DATA,
            Self::GetChildren => matches!(op, OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2),
            Self::GetAcl => op == OpCode::GET_ACL,
            Self::SetAcl => op == OpCode::SET_ACL,
            Self::Sync => op == OpCode::SYNC,
            Self::Multi => matches!(op, OpCode::MULTI | OpCode::MULTI_READ),
            Self::Watch => op == OpCode::ADD_WATCH,
            Self::Close => op == OpCode::CLOSE_SESSION,
        }
    }
}

/// An [`Operation`] with conditions: which requests a fault is for. All conditions must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestFilter {
    operation: Operation,
    /// Without the slash at its end; empty for the root.
    path_prefix: Option<String>,
    only_succeeded: bool,
    session: Option<SessionId>,
}

impl From<Operation> for RequestFilter {
    fn from(operation: Operation) -> Self {
        Self {
            operation,
            path_prefix: None,
            only_succeeded: false,
            session: None,
        }
    }
}

impl RequestFilter {
    /// As [`Operation::under`].
    #[must_use]
    pub fn under(mut self, path: impl AsRef<str>) -> Self {
        let path = path.as_ref().trim_matches('/');
        self.path_prefix = Some(if path.is_empty() {
            String::new()
        } else {
            format!("/{path}")
        });
        self
    }

    /// As [`Operation::succeeded`].
    #[must_use]
    pub fn succeeded(mut self) -> Self {
        self.only_succeeded = true;
        self
    }

    /// As [`Operation::for_session`].
    #[must_use]
    pub fn for_session(mut self, session: SessionId) -> Self {
        self.session = Some(session);
        self
    }

    /// Whether a request is meant, as far as it can be told before it is answered.
    pub(super) fn matches(&self, session: SessionId, op: OpCode, request: &Request<'_>) -> bool {
        self.operation.matches(op)
            && self.session.is_none_or(|expected| expected == session)
            && self
                .path_prefix
                .as_deref()
                .is_none_or(|prefix| any_path(request, &|path| is_under(path, prefix)))
    }

    /// Whether a request that is meant counts with this answer.
    pub(super) fn matches_outcome(&self, succeeded: bool) -> bool {
        succeeded || !self.only_succeeded
    }
}

fn is_under(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether any path that a request names is one that is looked for.
fn any_path(request: &Request<'_>, predicate: &dyn Fn(&str) -> bool) -> bool {
    let path = match request {
        Request::Create(request) => &request.path,
        Request::CreateTtl(request) => &request.path,
        Request::Delete(request) => &request.path,
        Request::PathWatch(request) => &request.path,
        Request::Path(request) => &request.path,
        Request::SetData(request) => &request.path,
        Request::SetAcl(request) => &request.path,
        Request::WatcherType(request) => &request.path,
        Request::AddWatch(request) => &request.path,
        Request::Multi(request) => {
            let mut paths = request.ops.iter().map(path_of);
            return paths.any(|path| path.is_some_and(predicate));
        }
        _ => return false,
    };
    path.as_str().is_some_and(predicate)
}

fn path_of<'a>(operation: &'a MultiOp<'_>) -> Option<&'a str> {
    match operation {
        MultiOp::Create(operation)
        | MultiOp::Create2(operation)
        | MultiOp::CreateContainer(operation) => operation.path.as_str(),
        MultiOp::CreateTtl(operation) => operation.path.as_str(),
        MultiOp::Delete(operation) => operation.path.as_str(),
        MultiOp::SetData(operation) => operation.path.as_str(),
        MultiOp::Check(operation) => operation.path.as_str(),
        MultiOp::GetData(operation) | MultiOp::GetChildren(operation) => operation.path.as_str(),
        _ => None,
    }
}
