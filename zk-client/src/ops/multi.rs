//! The `multi` operation: an atomic transaction of several writes and checks.
//!
//! Each method immediately adds an operation to the transaction and returns a builder for its
//! options. The builder does not need to be finalized. `commit` validates all operations before
//! sending anything, and rejects mistakes such as an invalid path or a TTL without a TTL mode.
//!
//! See the `multi_results` module for the result types.

use std::time::Duration;
use std::{mem, thread};

use bytes::Bytes;
use zk_proto::session::{
    CheckVersionRequest, DeleteRequest, MultiOp, MultiRequest, MultiResponse, MultiResult,
    SetDataRequest,
};
use zk_proto::{Acl, CreateMode, ErrorCode, OpCode, Stat, ZPathBuf};

use super::call::{ANY_VERSION, Call, ViewPath};
use super::create::appended_sequence;
use super::create_options::CreateOptions;
use super::into_data::IntoData;
use super::multi_results::{
    Done, Handle, MultiCreated, MultiError, MultiResults, OpResult, next_id,
};
use super::path::IntoPath;
use crate::client::Client;
use crate::error::Error;
use crate::retry::RetryWhen;
use crate::view::SchemaAction;

/// Builder for an atomic transaction, created by [`Client::multi`].
///
/// Each method adds an operation immediately and returns a builder for its options. To access an
/// operation's result after the commit, call `handle` on that builder:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # client.create("/config", "on").await?;
/// # client.create("/jobs/count", "16").with_parents().await?;
/// use zk_client::CreateMode;
///
/// let mut multi = client.multi();
/// multi.check("/config").version(0);
/// let job = multi.create("/jobs/job-", "payload").mode(CreateMode::PersistentSequential).handle();
/// let counter = multi.set_data("/jobs/count", "17").handle();
/// let results = multi.commit().await?;
/// println!("created {}, counter at version {}", results[job].path, results[counter].version);
/// # Ok(()) }
/// ```
///
/// Nothing is sent until [`commit`](Self::commit). Dropping a multi that has writes logs a warning.
#[derive(Debug)]
#[must_use = "a multi does nothing until it is committed"]
#[doc(alias("TransactionRequest", "Transaction", "CuratorTransaction"))]
pub struct Multi<'c> {
    client: &'c Client,
    id: u64,
    ops: Uncommitted,
    /// The number of leading checks that make up a fence.
    fence_checks: usize,
}

/// The operations of a multi, which log a warning if they are dropped.
///
/// The compiler cannot warn about `client.multi().create(..);`, because `#[must_use]` on the
/// operation's builder would also flag `multi.create(..);`.
#[derive(Debug, Default)]
struct Uncommitted(Vec<PendingOp>);

impl Drop for Uncommitted {
    fn drop(&mut self) {
        if let Some(write) = self.0.iter().find(|op| op.is_write())
            && !thread::panicking()
        {
            tracing::warn!(
                path = write.path,
                "a multi was dropped without being committed, so its writes were not sent"
            );
        }
    }
}

/// An operation that has not been validated yet. Fields that do not apply to `kind` are ignored.
#[derive(Debug)]
struct PendingOp {
    kind: OpKind,
    path: String,
    data: Bytes,
    version: i32,
    options: CreateOptions,
}

#[derive(Clone, Copy, Debug)]
enum OpKind {
    Create,
    Delete,
    SetData,
    Check,
}

impl PendingOp {
    fn path<'p>(&'p self, client: &Client) -> Result<ViewPath<'p>, Error> {
        let path = self.path.as_str().into();
        match self.kind {
            OpKind::Create => ViewPath::for_create(client, self.op(), path, self.options.mode),
            _ => ViewPath::new(client, self.op(), path),
        }
    }

    fn is_write(&self) -> bool {
        !matches!(self.kind, OpKind::Check)
    }

    fn op(&self) -> OpCode {
        match self.kind {
            OpKind::Create if self.options.mode.is_ttl() => OpCode::CREATE_TTL,
            OpKind::Create => OpCode::CREATE2,
            OpKind::Delete => OpCode::DELETE,
            OpKind::SetData => OpCode::SET_DATA,
            OpKind::Check => OpCode::CHECK,
        }
    }

    fn request<'p>(&self, client: &Client, path: &'p ViewPath<'_>) -> Result<MultiOp<'p>, Error> {
        let version = self.version;
        let data = client.view().encode_data(&self.data);
        let action = match self.kind {
            OpKind::Create => Some(SchemaAction::Create(self.options.mode, &self.data)),
            OpKind::Delete => Some(SchemaAction::Delete),
            OpKind::SetData => Some(SchemaAction::SetData(&self.data)),
            OpKind::Check => None,
        };
        if let Some(action) = action {
            path.check_schema(client, self.op(), action)?;
        }
        let server_path = path.server_path().into();
        Ok(match self.kind {
            OpKind::Create => {
                let checked = self.options.resolve(client.view(), path.client_path());
                checked
                    .map_err(|error| Error::invalid_request(self.op(), path.client_path(), error))?
                    .request(server_path, data)
            }
            OpKind::Delete => MultiOp::Delete(DeleteRequest {
                path: server_path,
                version,
            }),
            OpKind::SetData => MultiOp::SetData(SetDataRequest {
                path: server_path,
                data,
                version,
            }),
            OpKind::Check => MultiOp::Check(CheckVersionRequest {
                path: server_path,
                version,
            }),
        })
    }
}

