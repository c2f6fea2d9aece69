//! Informational commands: `getAllChildrenNumber`, `config`, `getEphemerals` and `version`.

use clap::Args;
use zk_client::Host;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;
use crate::watches::{WatchKind, report_watch};

/// The node that stores the ensemble's dynamic configuration.
const CONFIG_PATH: &str = "/zookeeper/config";

/// Count all descendants of a node
#[derive(Debug, Args)]
#[command(after_help = "Example: zk getAllChildrenNumber /app")]
pub(crate) struct GetAllChildrenNumber {
    /// Path of the node
    path: String,
}

impl GetAllChildrenNumber {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let number = client.get_all_children_number(path).await?.into();
        Ok(output.print(&view::Number { path, number })?)
    }
}

/// Print the ensemble's membership configuration
///
/// Reads /zookeeper/config, which may be restricted by an ACL.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk config")]
pub(crate) struct Config {
    /// Also print the stat of the configuration node
    #[arg(short)]
    stat: bool,
    /// Print only the client addresses, as a connect string for --servers
    ///
    /// With TLS, prints the secure addresses if every server has one.
    #[arg(short)]
    clients: bool,
    /// Set a watch and report the next configuration change
    #[arg(short)]
    watch: bool,
}

impl Config {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let get = session.root_client()?.get_data(CONFIG_PATH);
        let (node, watch) = if self.watch {
            get.watch().await.map(|(node, watch)| (node, Some(watch)))?
        } else {
            (get.await?, None)
        };
        let data = if self.clients {
            connect_string(&node.data, session.uses_tls()?)?.into()
        } else {
            node.data
        };
        output.print(&view::Data {
            path: CONFIG_PATH,
            data: &data,
            encoding: view::Encoding::Raw,
            stat: self.stat.then_some(node.stat),
        })?;
        report_watch(watch, WatchKind::Data, session.watches(), output).await
    }
}

/// Builds a newline-terminated connect string from the client addresses in an ensemble
/// configuration. With TLS, it prefers the secure ones.
fn connect_string(config: &[u8], uses_tls: bool) -> Result<String, Failure> {
    let config = String::from_utf8_lossy(config);
    let mut hosts = Host::secure_from_ensemble_config(&config);
    if !uses_tls || hosts.is_empty() {
        hosts = Host::from_ensemble_config(&config);
    }
    if hosts.is_empty() {
        let message = "the configuration contains no client addresses, which is normal for a \
            standalone server or with clientPort; run `config` without -c to see all of it";
        return Err(Failure::new(message));
    }
    let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
    Ok(format!("{}\n", hosts.join(",")))
}

/// List the ephemeral nodes owned by this session
///
/// Only useful in zk shell, where commands share a session. To list the ephemeral nodes of all
/// sessions, use zk find --ephemeral.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, then getEphemerals /app"
)]
pub(crate) struct GetEphemerals {
    /// Only list nodes at or below this path
    #[arg(default_value = "/")]
    path: String,
}

impl GetEphemerals {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let found = session.client()?.get_ephemerals(&self.path).await?;
        let mut paths: Vec<_> = found.iter().map(ToString::to_string).collect();
        paths.sort_unstable();
        Ok(output.print(&view::Paths {
            path: &self.path,
            paths: &paths,
            stat: None,
        })?)
    }
}

/// Print the version of zk
///
/// To see the version of the servers, run zk 4lw srvr.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk version")]
pub(crate) struct Version {}

impl Version {
    pub(crate) fn run(self, output: &mut Output) -> Result<(), Failure> {
        Ok(output.print(&view::Version(env!("CARGO_PKG_VERSION")))?)
    }
}
