//! Views of a client: the same session seen from below another root, with other retries, with other defaults for what it creates;
//! or that session alone, and none that follows it.
//!
//! Making a view costs no round trip. What a view does to paths is in `view`; the one operation here, `ensure_namespace`, is made
//! of those in `ops`.

use std::sync::Arc;

use bytes::Bytes;
use zk_proto::{Acl, CreateMode, ErrorCode, OpCode, SessionId, ZPath, ZPathBuf};

use crate::client::Client;
use crate::error::Error;
use crate::local_address::local_address;
use crate::ops::{IntoData, IntoPath, make_path};
use crate::retry::{Retry, RetryMode};
use crate::schema::SchemaSet;
use crate::view::{AclRule, View};

impl Client {
    /// The same session seen from below `path`: every path of the view's operations and events is relative to it. Cheap;
    /// nothing is sent, and the node need not exist (see [`ensure_namespace`](Self::ensure_namespace)). Views nest.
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
    /// The path is malformed.
    #[doc(alias("usingNamespace", "namespace", "chroot"))]
    pub fn with_namespace<'p>(&self, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let path = path.into_path();
        let path = ZPath::new(&path)
            .map_err(|error| Error::bad_path(OpCode::ERROR, error).with_method("with_namespace"))?;
        Ok(self.with_view(self.view().with_namespace(path)))
    }

    /// A view whose operations are repeated as `retry` says and as [the table](crate::retry) allows, in place of what the client
    /// does [by default](crate::retry#by-default). `retry` is a policy, or a [`Retry`] where a deadline is wanted.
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
    /// let patient = client.with_retry(Retry::new(policy).deadline(Duration::from_secs(30)));
    /// patient.get_data("/config").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    ///
    /// Operations of a view that has a deadline panic outside of a tokio runtime with a clock. All others may be awaited
    /// anywhere.
    #[must_use]
    #[doc(alias("retryPolicy", "KazooRetry"))]
    pub fn with_retry(&self, retry: impl Into<Retry>) -> Self {
        let retries = RetryMode::Policy(retry.into());
        self.with_view(self.view().clone().with_retries(retries))
    }

    /// A view whose operations fail with the first error: for the inside of a loop of your own.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        self.with_view(self.view().clone().with_retries(RetryMode::Off))
    }

    /// A view with another default payload; see [`default_data`](Self::default_data).
    #[must_use]
    #[doc(alias = "defaultData")]
    pub fn with_default_data(&self, data: impl IntoData) -> Self {
        self.with_view(View {
            default_data: Some(data.into_data()),
            ..self.view().clone()
        })
    }

    /// A view whose creates give this access list to nodes, and to the parents made for them, unless the create names another
    /// one. Without it anyone may do anything. It must not be empty: the creates would be refused.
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

    /// The same, with an access list that follows from the path: `rule` is asked for each node that is created, parents included, unless the create names
    /// a list. It is given the path as a view without a [namespace](Self::with_namespace) has it, without a sequence number.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_client::Acl;
    ///
    /// client.add_auth("digest", "bob:secret").await?;
    /// let client = client.with_acl_by_path(|path| match path.starts_with("/app/secrets") {
    ///     true => vec![Acl::creator_all()],
    ///     false => vec![Acl::open_unsafe()],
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

    /// A view that does with nodes only what these schemas allow. Everything else fails before it is sent, with an error that names the schema and
    /// the path. [`SchemaSet`] has an example.
    ///
    /// Schemas are for the paths that a view without a [namespace](Self::with_namespace) has. They are asked when nodes are created, set, deleted or
    /// watched, also in a transaction; not for parents that a create makes, nor for what the client does in the background.
    #[must_use]
    #[doc(alias = "schemaSet")]
    pub fn with_schemas(&self, schemas: SchemaSet) -> Self {
        self.with_view(View {
            schemas: Some(Arc::new(schemas)),
            ..self.view().clone()
        })
    }

    /// A view that compresses the data of nodes when it creates or sets them, and decompresses them when it reads, as Java Curator does with
    /// `compressed()` and `decompressed()`. Needs the feature `gzip`.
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
    /// Data that are not compressed are read as they are, so this can begin on nodes that are there; Curator fails on them. What cannot be decompressed
    /// is an error of the kind [`BadGzip`](crate::ErrorKind::BadGzip), and so is what would have more bytes than an
    /// [answer](crate::ClientBuilder::max_reply_bytes) may have. `data_length` of a [`Stat`](crate::Stat) is that of the compressed data.
    ///
    /// The recipes of `zk-recipes` read and write as the client that they are given does. Whoever shares their nodes has to do the same.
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
            gzip: Some(self.max_reply_bytes()),
            ..self.view().clone()
        })
    }

    /// A view whose requests are sent in this session only. Once it is over they fail, as not done, with
    /// [`SessionExpired`](crate::ErrorKind::SessionExpired), where those of other views wait for the next session. For whoever
    /// does something in several steps that must all belong to one session, such as to take a lock and to create an ephemeral
    /// node under it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/workers", "").await?;
    /// use zk_client::CreateMode;
    ///
    /// let this_session = client.with_session(client.session_id());
    /// this_session.create("/workers/a", "").mode(CreateMode::Ephemeral).await?;
    /// // Fails if the session of the first one is lost.
    /// this_session.create("/workers/b", "").mode(CreateMode::Ephemeral).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_session(&self, session: SessionId) -> Self {
        self.with_view(View {
            pinned_session: Some(session),
            ..self.view().clone()
        })
    }

    /// What recipes put into nodes whose content nobody asked for: this host's address as text, as Curator's
    /// `defaultData` is, unless [`with_default_data`](Self::with_default_data) says otherwise. Empty bytes given to a
    /// create are empty, not this.
    #[doc(alias = "getDefaultData")]
    pub fn default_data(&self) -> Bytes {
        self.view()
            .default_data
            .clone()
            .unwrap_or_else(local_address)
    }

    /// The root of this view as the server knows it; `/` for none.
    #[doc(alias("getNamespace", "chroot"))]
    pub fn root(&self) -> ZPathBuf {
        ZPathBuf::new(self.view().root()).expect("roots are joined from checked paths only")
    }

    /// Creates the node at the root of this view, and its missing ancestors, as containers: they go away again some time
    /// after their last child did. What the connect string names as chroot is not created: ZooKeeper's clients leave
    /// that to the administrator.
    ///
    /// # Errors
    ///
    /// As those of a create; a node that exists already is success. `NO_NODE` if the chroot does not exist.
    ///
    /// # Cancellation
    ///
    /// Safe: ancestors that were made so far may stay, empty, until the server collects them.
    #[doc(alias("EnsurePath", "createContainers", "ensure_path"))]
    pub async fn ensure_namespace(&self) -> Result<(), Error> {
        let mut budget = self.retry_budget();
        let created = make_path(self, "/", CreateMode::Container, None, &mut budget).await;
        let error = match created {
            Ok(true) => return Ok(()),
            // The root is that of the connect string, which is not ours to make.
            Ok(false) => match self.exists("/").await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {
                    let path = Some("/".to_owned());
                    Error::server(OpCode::CREATE_CONTAINER, path, ErrorCode::NO_NODE)
                        .with_missing_chroot(self.view().root().to_owned())
                }
                Err(error) => error,
            },
            Err(error) => self.add_error_hints(error).await,
        };
        Err(error.with_method("ensure_namespace"))
    }

    /// The view that the connect string asked for, under the same policy.
    pub(crate) fn base_view(&self) -> Self {
        self.with_view(self.view().base())
    }

    /// The view that sees what the server sees, without a policy.
    pub(crate) fn bare_view(&self) -> Self {
        self.with_view(View::default().with_retries(RetryMode::Off))
    }
}