macro_rules! op_builder {
    ($(#[$doc:meta])* $name:ident => $result:ty) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $name<'m> {
            op: &'m mut PendingOp,
            handle: Handle<$result>,
        }

        impl $name<'_> {
            /// Returns a handle for looking up this operation's result after the commit.
            pub fn handle(self) -> Handle<$result> {
                self.handle
            }
        }
    };
}

macro_rules! versioned {
    ($($name:ident)*) => {$(
        impl $name<'_> {
            /// Makes the transaction fail unless the node has this version. -1 matches any version.
            pub fn version(self, version: i32) -> Self {
                self.op.version = version;
                self
            }
        }
    )*};
}

op_builder! {
    /// A create operation in a multi, added by [`Multi::create`].
    MultiCreate => MultiCreated
}
op_builder! {
    /// A delete operation in a multi, added by [`Multi::delete`].
    MultiDelete => Done
}
op_builder! {
    /// A data update in a multi, added by [`Multi::set_data`].
    MultiSetData => Stat
}
op_builder! {
    /// A check operation in a multi, added by [`Multi::check`].
    MultiCheck => Done
}
versioned!(MultiDelete MultiSetData MultiCheck);

impl MultiCreate<'_> {
    /// Sets the create mode. Defaults to persistent.
    pub fn mode(self, mode: CreateMode) -> Self {
        self.op.options.mode = mode;
        self
    }

    /// Sets the node's TTL, which requires a TTL create mode. See
    /// [`Create::ttl`](super::Create::ttl).
    pub fn ttl(self, ttl: Duration) -> Self {
        self.op.options.ttl = Some(ttl);
        self
    }

    /// Sets the node's ACL.
    ///
    /// Defaults to the [view's ACL](Client::with_acl), or to an open ACL if the view has none.
    pub fn acl(self, acl: impl Into<Vec<Acl>>) -> Self {
        self.op.options.acl = Some(acl.into());
        self
    }
}

impl<'c> Multi<'c> {
    pub(super) fn new(client: &'c Client) -> Self {
        Self {
            client,
            id: next_id(),
            ops: Uncommitted::default(),
            fence_checks: 0,
        }
    }

    /// Makes the checks that were added so far the multi's [fence](MultiError::is_fenced).
    pub(crate) fn end_fence(&mut self) {
        self.fence_checks = self.len();
    }

