//! Miscellaneous operations, such as `sync`, `who_am_i`, `get_ephemerals` and `reconfig`.
//!
//! Each operation is a single request. The ensemble configuration is treated as opaque text.

use pin_project_lite::pin_project;
use zk_proto::session::{
    EphemeralsResponse, ReconfigRequest, TotalResponse, WatcherTypeRequest, WhoAmIResponse,
};
use zk_proto::{ErrorCode, OpCode, ZPathBuf, session};

use super::call::{Call, ViewPath};
use super::data::NodeData;
use super::error_hints::await_reply;
use super::future::{InFlight, impl_future};
use super::path::IntoPath;
use crate::client::Client;
use crate::core::RawBody;
use crate::error::Error;

/// Path of the ensemble configuration node. The chroot does not apply to it.
pub(crate) const CONFIG_PATH: &str = "/zookeeper/config";
/// Matches every version of the configuration.
const ANY_CONFIG_VERSION: i64 = -1;

/// An identity that the server associates with this connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[doc(alias = "ClientInfo")]
pub struct Identity {
    /// The authentication scheme, such as `ip`, `digest` or `super`.
    pub scheme: String,
    /// The user name or address. Never contains a password or digest.
    pub user: String,
}

/// The kind of watch that [`Client::check_watches`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum WatcherType {
    /// Child watches, set by [`GetChildren::watch`](super::GetChildren::watch).
    Children,
    /// Data watches, set by [`GetData::watch`](super::GetData::watch) or
    /// [`Exists::watch`](super::Exists::watch).
    Data,
    /// Persistent watches, set by [`Client::watch`]. Requires ZooKeeper 3.9 or later.
    Persistent,
    /// Persistent [recursive](super::Watch::recursive) watches, set by [`Client::watch`]. Requires
    /// ZooKeeper 3.9 or later.
    PersistentRecursive,
    /// Watches of any kind.
    Any,
}

impl WatcherType {
    fn to_wire(self) -> session::WatcherType {
        match self {
            Self::Children => session::WatcherType::CHILDREN,
            Self::Data => session::WatcherType::DATA,
            Self::Persistent => session::WatcherType::PERSISTENT,
            Self::PersistentRecursive => session::WatcherType::PERSISTENT_RECURSIVE,
            Self::Any => session::WatcherType::ANY,
        }
    }
}

