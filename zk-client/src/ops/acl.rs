//! The `getACL` and `setACL` operations.
//!
//! This module does not interpret ACL schemes. Each [`Acl`] is passed through unchanged.

use std::borrow::Cow;

use pin_project_lite::pin_project;
use zk_proto::session::{AclResponse, SetAclRequest, StatResponse};
use zk_proto::{Acl, OpCode, Stat};

use super::call::{ANY_VERSION, Call, ViewPath};
use super::create_options::CreateOptionsError;
use super::error_hints::await_reply;
use super::future::{InFlight, impl_future, read_builder};
use crate::client::Client;
use crate::error::Error;

/// A node's ACL and metadata, read atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct AclList {
    /// The ACL entries. The server masks digests unless the client has the ADMIN permission.
    pub acl: Vec<Acl>,
    /// The node's metadata. `aversion` is the version of the ACL.
    pub stat: Stat,
}

read_builder! {
    /// Builder for reading a node's ACL, created by [`Client::get_acl`].
    #[doc(alias = "GetACLBuilder")]
    GetAcl => AclList
}

impl<'a> GetAcl<'a> {
    /// Returns the node's ACL and metadata.
    ///
    /// # Errors
    ///
    /// Returns `NO_NODE` if the node does not exist, or `NO_AUTH` if the client has neither the
    /// READ nor the ADMIN permission. Also fails on an invalid path or a connection error.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn send(self) -> Result<AclList, Error> {
        let path = ViewPath::new(self.client, OpCode::GET_ACL, self.path)?;
        let call = Call::read(self.client, OpCode::GET_ACL, Some(&path));
        let reply = await_reply!(self.client, call.send(&path.request()));
        let AclResponse { acl, stat } = reply.decode("AclResponse")?;
        Ok(AclList {
            acl: acl.unwrap_or_default(),
            stat,
        })
    }
}

pin_project! {
    /// Builder for replacing a node's ACL, created by [`Client::set_acl`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/config", "on").await?;
    /// use zk_client::Acl;
    ///
    /// client.add_auth("digest", "bob:secret").await?;
    /// let current = client.get_acl("/config").await?;
    /// client.set_acl("/config", Acl::creator_all()).version(current.stat.aversion).await?;
    /// # Ok(()) }
    /// ```
    #[derive(Debug)]
    #[must_use = "a write does nothing until it is awaited"]
    #[doc(alias = "SetACLBuilder")]
    #[project(!Unpin)]
    pub struct SetAcl<'a> {
        client: &'a Client,
        path: Cow<'a, str>,
        acl: Vec<Acl>,
        version: i32,
        in_flight: InFlight<'a, Stat>,
    }
}

impl<'a> SetAcl<'a> {
    pub(super) fn new(client: &'a Client, path: Cow<'a, str>, acl: Vec<Acl>) -> Self {
        Self {
            client,
            path,
            acl,
            version: ANY_VERSION,
            in_flight: InFlight::Idle,
        }
    }

    /// Makes the update conditional on the ACL's current version being `aversion`. A value of -1
    /// matches any version.
    #[doc(alias = "withVersion")]
    pub fn version(mut self, aversion: i32) -> Self {
        self.version = aversion;
        self
    }

    /// Replaces the ACL and returns the node's updated metadata.
    ///
    /// # Errors
    ///
    /// * `NO_NODE` if the node does not exist.
    /// * `BAD_VERSION` if the ACL version does not match.
    /// * `INVALID_ACL` if the server rejects the ACL.
    /// * `NO_AUTH` if the client lacks the ADMIN permission.
    ///
    /// An invalid path or an empty ACL is rejected before the request is sent. After a connection
    /// error, use [`Error::outcome`] to check whether the request may have taken effect.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the ACL may or may not have been replaced. Read the ACL again to
    /// find out.
    pub async fn send(self) -> Result<Stat, Error> {
        let path = ViewPath::new(self.client, OpCode::SET_ACL, self.path)?;
        if self.acl.is_empty() {
            return Err(Error::invalid_request(
                OpCode::SET_ACL,
                path.client_path(),
                CreateOptionsError::AclEmpty,
            ));
        }
        let request = SetAclRequest {
            path: path.server_path().into(),
            acl: Some(self.acl),
            version: self.version,
        };
        let call = Call::new(self.client, OpCode::SET_ACL, Some(&path));
        let reply = await_reply!(self.client, call.send(&request), self.version);
        Ok(reply.decode::<StatResponse>("StatResponse")?.stat)
    }
}

impl_future!(SetAcl { path, acl, version } => Stat);