    fn add<'p, T>(
        &mut self,
        kind: OpKind,
        path: impl IntoPath<'p>,
        data: Bytes,
    ) -> (&mut PendingOp, Handle<T>) {
        let handle = Handle::new(self.id, self.len());
        let op = self.ops.0.push_mut(PendingOp {
            kind,
            path: path.into_path().into_owned(),
            data,
            version: ANY_VERSION,
            options: CreateOptions::default(),
        });
        (op, handle)
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.0.len()
    }

    /// Returns `true` if there are no operations. An empty multi succeeds and changes nothing.
    pub fn is_empty(&self) -> bool {
        self.ops.0.is_empty()
    }

    /// Returns a function that wraps an error for which no single operation is to blame.
    pub(crate) fn request_error(&self) -> impl Fn(Error) -> MultiError + Copy + use<> {
        let id = self.id;
        move |error| MultiError {
            id,
            error,
            failed_index: None,
            codes: Vec::new(),
        }
    }

    /// Adds an operation that creates a node.
    pub fn create<'p>(&mut self, path: impl IntoPath<'p>, data: impl IntoData) -> MultiCreate<'_> {
        let (op, handle) = self.add(OpKind::Create, path, data.into_data());
        MultiCreate { op, handle }
    }

    /// Adds an operation that deletes a node, by default regardless of its version.
    pub fn delete<'p>(&mut self, path: impl IntoPath<'p>) -> MultiDelete<'_> {
        let (op, handle) = self.add(OpKind::Delete, path, Bytes::new());
        MultiDelete { op, handle }
    }

    /// Adds an operation that sets a node's data, by default regardless of its version.
    pub fn set_data<'p>(
        &mut self,
        path: impl IntoPath<'p>,
        data: impl IntoData,
    ) -> MultiSetData<'_> {
        let (op, handle) = self.add(OpKind::SetData, path, data.into_data());
        MultiSetData { op, handle }
    }

    /// Adds an operation that checks that a node exists and, optionally, that it has a specific
    /// [version](MultiCheck::version).
    ///
    /// This is useful for fencing. Check the lock node in the same transaction as the writes that
    /// the lock protects.
    pub fn check<'p>(&mut self, path: impl IntoPath<'p>) -> MultiCheck<'_> {
        let (op, handle) = self.add(OpKind::Check, path, Bytes::new());
        MultiCheck { op, handle }
    }

    /// Commits the transaction.
    ///
    /// Either all operations are applied, in order and with the same zxid, or none are.
    ///
    /// # Errors
    ///
    /// Returns a [`MultiError`] that identifies the failed operation or explains why the request as
    /// a whole failed.
    ///
    /// # Cancellation
    ///
    /// Once the future has been polled, the transaction may be applied (in full) even if the future
    /// is dropped. To detect this, create a uniquely named node in the transaction and check
    /// whether it exists.
    pub async fn commit(mut self) -> Result<MultiResults, MultiError> {
        let ops = mem::take(&mut self.ops.0);
        let fence = &ops[..self.fence_checks];
        self.send(&ops).await.map_err(|mut failure| {
            if let Some(check) = fence.first() {
                let is_from_fence = failure
                    .failed_index
                    .is_some_and(|index| index < fence.len());
                failure.error = failure.error.with_fence(&check.path, is_from_fence);
            }
            failure
        })
    }

    async fn send(&self, ops: &[PendingOp]) -> Result<MultiResults, MultiError> {
        let request_error = self.request_error();
        let Self { client, id, .. } = *self;
        let op_error = |index: usize, error: Error, codes| MultiError {
            id,
            error: error.with_multi_position(index, ops.len()),
            failed_index: Some(index),
            codes,
        };
        let invalid = |index, error| op_error(index, error, Vec::new());
        let mut paths = Vec::with_capacity(ops.len());
        for (index, op) in ops.iter().enumerate() {
            paths.push(op.path(client).map_err(|error| invalid(index, error))?);
        }
        let mut requests = Vec::with_capacity(ops.len());
        for (index, (op, path)) in ops.iter().zip(&paths).enumerate() {
            let request = op.request(client, path);
            requests.push(request.map_err(|error| invalid(index, error))?);
        }
        let request = MultiRequest { ops: requests };
        // A multi that contains only checks has no side effects, so it is always safe to retry.
        let has_writes = ops.iter().any(PendingOp::is_write);
        let retry_when = RetryWhen::for_write(!has_writes);
        let call = Call::new(client, OpCode::MULTI, None).retry_when(retry_when);
        let reply = call.send(&request).await.map_err(request_error)?;
        let response: MultiResponse<'_> = reply.decode("MultiResponse").map_err(request_error)?;
        let codes = codes(&response);
        if let Some(index) = codes.iter().position(|code| *code != ErrorCode::OK)
            && let Some((op, path)) = ops.get(index).zip(paths.get(index))
        {
            let path = Some(path.client_path().to_owned());
            let error =
                Error::server(op.op(), path, codes[index]).with_expected_version(op.version);
            let error = client.add_error_hints(error).await;
            return Err(op_error(index, error, codes));
        }
        let results = decode_results(client, ops, response).map_err(request_error)?;
        Ok(MultiResults {
            id,
            results,
            zxid: reply.zxid(),
        })
    }
}

/// Returns the result code of each operation.
fn codes(response: &MultiResponse<'_>) -> Vec<ErrorCode> {
    let codes = response.results.iter().map(|result| match result {
        MultiResult::Error(code) => *code,
        _ => ErrorCode::OK,
    });
    codes.collect()
}

/// Decodes the result of each operation from a successful multi response.
fn decode_results(
    client: &Client,
    ops: &[PendingOp],
    response: MultiResponse<'_>,
) -> Result<Vec<OpResult>, Error> {
    let protocol_error = |message: &'static str| Error::protocol(OpCode::MULTI, None, message);
    if response.results.len() != ops.len() {
        return Err(protocol_error(
            "the number of results in the reply does not match the number of operations",
        ));
    }
    let created = |op: &PendingOp, path: &str, stat| {
        let path = ZPathBuf::new(client.view().strip_root(path))
            .map_err(|_| protocol_error("the server sent a malformed path"))?;
        let sequence = appended_sequence(&op.path, path.as_str());
        Ok(OpResult::Created(MultiCreated {
            path,
            stat,
            sequence,
        }))
    };
    let results = ops.iter().zip(response.results);
    let results = results.map(|(op, result)| match (op.kind, result) {
        // Servers older than 3.9 return only the path for a create.
        (OpKind::Create, MultiResult::Create(path)) => created(op, path.or_empty(), None),
        (OpKind::Create, MultiResult::Create2(path, stat)) => {
            created(op, path.or_empty(), Some(stat))
        }
        (OpKind::SetData, MultiResult::SetData(stat)) => Ok(OpResult::Set(stat)),
        (OpKind::Delete, MultiResult::Delete) | (OpKind::Check, MultiResult::Check) => {
            Ok(OpResult::Done(Done))
        }
        _ => Err(protocol_error(
            "a result in the reply does not match the type of its operation",
        )),
    });
    results.collect()
}