impl Client {
    /// Waits for the connected server to catch up with the leader.
    ///
    /// Subsequent reads see at least everything that was committed when the sync was sent. Await
    /// the sync before starting the read. If the two are pipelined and the connection is lost
    /// between them, either may be retried without the other.
    ///
    /// Apache ZooKeeper does not confirm a sync with a quorum. If the leader is slow to apply a
    /// write that a follower has confirmed, the leader's own clients can miss it. A leader that has
    /// been replaced, and its remaining followers, can miss the new leader's writes for `syncLimit`
    /// ticks. To rule out both, commit a write instead, such as a `multi` with one `check`.
    ///
    /// # Errors
    ///
    /// Returns `NOT_READ_ONLY` on a read-only server. Also fails on an invalid path or a connection
    /// error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn sync<'p>(&self, path: impl IntoPath<'p>) -> Result<(), Error> {
        let path = ViewPath::new(self, OpCode::SYNC, path.into_path())?;
        Call::read(self, OpCode::SYNC, Some(&path))
            .send(&path.request())
            .await
            .map(drop)
    }

    /// Returns the paths of this session's ephemeral nodes at or below `path`, in no particular
    /// order.
    ///
    /// Unlike the server, which matches by string prefix, this method matches whole path
    /// components: `/foo` does not match `/foobar`. Nodes outside the client's chroot or namespace
    /// are omitted.
    ///
    /// # Errors
    ///
    /// Fails on an invalid path or a connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getEphemerals")]
    pub async fn get_ephemerals<'p>(
        &self,
        path: impl IntoPath<'p>,
    ) -> Result<Vec<ZPathBuf>, Error> {
        let path = ViewPath::new(self, OpCode::GET_EPHEMERALS, path.into_path())?;
        let mut found = self.ephemerals_with_prefix(path.client_path()).await?;
        found.retain(|found| {
            let rest = found.as_str().strip_prefix(path.client_path());
            path.client_path() == "/"
                || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        });
        Ok(found)
    }

    /// Returns this session's ephemeral nodes whose paths start with `prefix`.
    pub(crate) async fn ephemerals_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<ZPathBuf>, Error> {
        let path = ViewPath::new(self, OpCode::GET_EPHEMERALS, prefix.into())?;
        let call = Call::read(self, OpCode::GET_EPHEMERALS, Some(&path));
        let reply = await_reply!(self, call.send(&path.request()));
        let EphemeralsResponse { ephemerals } = reply.decode("EphemeralsResponse")?;
        let paths = ephemerals.unwrap_or_default();
        let inside = paths.iter().filter_map(|found| {
            let found = self.view().try_strip_root(found.or_empty())?;
            Some(reply.checked_path(found))
        });
        inside.collect()
    }

    /// Returns the number of descendants of a node, excluding the node itself.
    ///
    /// # Errors
    ///
    /// The server can return `NO_NODE` or `NO_AUTH`. Also fails on an invalid path or a connection
    /// error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getAllChildrenNumber")]
    pub async fn get_all_children_number<'p>(&self, path: impl IntoPath<'p>) -> Result<i32, Error> {
        let path = ViewPath::new(self, OpCode::GET_ALL_CHILDREN_NUMBER, path.into_path())?;
        let call = Call::read(self, OpCode::GET_ALL_CHILDREN_NUMBER, Some(&path));
        let reply = await_reply!(self, call.send(&path.request()));
        Ok(reply.decode::<TotalResponse>("TotalResponse")?.total_number)
    }

    /// Returns the identities that the server associates with this connection.
    ///
    /// The list contains the client's IP address and one identity for each successful call to
    /// [`add_auth`](Self::add_auth).
    ///
    /// # Errors
    ///
    /// Returns `UNIMPLEMENTED` on servers older than 3.7. Also fails on a connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "whoAmI")]
    pub async fn who_am_i(&self) -> Result<Vec<Identity>, Error> {
        let reply = Call::read(self, OpCode::WHO_AM_I, None)
            .send(&RawBody(&[]))
            .await?;
        let WhoAmIResponse { client_info } = reply.decode("WhoAmIResponse")?;
        let identity = |scheme: &str, user: &str| Identity {
            scheme: scheme.to_owned(),
            user: user.to_owned(),
        };
        let infos = client_info.unwrap_or_default();
        Ok(infos
            .iter()
            .map(|info| identity(info.auth_scheme.or_empty(), info.user.or_empty()))
            .collect())
    }

    /// Returns the ensemble configuration as text.
    ///
    /// Reads `/zookeeper/config`, ignoring any chroot. The data is empty on a standalone server.
    ///
    /// # Errors
    ///
    /// The server can return `NO_AUTH`. Also fails on a connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getConfig")]
    pub async fn get_config(&self) -> Result<NodeData, Error> {
        let path = ViewPath::absolute(CONFIG_PATH);
        let call = Call::read(self, OpCode::GET_DATA, Some(&path));
        let result = call.send(&path.unwatched_request()).await;
        // The chroot does not apply to this path, so the "missing chroot" hint would be misleading.
        NodeData::from_reply(
            &result.map_err(|error| self.add_identity_hint(error).with_method("get_config"))?,
        )
    }

    /// Changes the ensemble's membership. See [`Reconfig`] for the options.
    #[doc(alias = "reconfigure")]
    pub fn reconfig(&self) -> Reconfig<'_> {
        Reconfig {
            client: self,
            joining: None,
            leaving: None,
            members: None,
            from_config: ANY_CONFIG_VERSION,
            in_flight: InFlight::Idle,
        }
    }

    /// Asks the server whether this connection has a watch of the given kind on `path`.
    ///
    /// The path of the watch must match exactly.
    ///
    /// # Errors
    ///
    /// Servers older than 3.9 return `MARSHALLING_ERROR` for `Persistent` and
    /// `PersistentRecursive`. Also fails on an invalid path or a connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "checkWatches")]
    pub async fn check_watches<'p>(
        &self,
        path: impl IntoPath<'p>,
        kind: WatcherType,
    ) -> Result<bool, Error> {
        let path = ViewPath::new(self, OpCode::CHECK_WATCHES, path.into_path())?;
        let request = WatcherTypeRequest {
            path: path.server_path().into(),
            watcher_type: kind.to_wire(),
        };
        match Call::read(self, OpCode::CHECK_WATCHES, Some(&path))
            .send(&request)
            .await
        {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Some(ErrorCode::NO_WATCHER) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

pin_project! {
    /// Builder for an ensemble membership change, created by [`Client::reconfig`].
    ///
    /// A change either adds and removes individual servers or replaces the whole membership.
    /// Servers are given as a comma-separated list in ZooKeeper's syntax, such as
    /// `server.4=host:2888:3888;2181`. Servers to remove are given by id only.
    #[derive(Debug)]
    #[must_use = "a reconfig does nothing until it is awaited"]
    #[doc(alias = "ReconfigBuilder")]
    #[project(!Unpin)]
    pub struct Reconfig<'a> {
        client: &'a Client,
        joining: Option<String>,
        leaving: Option<String>,
        members: Option<String>,
        from_config: i64,
        in_flight: InFlight<'a, NodeData>,
    }
}

impl<'a> Reconfig<'a> {
    /// Sets the servers to add or update.
    pub fn joining(mut self, servers: impl Into<String>) -> Self {
        self.joining = Some(servers.into());
        self
    }

    /// Sets the ids of the servers to remove.
    pub fn leaving(mut self, ids: impl Into<String>) -> Self {
        self.leaving = Some(ids.into());
        self
    }

    /// Replaces the entire membership with the given servers.
    ///
    /// This is an alternative to [`joining`](Self::joining) and [`leaving`](Self::leaving).
    #[doc(alias = "withNewMembers")]
    pub fn members(mut self, servers: impl Into<String>) -> Self {
        self.members = Some(servers.into());
        self
    }

    /// Applies the change only if the current configuration has this version.
    ///
    /// The configuration text shows the version in hexadecimal. By default, any version matches.
    pub fn from_config(mut self, version: i64) -> Self {
        self.from_config = version;
        self
    }

    /// Applies the change and returns the new configuration.
    ///
    /// # Errors
    ///
    /// Returns `RECONFIG_DISABLED` unless reconfiguration has been enabled on the servers, and
    /// `UNIMPLEMENTED` on a standalone server. The server can also return `RECONFIG_IN_PROGRESS`,
    /// `NEW_CONFIG_NO_QUORUM`, `BAD_VERSION`, `BAD_ARGUMENTS` or `NO_AUTH`. After a connection
    /// error, check [`Error::outcome`].
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the change may or may not be applied. Use
    /// [`get_config`](Client::get_config) to find out.
    pub async fn send(self) -> Result<NodeData, Error> {
        let text =
            |text: Option<String>| text.map_or_else(zk_proto::jute::Ustring::null, Into::into);
        let request = ReconfigRequest {
            joining_servers: text(self.joining),
            leaving_servers: text(self.leaving),
            new_members: text(self.members),
            cur_config_id: self.from_config,
        };
        let call = Call::new(self.client, OpCode::RECONFIG, None);
        let result = call.send(&request).await;
        NodeData::from_reply(&result.map_err(|error| {
            let error = error.with_expected_version(self.from_config);
            self.client.add_identity_hint(error)
        })?)
    }
}

impl_future!(Reconfig { joining, leaving, members, from_config } => NodeData);
