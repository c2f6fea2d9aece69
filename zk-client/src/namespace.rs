//! Methods for creating views of a client.
//!
//! A view is a handle to the same session with a different namespace, retry policy or defaults. A
//! view can also be pinned to a session.
//!
//! Creating a view does not contact the server. The only method here that sends requests is
//! `ensure_namespace`, which uses the operations in `ops`. Path translation is implemented in
//! `view`.

use std::sync::Arc;

use bytes::Bytes;
use zk_proto::{Acl, ErrorCode, OpCode, SessionId, ZPath, ZPathBuf};

use crate::client::Client;
use crate::error::Error;
use crate::local_address::local_address;
use crate::ops::{IntoData, IntoPath, Parents};
use crate::retry::{Retry, RetryMode};
#[cfg(feature = "schema")]
use crate::schema::SchemaSet;
use crate::view::{AclRule, View};

impl Client {
    /// Returns a view of the same session that is rooted at `path`.
    ///
    /// All paths in the view's operations and watch events are relative to `path`. Creating a view
    /// is cheap: nothing is sent, and the node does not have to exist (see
    /// [`ensure_namespace`](Self::ensure_namespace)). Namespaces can be nested.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let app = client.with_namespace("/app/x")?;
    /// app.ensure_namespace().await?;
    /// app.create("/config", "on").await?;
    /// assert!(client.exists("/app/x/config").await?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if `path` is malformed.
    #[doc(alias("usingNamespace", "namespace", "chroot"))]
    pub fn with_namespace<'p>(&self, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let path = path.into_path();
        let path = ZPath::new(&path)
            .map_err(|error| Error::bad_path(OpCode::ERROR, error).with_method("with_namespace"))?;
        Ok(self.with_view(self.view().with_namespace(path)))
    }

    /// Returns a view that retries operations according to `retry` instead of the [default
    /// behavior](crate::retry#default-behavior).
    ///
    /// Pass a retry policy, or a [`Retry`] to add a deadline. The [`retry`](crate::retry) module
    /// lists which operations can be retried.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/config", "on").await?;
    /// use std::time::Duration;
    /// use zk_client::retry::{ExponentialBackoff, Retry};
    ///
    /// let policy = ExponentialBackoff::new(Duration::from_millis(50), 8);
    /// let retrying = client.with_retry(Retry::new(policy).deadline(Duration::from_secs(30)));
    /// retrying.get_data("/config").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    ///
    /// If `retry` has a deadline, the view's operations must be polled inside a tokio runtime that
    /// has the time driver enabled. They panic otherwise. Without a deadline, they can be awaited
    /// on any executor.
    #[must_use]
    #[doc(alias("retryPolicy", "KazooRetry"))]
    pub fn with_retry(&self, retry: impl Into<Retry>) -> Self {
        let retries = RetryMode::Policy(retry.into());
        self.with_view(self.view().clone().with_retries(retries))
    }

    /// Returns a view that never retries operations, for use inside your own retry loop.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        self.with_view(self.view().clone().with_retries(RetryMode::Off))
    }

    /// Returns a view that creates persistent nodes in place of container nodes.
    ///
    /// This applies to [parents](crate::Create::with_container_parents), namespaces and
    /// [`CreateMode::Container`](crate::CreateMode::Container), and therefore to every recipe. Use
    /// it if the server lacks containers, or if parents must keep their ACLs and data while they
    /// are empty. The server never removes these nodes, so a path per key or per job leaves a node
    /// behind.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let client = client.without_containers();
    /// client.create("/jobs/a", "").with_container_parents().await?;
    /// client.delete("/jobs/a").await?; // `/jobs` stays
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(alias = "dontUseContainerParents")]
    pub fn without_containers(&self) -> Self {
        self.with_view(View {
            without_containers: true,
            ..self.view().clone()
        })
    }

    /// Returns a view that uses `data` as its [`default_data`](Self::default_data).
    #[must_use]
    #[doc(alias = "defaultData")]
    pub fn with_default_data(&self, data: impl IntoData) -> Self {
        self.with_view(View {
            default_data: Some(data.into_data()),
            ..self.view().clone()
        })
    }

    /// Returns a view that uses `acl` as the default ACL for new nodes.
    ///
    /// The ACL also applies to automatically created parents. An ACL set on an individual create
    /// takes precedence. Without a default ACL, new nodes are open to everyone. If `acl` is empty,
    /// create requests fail.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_client::Acl;
    ///
    /// client.add_auth("digest", "bob:secret").await?;
    /// let private = client.with_acl(Acl::creator_all());
    /// private.create("/bob/notes", "").with_parents().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(alias("getDefaultAcl", "default_acl"))]
    pub fn with_acl(&self, acl: impl Into<Vec<Acl>>) -> Self {
        self.with_view(View {
            acl: Some(AclRule::Always(acl.into().into())),
            ..self.view().clone()
        })
    }

    /// Returns a view that chooses the default ACL for each new node based on the node's path.
    ///
    /// `rule` is called for every node created, including parents, unless the create request
    /// specifies an ACL. The path passed to `rule` includes the [namespace](Self::with_namespace),
    /// but not the chroot or a sequence number.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_client::Acl;
    ///
    /// client.add_auth("digest", "bob:secret").await?;
    /// let client = client.with_acl_by_path(|path| {
    ///     if path.starts_with("/app/secrets") {
    ///         vec![Acl::creator_all()]
    ///     } else {
    ///         vec![Acl::open_unsafe()]
    ///     }
    /// });
    /// client.create("/app/secrets/key", "7").with_parents().await?;
    /// assert_eq!(client.get_acl("/app").await?.acl, [Acl::open_unsafe()]);
    /// assert_ne!(client.get_acl("/app/secrets").await?.acl, [Acl::open_unsafe()]);
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(alias("ACLProvider", "aclProvider", "getAclForPath"))]
    pub fn with_acl_by_path(
        &self,
        rule: impl Fn(&str) -> Vec<Acl> + Send + Sync + 'static,
    ) -> Self {
        self.with_view(View {
            acl: Some(AclRule::ByPath(Arc::new(rule))),
            ..self.view().clone()
        })
    }

    /// Returns a view that validates requests against `schemas` before sending them.
    ///
    /// A request that violates a schema fails with an error that names the schema and the path. See
    /// [`SchemaSet`] for an example.
    ///
    /// Schemas are matched against paths that include the [namespace](Self::with_namespace) but not
    /// the chroot. They are checked when a node is created, set, deleted or watched, including
    /// inside a multi. They are not checked for automatically created parents or for the client's
    /// background operations.
    #[cfg(feature = "schema")]
    #[must_use]
    #[doc(alias = "schemaSet")]
    pub fn with_schemas(&self, schemas: SchemaSet) -> Self {
        self.with_view(View {
            schemas: Some(Arc::new(schemas)),
            ..self.view().clone()
        })
    }

    /// Returns a view that compresses node data on writes and decompresses it on reads.
    ///
    /// The format is compatible with Curator's `compressed()` and `decompressed()`. Requires the
    /// `gzip` feature.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let compressed = client.with_gzip();
    /// let text = "all work and no play ".repeat(1000);
    /// compressed.create("/novel", &text).await?;
    /// assert_eq!(compressed.get_data("/novel").await?.data, text);
    /// assert!(client.get_data("/novel").await?.data.len() < 200);
    /// # Ok(()) }
    /// ```
    ///
    /// Unlike in Curator, uncompressed data is returned as is, so you can enable compression for
    /// existing nodes. A read fails with [`BadGzip`](crate::ErrorKind::BadGzip) if the data is
    /// corrupt or decompresses to more than
    /// [`max_reply_bytes`](crate::ClientBuilder::max_reply_bytes). The `data_length` in a
    /// [`Stat`](crate::Stat) is the compressed size.
    ///
    /// Recipes in `zk-recipes` inherit this setting from the client they are given. All clients
    /// that share a recipe's nodes must use the same setting.
    #[cfg(feature = "gzip")]
    #[must_use]
    #[doc(alias(
        "compressed",
        "decompressed",
        "CompressionProvider",
        "enableCompression"
    ))]
    pub fn with_gzip(&self) -> Self {
        self.with_view(View {
            gzip: Some(self.shared().max_reply_bytes),
            ..self.view().clone()
        })
    }

    /// Returns a view that sends requests only in the given session.
    ///
    /// The view is *pinned* to `session`. Once that session has ended, the view's requests fail
    /// with [`SessionExpired`](crate::ErrorKind::SessionExpired) without taking effect, instead of
    /// waiting for the next session. Use this when several steps must all run in the same session,
    /// such as acquiring a lock and then creating an ephemeral node while holding it. Recipes on
    /// the view end with the session, and fail with the same error.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/workers", "").await?;
    /// use zk_client::CreateMode;
    ///
    /// let pinned = client.with_session(client.session_id());
    /// pinned.create("/workers/a", "").mode(CreateMode::Ephemeral).await?;
    /// // Fails if the session that created the first node has expired.
    /// pinned.create("/workers/b", "").mode(CreateMode::Ephemeral).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_session(&self, session: SessionId) -> Self {
        self.with_view(View {
            pinned_session: Some(session),
            ..self.view().clone()
        })
    }

    /// Returns the data that recipes store in their nodes when the caller provides none.
    ///
    /// Like Curator's `defaultData`, this is the host's IP address as text, unless overridden with
    /// [`with_default_data`](Self::with_default_data). Creating a node with empty data does not use
    /// this default; the node stays empty.
    #[doc(alias = "getDefaultData")]
    pub fn default_data(&self) -> Bytes {
        self.view()
            .default_data
            .clone()
            .unwrap_or_else(|| local_address().to_string().into())
    }

    /// Returns the server-side path of this view's root, or `/` if it has no chroot or namespace.
    #[doc(alias("getNamespace", "chroot"))]
    pub fn root(&self) -> ZPathBuf {
        ZPathBuf::new(self.view().root()).expect("the root is built from validated paths")
    }

    /// Creates this view's root node and any missing ancestors.
    ///
    /// They are created as container nodes, so the server deletes them some time after their last
    /// child is removed. Like other ZooKeeper clients, this client does not create the chroot from
    /// the connect string. An administrator must create it.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as a create, except that an existing node is not an error.
    /// Returns `NoNode` if the chroot does not exist.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The root may or may not be created.
    #[doc(alias("EnsurePath", "createContainers", "ensure_path"))]
    pub async fn ensure_namespace(&self) -> Result<(), Error> {
        let created = if self.view().root() == self.view().chroot() {
            self.require_chroot().await
        } else {
            self.create_namespace().await
        };
        created.map_err(|error| error.with_method("ensure_namespace"))
    }

    async fn require_chroot(&self) -> Result<(), Error> {
        if self.exists("/").await?.is_some() {
            return Ok(());
        }
        let path = Some("/".to_owned());
        let error = Error::server(OpCode::CREATE_CONTAINER, path, ErrorCode::NO_NODE);
        Err(error.with_missing_chroot(self.view().root().to_owned()))
    }

    async fn create_namespace(&self) -> Result<(), Error> {
        let budget = self.retry_budget();
        let parents = Parents::containers(self, &budget);
        let root = self.view().root();
        match parents.write(None, || parents.create(root)).await {
            Ok(()) => Ok(()),
            Err(error) if error.is_node_exists() => Ok(()),
            // The server checks the CREATE permission before it checks whether the node exists.
            Err(error) if error.is_no_auth() && self.exists("/").await?.is_some() => Ok(()),
            Err(error) => Err(self.add_error_hints(error).await),
        }
    }

    /// Returns a view with the same options but without the namespace. Its paths are relative to
    /// the chroot.
    pub(crate) fn base_view(&self) -> Self {
        self.with_view(self.view().base())
    }
}
