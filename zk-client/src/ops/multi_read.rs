//! The `multiRead` operation: several independent reads in one request.
//!
//! Results are looked up by [`Handle`], as with `multi`. Unlike a `multi`, the batch is not atomic.
//! The server may apply a write between two of its reads.

use zk_proto::OpCode;
use zk_proto::session::{MultiOp, MultiRequest, MultiResponse, MultiResult, PathWatchRequest};

use super::call::{Call, ViewPath};
use super::data::NodeData;
use super::error_hints::await_reply;
use super::multi_results::{Handle, next_id};
use super::path::IntoPath;
use crate::client::Client;
use crate::error::Error;

/// Builder for a batch of reads, created by [`Client::multi_read`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # client.create("/config", "on").await?;
/// # client.create("/workers/a", "").with_parents().await?;
/// let mut reads = client.multi_read();
/// let config = reads.get_data("/config");
/// let workers = reads.get_children("/workers");
/// let results = reads.commit().await?;
/// assert_eq!(&results.get(config)?.data[..], b"on");
/// assert_eq!(results.get(workers)?[..], ["a"]);
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a batch does nothing until it is committed"]
pub struct MultiRead<'c> {
    client: &'c Client,
    id: u64,
    ops: Vec<MultiOp<'static>>,
    /// The path of each read, without the chroot or namespace. Used in error messages.
    paths: Vec<String>,
    path_error: Option<Error>,
}

impl<'c> MultiRead<'c> {
    pub(super) fn new(client: &'c Client) -> Self {
        Self {
            client,
            id: next_id(),
            ops: Vec::new(),
            paths: Vec::new(),
            path_error: None,
        }
    }

    fn push<'p, T>(
        &mut self,
        path: impl IntoPath<'p>,
        op: impl FnOnce(PathWatchRequest<'static>) -> MultiOp<'static>,
    ) -> Handle<T> {
        let handle = Handle::new(self.id, self.paths.len());
        let path = path.into_path();
        self.paths.push(path.clone().into_owned());
        match ViewPath::new(self.client, OpCode::MULTI_READ, path) {
            Ok(path) => self.ops.push(op(PathWatchRequest {
                path: path.server_path().to_owned().into(),
                watch: false,
            })),
            Err(error) => self.path_error = self.path_error.take().or(Some(error)),
        }
        handle
    }

    /// Adds an operation that reads a node's data and metadata.
    pub fn get_data<'p>(&mut self, path: impl IntoPath<'p>) -> Handle<NodeData> {
        self.push(path, MultiOp::GetData)
    }

    /// Adds an operation that lists a node's children. The result does not include metadata.
    pub fn get_children<'p>(&mut self, path: impl IntoPath<'p>) -> Handle<Vec<String>> {
        self.push(path, MultiOp::GetChildren)
    }

    /// Returns the number of reads.
    pub fn len(&self) -> usize {
        self.paths.len()
    }

    /// Returns `true` if there are no reads. An empty batch is valid.
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Sends the batch.
    ///
    /// If one read fails, its error is reported in the results and the other reads are unaffected.
    ///
    /// # Errors
    ///
    /// Returns `UNIMPLEMENTED` on servers older than 3.6. Since 3.8.8, 3.9.7 and 3.10, a server by
    /// default returns `BAD_ARGUMENTS` for more than 1,000 reads or a reply of over 64 MiB. Also
    /// fails on an invalid path or a connection error. If any path is invalid, nothing is sent.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn commit(self) -> Result<MultiReadResults, Error> {
        if let Some(error) = self.path_error {
            return Err(error);
        }
        let request = MultiRequest { ops: self.ops };
        let call = Call::read(self.client, OpCode::MULTI_READ, None);
        let reply = await_reply!(self.client, call.send(&request));
        let response: MultiResponse<'_> = reply.decode("MultiResponse")?;
        let protocol_error = |message| Error::protocol(OpCode::MULTI_READ, None, message);
        if response.results.len() != request.ops.len() {
            return Err(protocol_error(
                "the number of results in the reply does not match the number of reads",
            ));
        }
        let results = request
            .ops
            .iter()
            .zip(&self.paths)
            .zip(response.results)
            .map(|((op, path), result)| match (op, result) {
                (_, MultiResult::Error(code)) => {
                    let path = Some(path.clone());
                    Ok(ReadResult::Failed(Error::server(
                        OpCode::MULTI_READ,
                        path,
                        code,
                    )))
                }
                (MultiOp::GetData(_), MultiResult::GetData(data, stat)) => {
                    let data = data.unwrap_or_default();
                    let node = NodeData { data, stat }.decoded_for(self.client, path);
                    Ok(node.map_or_else(ReadResult::Failed, ReadResult::Data))
                }
                (MultiOp::GetChildren(_), MultiResult::GetChildren(names)) => {
                    let names = names.unwrap_or_default();
                    Ok(ReadResult::Children(
                        names
                            .iter()
                            .map(|name| name.or_empty().to_owned())
                            .collect(),
                    ))
                }
                _ => Err(protocol_error(
                    "a result in the reply does not match the type of its operation",
                )),
            });
        let mut results = results.collect::<Result<Vec<_>, _>>()?;
        for result in &mut results {
            if let ReadResult::Failed(error) = result {
                *error = self.client.add_error_hints(error.clone()).await;
            }
        }
        Ok(MultiReadResults {
            id: self.id,
            results,
        })
    }
}

#[derive(Clone, Debug)]
enum ReadResult {
    Data(NodeData),
    Children(Vec<String>),
    Failed(Error),
}

/// The results of a batch of reads, accessed by [`Handle`].
#[derive(Clone, Debug)]
pub struct MultiReadResults {
    id: u64,
    results: Vec<ReadResult>,
}

impl MultiReadResults {
    /// Returns the result of the read that `handle` refers to.
    ///
    /// # Errors
    ///
    /// If this read failed, returns the server's error, such as `NO_NODE` or `NO_AUTH`. The error
    /// includes the path.
    ///
    /// # Panics
    ///
    /// Panics if the handle belongs to a different batch.
    pub fn get<T: MultiReadOutcome>(&self, handle: Handle<T>) -> Result<&T, Error> {
        assert!(
            handle.belongs_to(self.id),
            "the handle belongs to a different batch"
        );
        match &self.results[handle.index()] {
            ReadResult::Failed(error) => Err(error.clone()),
            _ => Ok(T::of(self, handle.index()).expect("result types are validated in `commit`")),
        }
    }
}

/// The result type of a batched read: [`NodeData`] or `Vec<String>`.
///
/// This trait is sealed and cannot be implemented outside this crate.
pub trait MultiReadOutcome: sealed::Sealed {}

mod sealed {
    /// Seals [`MultiReadOutcome`](super::MultiReadOutcome).
    pub trait Sealed: Sized {
        fn of(results: &super::MultiReadResults, index: usize) -> Option<&Self>;
    }
}

impl MultiReadOutcome for NodeData {}
impl sealed::Sealed for NodeData {
    fn of(results: &MultiReadResults, index: usize) -> Option<&Self> {
        if let ReadResult::Data(data) = results.results.get(index)? {
            Some(data)
        } else {
            None
        }
    }
}

impl MultiReadOutcome for Vec<String> {}
impl sealed::Sealed for Vec<String> {
    fn of(results: &MultiReadResults, index: usize) -> Option<&Self> {
        if let ReadResult::Children(names) = results.results.get(index)? {
            Some(names)
        } else {
            None
        }
    }
}
