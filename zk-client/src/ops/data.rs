//! The `exists`, `getData` and `setData` operations.
//!
//! See the `watch` module for the variants that set a watch.

use std::borrow::Cow;

use bytes::Bytes;
use pin_project_lite::pin_project;
use zk_proto::session::{GetDataResponse, SetDataRequest, StatResponse};
use zk_proto::{OpCode, Stat};

use super::call::{ANY_VERSION, Call, Reply, ViewPath};
use super::error_hints::await_reply;
use super::future::{InFlight, impl_future, read_builder};
use super::watch::{WatchedExists, WatchedGetData};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Outcome};
use crate::retry::{RetryBudget, RetryWhen};
use crate::view::SchemaAction;

/// A node's data and metadata, read atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct NodeData {
    /// The node's data, or an empty buffer if the data is null.
    ///
    /// The buffer shares its memory with the reply frame.
    #[cfg_attr(feature = "serde", serde(with = "crate::serde_with::bytes"))]
    pub data: Bytes,
    /// The node's metadata.
    pub stat: Stat,
}

impl NodeData {
    pub(super) fn from_reply(reply: &Reply<'_>) -> Result<Self, Error> {
        let GetDataResponse { data, stat } = reply.decode("GetDataResponse")?;
        Ok(Self {
            data: data.unwrap_or_default(),
            stat,
        })
    }

    /// Decompresses the data if gzip compression is enabled on `client`.
    pub(super) fn decoded_for(mut self, client: &Client, path: &str) -> Result<Self, Error> {
        let data = client.view().decode_data(self.data);
        self.data = data.map_err(|reason| {
            let kind = ErrorKind::BadGzip(reason);
            Error::new(OpCode::GET_DATA, Some(path.to_owned()), kind, Outcome::Done)
        })?;
        Ok(self)
    }
}

read_builder! {
    /// Builder for checking whether a node exists, created by [`Client::exists`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let (stat, changed) = client.exists("/config").watch().await?;
    /// assert!(stat.is_none());
    ///
    /// client.create("/config", "on").await?;
    /// changed.await; // the node was created
    /// let stat = client.exists("/config").await?.expect("the node was just created");
    /// assert_eq!(stat.version, 0);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "ExistsBuilder")]
    Exists => Option<Stat>
}

impl<'a> Exists<'a> {
    /// Sets a one-shot watch that fires when the node is created or deleted, or its data is set.
    ///
    /// The watch is set even if the node does not exist. If the node might never be created, prefer
    /// `get_data(..).watch()`, which sets no watch on a missing node.
    #[doc(alias("usingWatcher", "watched"))]
    pub fn watch(self) -> WatchedExists<'a> {
        WatchedExists::new(self.client, self.path)
    }

    /// Returns the node's metadata, or `None` if the node does not exist.
    ///
    /// # Errors
    ///
    /// Servers since 3.8.4 and 3.9.2 can return `NO_AUTH`. Also fails on an invalid path or a
    /// connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn send(self) -> Result<Option<Stat>, Error> {
        let path = ViewPath::new(self.client, OpCode::EXISTS, self.path)?;
        match Call::read(self.client, OpCode::EXISTS, Some(&path))
            .send(&path.unwatched_request())
            .await
        {
            Ok(reply) => Ok(Some(reply.decode::<StatResponse>("StatResponse")?.stat)),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(self.client.add_identity_hint(error)),
        }
    }
}

read_builder! {
    /// Builder for reading a node's data, created by [`Client::get_data`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/config", "on").await?;
    /// let (node, changed) = client.get_data("/config").watch().await?;
    /// assert_eq!((&node.data[..], node.stat.version), (&b"on"[..], 0));
    ///
    /// client.set_data("/config", "off").await?;
    /// changed.await; // the data was set, or the node was deleted
    /// assert_eq!(&client.get_data("/config").await?.data[..], b"off");
    /// # Ok(()) }
    /// ```
    #[doc(alias = "GetDataBuilder")]
    GetData => NodeData
}

impl<'a> GetData<'a> {
    /// Sets a one-shot watch that fires when the node's data is set or the node is deleted.
    ///
    /// No watch is set if the node does not exist.
    #[doc(alias("usingWatcher", "watched", "DataWatch"))]
    pub fn watch(self) -> WatchedGetData<'a> {
        WatchedGetData::new(self.client, self.path)
    }

    /// Returns the node's data and metadata.
    ///
    /// # Errors
    ///
    /// The server can return `NO_NODE` or `NO_AUTH`. Also fails on an invalid path or a connection
    /// error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn send(self) -> Result<NodeData, Error> {
        let path = ViewPath::new(self.client, OpCode::GET_DATA, self.path)?;
        let call = Call::read(self.client, OpCode::GET_DATA, Some(&path));
        let node = NodeData::from_reply(&await_reply!(
            self.client,
            call.send(&path.unwatched_request())
        ))?;
        node.decoded_for(self.client, path.client_path())
    }

    /// Returns the data as it is stored, or `None` if that is null.
    pub(crate) async fn send_nullable(self) -> Result<Option<Bytes>, Error> {
        let path = ViewPath::new(self.client, OpCode::GET_DATA, self.path)?;
        let call = Call::read(self.client, OpCode::GET_DATA, Some(&path));
        let reply = await_reply!(self.client, call.send(&path.unwatched_request()));
        Ok(reply.decode::<GetDataResponse>("GetDataResponse")?.data)
    }
}

