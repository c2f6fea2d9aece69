//! What one request tells of many nodes, or of the ensemble.

use clap::Args;
use zk_client::Host;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;
use crate::watches::{WatchKind, report_watch};

/// Where an ensemble keeps its members.
const CONFIG_PATH: &str = "/zookeeper/config";

/// Count all nodes below a node
#[derive(Debug, Args)]
#[command(after_help = "Example: zk getAllChildrenNumber /app")]
pub(crate) struct GetAllChildrenNumber {
    /// The node
    path: String,
}

impl GetAllChildrenNumber {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let number = client.get_all_children_number(path).await?.into();
        Ok(output.print(&view::Number { path, number })?)
    }
}

/// Show the members of the ensemble, as its servers know them
///
/// They are those of /zookeeper/config, which the administrator may keep from others.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk config")]
pub(crate) struct Config {
    /// Show the node's metadata, too
    #[arg(short)]
    stat: bool,
    /// Print only where clients connect, as --servers takes it
    #[arg(short)]
    clients: bool,
    /// Then tell when the members change
    #[arg(short)]
    watch: bool,
}

impl Config {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let get = session.root_client()?.get_data(CONFIG_PATH);
        let (node, watch) = match self.watch {
            true => get.watch().await.map(|(node, watch)| (node, Some(watch)))?,
            false => (get.await?, None),
        };
        let data = match self.clients {
            true => connect_string(&node.data)?.into(),
            false => node.data,
        };
        output.print(&view::Data {
            path: CONFIG_PATH,
            data: &data,
            encoding: view::Encoding::Raw,
            stat: self.stat.then_some(node.stat),
        })?;
        report_watch(watch, WatchKind::Data, session, output).await
    }
}

/// What clients of an ensemble name as their servers, on a line of its own.
fn connect_string(config: &[u8]) -> Result<String, Failure> {
    let hosts = Host::from_ensemble_config(&String::from_utf8_lossy(config));
    if hosts.is_empty() {
        let message = "the configuration names no addresses for clients; config shows all of it, and a server that is alone has none";
        return Err(Failure::new(message));
    }
    let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
    Ok(format!("{}\n", hosts.join(",")))
}

/// List the ephemeral nodes of this session
///
/// They are those that zk shell has created. zk find --ephemeral lists those of all sessions.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, and there getEphemerals /app"
)]
pub(crate) struct GetEphemerals {
    /// Only those at or below this node
    #[arg(default_value = "/")]
    path: String,
}

impl GetEphemerals {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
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
/// That of the servers is in what zk word srvr prints.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk version")]
pub(crate) struct Version {}

impl Version {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        Ok(output.print(&view::Version(env!("CARGO_PKG_VERSION")))?)
    }
}
