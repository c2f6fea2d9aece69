//! Operations on the session and the ensemble rather than on one node: sync, identities, ephemerals, counts, configuration.
//!
//! Each is one request. It must not know the format of a configuration: that is text for administrators.

use zk_proto::session::{
    EphemeralsResponse, ReconfigRequest, TotalResponse, WatcherTypeRequest, WhoAmIResponse,
};
use zk_proto::{ErrorCode, OpCode, ZPathBuf, session};

use super::call::{Call, NoBody, ViewPath};
use super::data::NodeData;
use super::error_hints::await_reply;
use super::into_future;
use super::path::IntoPath;
use crate::client::Client;
use crate::error::Error;

/// Where the ensemble keeps its configuration; not subject to any chroot.
pub(crate) const CONFIG_PATH: &str = "/zookeeper/config";

/// One identity of the connection, as the server sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "ClientInfo")]
pub struct Identity {
    /// The scheme: `ip`, `digest`, `super`, ….
    pub scheme: String,
    /// The user part: an address, a name; never a password or digest.
    pub user: String,
}

/// What watches to look for, with [`Client::check_watches`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WatcherType {
    /// Those of [`GetChildren::watch`](super::GetChildren::watch).
    Children,
    /// Those of [`GetData::watch`](super::GetData::watch) and [`Exists::watch`](super::Exists::watch).
    Data,
    /// Those of [`Client::watch`]; since 3.9.
    Persistent,
    /// Those of [`Client::watch`] that are [recursive](super::Watch::recursive); since 3.9.
    PersistentRecursive,
    /// All of them.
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
    /// Makes the serving server catch up: reads sent afterwards see at least what was committed when this was sent.
    /// Await it before the read: joined with it, either may be repeated by itself if the connection is lost between the two.
    ///
    /// # Errors
    ///
    /// A refused path; `NOT_READ_ONLY`; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn sync<'p>(&self, path: impl IntoPath<'p>) -> Result<(), Error> {
        let path = ViewPath::new(self, OpCode::SYNC, path.into_path())?;
        Call::read(self, OpCode::SYNC, Some(&path))
            .send(&path.request())
            .await
            .map(drop)
    }

    /// The paths of this session's ephemeral nodes that lie at or below `path`, in no particular order.
    ///
    /// The server matches text (`/foo` also finds `/foobar`); here only whole components count. Ephemerals outside of this
    /// view are left out.
    ///
    /// # Errors
    ///
    /// A refused path; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getEphemerals")]
    pub async fn get_ephemerals<'p>(
        &self,
        path: impl IntoPath<'p>,
    ) -> Result<Vec<ZPathBuf>, Error> {
        let path = ViewPath::new(self, OpCode::GET_EPHEMERALS, path.into_path())?;
        let call = Call::read(self, OpCode::GET_EPHEMERALS, Some(&path));
        let reply = await_reply!(self, call.send(&path.request()));
        let EphemeralsResponse { ephemerals } = reply.decode("EphemeralsResponse")?;
        let paths = ephemerals.unwrap_or_default();
        let inside = paths.iter().filter_map(|found| {
            let found = self.view().try_strip_root(found.or_empty())?;
            let below = path.client_path() == "/"
                || found
                    .strip_prefix(path.client_path())
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
            below.then(|| reply.checked_path(found))
        });
        inside.collect()
    }

    /// How many descendants a node has, itself not counted.
    ///
    /// # Errors
    ///
    /// `NO_NODE`, `NO_AUTH`; a refused path; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getAllChildrenNumber")]
    pub async fn get_all_children_number<'p>(&self, path: impl IntoPath<'p>) -> Result<i32, Error> {
        let path = ViewPath::new(self, OpCode::GET_ALL_CHILDREN_NUMBER, path.into_path())?;
        let call = Call::read(self, OpCode::GET_ALL_CHILDREN_NUMBER, Some(&path));
        let reply = await_reply!(self, call.send(&path.request()));
        Ok(reply.decode::<TotalResponse>("TotalResponse")?.total_number)
    }

    /// The identities of this connection: its address, and one for each accepted [`add_auth`](Self::add_auth).
    ///
    /// # Errors
    ///
    /// Connection errors; `UNIMPLEMENTED` from servers before 3.7.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "whoAmI")]
    pub async fn who_am_i(&self) -> Result<Vec<Identity>, Error> {
        let reply = Call::read(self, OpCode::WHO_AM_I, None)
            .send(&NoBody)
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

    /// The ensemble's configuration, as text. Read from `/zookeeper/config`, whatever the chroot; empty on a standalone
    /// server.
    ///
    /// # Errors
    ///
    /// `NO_AUTH`; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getConfig")]
    pub async fn get_config(&self) -> Result<NodeData, Error> {
        let path = ViewPath::absolute(CONFIG_PATH);
        let call = Call::read(self, OpCode::GET_DATA, Some(&path));
        let result = call.send(&path.unwatched_request()).await;
        // No chroot counts here.
        NodeData::from_reply(
            &result.map_err(|error| self.add_identity_hint(error).with_method("get_config"))?,
        )
    }

    /// Changes the ensemble's membership; see [`Reconfig`].
    #[doc(alias = "reconfigure")]
    pub fn reconfig(&self) -> Reconfig<'_> {
        Reconfig {
            client: self,
            joining: None,
            leaving: None,
            members: None,
            from_config: -1,
        }
    }

    /// Whether the server knows a watch of this kind, of this connection, at exactly this path.
    ///
    /// # Errors
    ///
    /// A refused path; `MARSHALLING_ERROR` for the two persistent kinds from servers before 3.9; connection errors.
    ///
    /// # Cancellation
    ///
    /// Safe.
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

/// A change of membership being described. From [`Client::reconfig`].
///
/// Either servers join and leave, or the whole membership is replaced. The texts are ZooKeeper's own:
/// `server.4=host:2888:3888;2181`, several with commas between them; ids alone for those that leave.
#[derive(Debug)]
#[must_use = "a change does nothing until it is awaited"]
#[doc(alias = "ReconfigBuilder")]
pub struct Reconfig<'a> {
    client: &'a Client,
    joining: Option<String>,
    leaving: Option<String>,
    members: Option<String>,
    from_config: i64,
}

impl<'a> Reconfig<'a> {
    /// Servers that join or change.
    pub fn joining(mut self, servers: impl Into<String>) -> Self {
        self.joining = Some(servers.into());
        self
    }

    /// Ids of servers that leave.
    pub fn leaving(mut self, ids: impl Into<String>) -> Self {
        self.leaving = Some(ids.into());
        self
    }

    /// The whole new membership, in place of the two others.
    #[doc(alias = "withNewMembers")]
    pub fn members(mut self, servers: impl Into<String>) -> Self {
        self.members = Some(servers.into());
        self
    }

    /// Changes only this version of the configuration (hexadecimal in its text); any, if not given.
    pub fn from_config(mut self, version: i64) -> Self {
        self.from_config = version;
        self
    }

    /// Changes the membership; the new configuration is returned.
    ///
    /// # Errors
    ///
    /// `RECONFIG_DISABLED` (the server's default), `UNIMPLEMENTED` from a standalone server, `RECONFIG_IN_PROGRESS`,
    /// `NEW_CONFIG_NO_QUORUM`, `BAD_VERSION`, `BAD_ARGUMENTS`, `NO_AUTH`; connection errors with their outcome.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the change may be made; [`get_config`](Client::get_config) tells.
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

into_future!(Reconfig => NodeData);
