//! The ZooKeeper session shared by commands.
//!
//! The client starts on first use, so an invalid command line never opens a connection.

mod chroot;

use std::cell::{OnceCell, RefCell};
use std::io;
use std::time::Duration;

use secrecy::{ExposeSecret as _, SecretString};
use zk_client::{Client, ClientBuilder, ClientConfig, Credentials, Host, SessionState, Transport};

use self::chroot::ChrootProbe;
use crate::failure::Failure;
use crate::watches::Watches;

/// The default limit on the size of a reply to a scan, and thereby on the memory it takes.
const MAX_SCAN_REPLY_BYTES: usize = 3 << 20;

/// Maximum time to wait for a session to close. After that, the session is left to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A ZooKeeper client that is started on first use, along with its connection settings.
#[derive(Debug)]
pub(crate) struct Session {
    settings: ClientConfig,
    /// Credentials added with `addauth`.
    added_auth: RefCell<Vec<Credentials>>,
    client: OnceCell<Client>,
    /// Cached, so that the TLS and JAAS files are read only once.
    builder: OnceCell<ClientBuilder>,
    /// A second session with the same servers but no chroot.
    root_session: OnceCell<Box<Self>>,
    chroot_probe: ChrootProbe,
    /// The watches that stay active between commands in `zk shell`. `None` outside the shell.
    watches: Option<Watches>,
}

impl Session {
    /// Creates a session without connecting.
    pub(crate) fn new(settings: ClientConfig) -> Self {
        Self {
            settings,
            added_auth: RefCell::default(),
            client: OnceCell::new(),
            builder: OnceCell::new(),
            root_session: OnceCell::new(),
            chroot_probe: ChrootProbe::default(),
            watches: None,
        }
    }

    /// Creates a `zk shell` session without connecting.
    pub(crate) fn for_shell(settings: ClientConfig, watches: Watches) -> Self {
        Self {
            watches: Some(watches),
            ..Self::new(settings)
        }
    }

    /// Creates a separate session that connects to `servers` with the same credentials.
    pub(crate) fn with_servers(&self, servers: &str) -> Self {
        self.with_servers_and_auth(servers, self.settings().auth)
    }

    /// Creates a separate session that connects to `servers` and authenticates only with `auth`.
    pub(crate) fn with_servers_and_auth(&self, servers: &str, auth: Vec<Credentials>) -> Self {
        let mut settings = self.settings.clone();
        (settings.servers, settings.auth) = (Some(servers.to_owned()), auth);
        Self::new(settings)
    }

    /// Returns the settings, including credentials added with [`add_auth`](Self::add_auth).
    pub(crate) fn settings(&self) -> ClientConfig {
        let mut settings = self.settings.clone();
        settings
            .auth
            .extend(self.added_auth.borrow().iter().cloned());
        settings
    }

    /// Adds credentials to the session and to its [`settings`](Self::settings).
    ///
    /// The credentials are tested in a temporary session first. A server that rejects credentials
    /// closes the connection, which would end this session.
    pub(crate) async fn add_auth(&self, scheme: &str, auth: &SecretString) -> Result<(), Failure> {
        let added = Credentials::new(scheme, auth.expose_secret());
        let mut settings = self.settings.clone();
        settings.auth = vec![added.clone()];
        let probe = Self::new(settings);
        let result = probe.client()?.exists("/").await;
        probe.close().await;
        // Even a refusal by an ACL shows that the server accepted the credentials.
        if let Err(error) = result
            && !error.is_no_auth()
        {
            return Err(error.into());
        }
        let root_client = self
            .root_session
            .get()
            .and_then(|session| session.client.get());
        for client in [Some(self.client()?), root_client].into_iter().flatten() {
            client
                .add_auth(scheme, auth.expose_secret().to_owned())
                .await?;
        }
        self.added_auth.borrow_mut().push(added);
        Ok(())
    }

    /// Returns the client for scanning the tree, which has a lower default limit on replies unless
    /// it has already started.
    pub(crate) fn scan_client(&self) -> Result<&Client, Failure> {
        let limit = self.settings.max_reply_bytes;
        self.start_client(|builder| match self.watches {
            // The shell's other commands share the client.
            Some(_) => builder,
            None => builder.max_reply_bytes(limit.unwrap_or(MAX_SCAN_REPLY_BYTES)),
        })
    }

    /// Returns the shell's watches, or `None` outside `zk shell`.
    pub(crate) fn watches(&self) -> Option<&Watches> {
        self.watches.as_ref()
    }

