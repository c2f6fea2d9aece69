//! The session that commands share. It is begun by the first one that needs it: a wrong command line costs no connection.

use std::cell::{OnceCell, RefCell};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use secrecy::{ExposeSecret as _, SecretString};
use zk_client::rustls::ClientConfig;
use zk_client::{Client, ClientBuilder, ErrorCode, Host, Transport};

use crate::failure::Failure;
use crate::tls;
use crate::watches::Watches;

/// How long requests wait for a connection.
const DEFAULT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the end of a session may keep the process from its own. What is not closed by then ends with the session timeout.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Where to connect, and as whom.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) servers: Option<String>,
    pub(crate) session_timeout: Duration,
    /// Schemes and credentials.
    pub(crate) auth: Vec<(String, SecretString)>,
    /// Whether a server that takes no writes will do.
    pub(crate) read_only: bool,
    /// What describes connections with TLS: they are without it if there is none.
    pub(crate) tls_config_file: Option<PathBuf>,
}

/// Where to connect, and the client that did.
#[derive(Debug)]
pub(crate) struct Session {
    settings: Settings,
    /// Credentials that were added later.
    added_auth: RefCell<Vec<(String, SecretString)>>,
    client: OnceCell<Client>,
    tls: OnceCell<Option<Arc<ClientConfig>>>,
    /// With the same servers and without the path behind them.
    root_session: OnceCell<Box<Self>>,
    /// Those of a shell, whose session goes on after each command.
    watches: Option<Watches>,
}

impl Session {
    /// Sends nothing.
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            added_auth: RefCell::default(),
            client: OnceCell::new(),
            tls: OnceCell::new(),
            root_session: OnceCell::new(),
            watches: None,
        }
    }

    /// The same for a shell.
    pub(crate) fn for_shell(settings: Settings, watches: Watches) -> Self {
        Self {
            watches: Some(watches),
            ..Self::new(settings)
        }
    }

    /// A session of its own on other servers, as the same user.
    pub(crate) fn with_servers(&self, servers: &str) -> Self {
        Self::new(Settings {
            servers: Some(servers.to_owned()),
            ..self.settings()
        })
    }

    /// The same as another user.
    pub(crate) fn with_servers_and_auth(
        &self,
        servers: &str,
        auth: Vec<(String, SecretString)>,
    ) -> Self {
        Self::new(Settings {
            servers: Some(servers.to_owned()),
            auth,
            ..self.settings.clone()
        })
    }

    /// With the credentials that were added later.
    pub(crate) fn settings(&self) -> Settings {
        let mut settings = self.settings.clone();
        settings
            .auth
            .extend(self.added_auth.borrow().iter().cloned());
        settings
    }

    /// Adds credentials, also for those who take the [`settings`](Self::settings) later.
    ///
    /// Servers close the connection of whoever gives wrong ones, and the session would be lost. So another session tries them first.
    pub(crate) async fn add_auth(&self, scheme: &str, auth: &SecretString) -> Result<(), Failure> {
        let probe = Self::new(Settings {
            auth: vec![(scheme.to_owned(), auth.clone())],
            ..self.settings.clone()
        });
        let result = probe.client()?.who_am_i().await;
        probe.close().await;
        // Servers before 3.7 do not tell, and have taken the credentials if they answer at all.
        if let Err(error) = result
            && error.code() != Some(ErrorCode::UNIMPLEMENTED)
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
        let added = (scheme.to_owned(), auth.clone());
        self.added_auth.borrow_mut().push(added);
        Ok(())
    }

    /// Nothing unless this is the session of a shell.
    pub(crate) fn watches(&self) -> Option<&Watches> {
        self.watches.as_ref()
    }

    /// The client, which connects while its first request waits. On a runtime.
    pub(crate) fn client(&self) -> Result<&Client, Failure> {
        self.client_with_timeout(DEFAULT_CONNECTION_TIMEOUT)
    }

    /// The same, if this is the first one to ask; its requests wait no longer than this for a connection.
    pub(crate) fn client_with_timeout(
        &self,
        connection_timeout: Duration,
    ) -> Result<&Client, Failure> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let builder = self
            .builder()?
            .session_timeout(self.settings.session_timeout);
        let mut builder = builder
            .connection_timeout(connection_timeout)
            .allow_read_only(self.settings.read_only);
        for (scheme, auth) in &self.settings.auth {
            builder = builder.auth(scheme, auth.expose_secret().to_owned());
        }
        if self.watches.is_some() {
            // Whoever reads the answers may take his time, as at a terminal that Ctrl-S holds up. The session goes on.
            builder = builder.dedicated_thread();
        }
        let client = builder.start()?;
        Ok(self.client.get_or_init(|| client))
    }

    /// A client of the same servers whose paths begin at the root of the ensemble, for what lies above the path behind the servers. Without such a path
    /// it is the same client.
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

    /// A connection without a session to one of the [`hosts`](Self::hosts), for the words that servers answer before one begins.
    pub(crate) async fn open_stream(&self, host: &Host) -> io::Result<Box<dyn Transport>> {
        // What could be wrong was told when the hosts were asked for.
        let builder = self.builder().map_err(|_| io::ErrorKind::InvalidInput)?;
        builder.open(host).await
    }

    /// The servers that the user names.
    pub(crate) fn hosts(&self) -> Result<Vec<Host>, Failure> {
        Ok(self.builder()?.hosts().to_vec())
    }

    /// The path behind the servers, if they have one.
    pub(crate) fn chroot(&self) -> Result<Option<String>, Failure> {
        let chroot = self.builder()?.chroot().to_string();
        Ok(Some(chroot).filter(|chroot| chroot != "/"))
    }

    /// The command that creates it.
    pub(crate) fn create_chroot_command(&self) -> Option<String> {
        let chroot = self.chroot().ok()??;
        let hosts: Vec<_> = self.hosts().ok()?.iter().map(Host::to_string).collect();
        Some(format!("zk -s {} create -p {chroot}", hosts.join(",")))
    }

    fn builder(&self) -> Result<ClientBuilder, Failure> {
        let Some(servers) = &self.settings.servers else {
            let message = "no server is named; write zk -s host:port COMMAND, or set ZK_SERVERS";
            return Err(Failure::usage(message));
        };
        let builder = Client::builder(servers).map_err(Failure::usage)?;
        Ok(match self.tls_config()? {
            Some(config) => builder.tls(config),
            None => builder,
        })
    }

    /// How connections are encrypted, if they are. The file is read once.
    fn tls_config(&self) -> Result<Option<Arc<ClientConfig>>, Failure> {
        if let Some(config) = self.tls.get() {
            return Ok(config.clone());
        }
        let config = match &self.settings.tls_config_file {
            Some(file) => tls::load_config(file)?,
            None => None,
        };
        Ok(self.tls.get_or_init(|| config).clone())
    }

    /// Ends the session, and with it all that was held.
    pub(crate) async fn close(&self) {
        let root_client = self
            .root_session
            .get()
            .and_then(|session| session.client.get());
        for client in [self.client.get(), root_client].into_iter().flatten() {
            // A failure changes nothing for the user: the session ends by its timeout, as without this.
            drop(tokio::time::timeout(CLOSE_TIMEOUT, client.close()).await);
        }
    }
}