pin_project! {
    /// Builder for replacing a node's data, created by [`Client::set_data`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/counter", "7").await?;
    /// let node = client.get_data("/counter").await?;
    /// // Fails with `BAD_VERSION` if another client has written to the node since the read.
    /// let stat = client.set_data("/counter", "8").version(node.stat.version).await?;
    /// assert_eq!(stat.version, node.stat.version + 1);
    /// # Ok(()) }
    /// ```
    #[derive(Debug)]
    #[must_use = "a write does nothing until it is awaited"]
    #[doc(alias = "SetDataBuilder")]
    #[project(!Unpin)]
    pub struct SetData<'a> {
        client: &'a Client,
        path: Cow<'a, str>,
        data: Bytes,
        version: i32,
        idempotent: bool,
        in_flight: InFlight<'a, Stat>,
    }
}

impl<'a> SetData<'a> {
    pub(super) fn new(client: &'a Client, path: Cow<'a, str>, data: Bytes) -> Self {
        Self {
            client,
            path,
            data,
            version: ANY_VERSION,
            idempotent: false,
            in_flight: InFlight::Idle,
        }
    }

    /// Sets the data only if the node has this version. -1 matches any version.
    #[doc(alias = "withVersion")]
    pub fn version(mut self, version: i32) -> Self {
        self.version = version;
        self
    }

    /// Allows the write to be retried when the outcome of an attempt is unknown.
    ///
    /// If the retry fails with `BAD_VERSION`, the client reads the node. The write is considered
    /// successful if the node contains the same data and its version is one higher than the
    /// expected version.
    ///
    /// Use this only for data that no other client writes, because an identical write by another
    /// client would be mistaken for your own. Without a [`version`](Self::version), a retry can
    /// overwrite a later write.
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Replaces the data and returns the node's updated metadata.
    ///
    /// # Errors
    ///
    /// The server can return `NO_NODE`, `BAD_VERSION`, `NO_AUTH` or `QUOTA_EXCEEDED`. An invalid
    /// path is rejected before sending. After a connection error, check [`Error::outcome`].
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the write may or may not be applied. If there are no other
    /// writers, you can check the node's version to find out.
    pub async fn send(self) -> Result<Stat, Error> {
        let path = ViewPath::new(self.client, OpCode::SET_DATA, Cow::Borrowed(&*self.path))?;
        let mut budget = self.client.retry_budget();
        let retry_when = RetryWhen::for_write(self.idempotent);
        let call = Call::new(self.client, OpCode::SET_DATA, Some(&path));
        path.check_schema(
            self.client,
            OpCode::SET_DATA,
            SchemaAction::SetData(&self.data),
        )?;
        let data = self.client.view().encode_data(&self.data);
        let mut maybe_applied = false;
        loop {
            let request = SetDataRequest {
                path: path.server_path().into(),
                data: data.clone(),
                version: self.version,
            };
            let error = match call.send_once(&budget, &request).await {
                Ok(reply) => return Ok(reply.decode::<StatResponse>("StatResponse")?.stat),
                Err(error) => error,
            };
            maybe_applied |= error.outcome() == Outcome::Unknown;
            if maybe_applied && self.idempotent && error.is_bad_version() {
                let data = data.unwrap_or_default();
                return self.check_own_write(&path, &data, &mut budget, error).await;
            }
            if let Err(error) = budget.backoff(error, retry_when).await {
                let error = error
                    .with_earlier_attempts(maybe_applied)
                    .with_idempotence(self.idempotent)
                    .with_expected_version(self.version);
                return Err(self.client.add_error_hints(error).await);
            }
        }
    }

    /// Checks whether `BAD_VERSION` was caused by an earlier attempt of this same write.
    async fn check_own_write(
        &self,
        path: &ViewPath<'_>,
        data: &Bytes,
        budget: &mut RetryBudget,
        bad_version: Error,
    ) -> Result<Stat, Error> {
        let read = Call::read(self.client, OpCode::GET_DATA, Some(path))
            .send_with_budget(budget, &path.unwatched_request())
            .await;
        let node = match read.and_then(|reply| NodeData::from_reply(&reply)) {
            Ok(node) => node,
            Err(error) => return Err(error.with_outcome(Outcome::Unknown)),
        };
        if node.stat.version == self.version.wrapping_add(1) && node.data == data {
            return Ok(node.stat);
        }
        // Our write may have been applied and then overwritten, so the outcome is unknown.
        Err(bad_version
            .with_expected_version(self.version)
            .with_outcome(Outcome::Unknown))
    }
}

impl_future!(SetData { path, data, version, idempotent } => Stat);