    /// Returns the client, starting it on first use.
    ///
    /// The client connects in the background. Must be called within a Tokio runtime.
    pub(crate) fn client(&self) -> Result<&Client, Failure> {
        self.start_client(|builder| builder)
    }

    /// Like [`client`](Self::client), but with a custom connection timeout.
    ///
    /// The timeout is ignored if the client has already started.
    pub(crate) fn client_with_timeout(
        &self,
        connection_timeout: Duration,
    ) -> Result<&Client, Failure> {
        self.start_client(|builder| builder.connection_timeout(connection_timeout))
    }

    /// Like [`client`](Self::client), but calls `configure` if the client has not started yet.
    pub(crate) fn start_client(
        &self,
        configure: impl FnOnce(ClientBuilder) -> ClientBuilder,
    ) -> Result<&Client, Failure> {
        if let Some(client) = self.client.get() {
            self.chroot_probe.send_if_requested(client);
            return Ok(client);
        }
        let mut builder = configure(self.builder()?.clone());
        if self.watches.is_some() {
            // Keep the session alive while the shell is blocked on output, for example after
            // Ctrl-S.
            builder = builder.dedicated_thread();
        }
        let client = builder.start()?;
        self.chroot_probe.send_if_requested(&client);
        Ok(self.client.get_or_init(|| client))
    }

    /// Returns a client that connects to the same servers without the chroot.
    ///
    /// If there is no chroot, returns the regular client.
    pub(crate) fn root_client(&self) -> Result<&Client, Failure> {
        if self.chroot()?.is_none() {
            return self.client();
        }
        let hosts: Vec<_> = self.hosts()?.iter().map(Host::to_string).collect();
        let root_session = self
            .root_session
            .get_or_init(|| Box::new(self.with_servers(&hosts.join(","))));
        root_session.client()
    }

    /// Opens a raw connection to one of the [`hosts`](Self::hosts), for sending a four-letter word.
    ///
    /// The host's address at `index` is tried first.
    pub(crate) async fn open_stream(
        &self,
        host: &Host,
        index: usize,
    ) -> io::Result<Box<dyn Transport>> {
        // Any configuration error was already reported when the caller fetched the hosts.
        let builder = self.builder().map_err(|_| io::ErrorKind::InvalidInput)?;
        zk_client::__private::open_address(builder, host, index).await
    }

    /// Returns whether the client has never connected, or `None` if it has not started.
    pub(crate) fn is_starting(&self) -> Option<bool> {
        let health = self.client.get()?.health();
        Some(health.state == SessionState::Connecting && health.sessions_lost == 0)
    }

    /// Returns the hosts in the connect string.
    pub(crate) fn hosts(&self) -> Result<Vec<Host>, Failure> {
        Ok(self.builder()?.hosts().to_vec())
    }

    /// Returns the chroot in the connect string, if any.
    pub(crate) fn chroot(&self) -> Result<Option<String>, Failure> {
        let chroot = self.builder()?.chroot().to_string();
        Ok(Some(chroot).filter(|chroot| chroot != "/"))
    }

    /// Returns the `zk` command line that creates the chroot node, if there is a chroot.
    pub(crate) fn create_chroot_command(&self) -> Option<String> {
        let chroot = self.chroot().ok()??;
        let hosts: Vec<_> = self.hosts().ok()?.iter().map(Host::to_string).collect();
        Some(format!("zk -s {} create -p {chroot}", hosts.join(",")))
    }

    pub(crate) fn uses_tls(&self) -> Result<bool, Failure> {
        Ok(zk_client::__private::uses_tls(self.builder()?))
    }

    fn builder(&self) -> Result<&ClientBuilder, Failure> {
        if let Some(builder) = self.builder.get() {
            return Ok(builder);
        }
        if self.settings.servers.is_none() {
            let message = "no servers specified; use `zk -s host:port COMMAND` or set ZK_SERVERS";
            return Err(Failure::usage(message));
        }
        // This fails only if another session has already installed the provider.
        #[cfg(feature = "aws-lc-rs")]
        drop(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().install_default());
        let builder = self.settings.builder().map_err(Failure::usage)?;
        Ok(self.builder.get_or_init(|| builder))
    }

    /// Closes the session. This deletes its ephemeral nodes and releases its locks.
    pub(crate) async fn close(&self) {
        let root_client = self
            .root_session
            .get()
            .and_then(|session| session.client.get());
        for client in [self.client.get(), root_client].into_iter().flatten() {
            // Errors can be ignored, because an unclosed session expires after its timeout.
            drop(tokio::time::timeout(CLOSE_TIMEOUT, client.close()).await);
        }
    }
}
