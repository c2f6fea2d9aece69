//! Server setup for the examples.
//!
//! An example starts an embedded server unless `--connect` specifies an existing ensemble.

use clap::Parser;
use zk_recipes::zk_client::{Client, Error};
use zk_server_lite::{StartError, ZkServer};

/// Run a ZooKeeper recipe example.
#[derive(Debug, Parser)]
pub struct Args {
    /// Use this ensemble instead of an embedded server: `host:port[,host:port...][/chroot]`
    #[arg(long, value_name = "HOSTS")]
    connect: Option<String>,
}

/// The server that an example connects to, either external or embedded.
#[derive(Debug)]
pub struct Server {
    hosts: String,
    embedded: Option<ZkServer>,
}

impl Server {
    /// Parses the command line and calls [`Server::new`].
    ///
    /// # Errors
    /// Fails if the embedded server cannot start.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn from_args() -> Result<Self, StartError> {
        Self::new(Args::parse().connect).await
    }

    /// Uses the given connect string, or starts an embedded server if there is none.
    ///
    /// # Errors
    /// Fails if the embedded server cannot start.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn new(connect: Option<String>) -> Result<Self, StartError> {
        if let Some(hosts) = connect {
            return Ok(Self {
                hosts,
                embedded: None,
            });
        }
        let server = ZkServer::start().await?;
        Ok(Self {
            hosts: server.connect_string(),
            embedded: Some(server),
        })
    }

    /// Returns the connect string.
    #[must_use]
    pub fn hosts(&self) -> &str {
        &self.hosts
    }

    /// Connects a new client with its own session.
    ///
    /// In the examples, each client represents a separate process.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    ///
    /// # Cancellation
    /// Cancel safe.
    pub async fn client(&self) -> Result<Client, Error> {
        Client::connect(&self.hosts).await
    }

    /// Expires the session of `client`, and returns whether it did.
    ///
    /// Only the embedded server can do that.
    pub fn expire_session(&self, client: &Client) -> bool {
        let Some(server) = &self.embedded else {
            println!("skipping a session expiry, which needs the embedded server");
            return false;
        };
        server.expire_session(client.session_id())
    }
}
