//! `discover`: offer a service, and see who offers one.

use std::ffi::OsString;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use serde_json::Value;
use zk_recipes::{ServiceDiscovery, ServiceInstance};

use super::persistent_node::supervise_node;
use crate::failure::Failure;
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;

/// Register an instance of a service, or list those that are there
///
/// It is Curator's service discovery: Java programs find these instances, and theirs are found.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk discover /services query --name web"
)]
pub(crate) struct Discover {
    /// The path below which the services are
    path: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Register(Register),
    Query(Query),
    Watch(Watch),
}

impl Discover {
    /// What it holds something for, if it does.
    pub(super) fn child_command(&self) -> Option<&[OsString]> {
        match &self.action {
            Action::Register(register) => Some(&register.command),
            _ => None,
        }
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = session.client()?;
        let discovery = ServiceDiscovery::new(client, &*self.path)?;
        // The recipe would wait for a server for ever.
        client.exists(&*self.path).await?;
        match self.action {
            Action::Register(register) => return register.run(&discovery, output).await,
            Action::Query(query) => query.run(&discovery, output).await,
            Action::Watch(watch) => watch.run(&discovery, output).await,
        }
        .map(|()| 0)
    }
}

/// Be registered while a command runs, or until standard input ends
///
/// Prints "present PATH/NAME/ID" when clients can find the instance, and a line for each change, as
/// persistent-node does. Of two instances with one ID the later one is registered.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk discover /services register --name web --id $HOSTNAME --port 8080 -- ./serve"
)]
struct Register {
    /// The service
    #[arg(long)]
    name: String,
    /// The name of this instance, which no other one of the service has
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// Where it is: an IP address or the name of a host [default: the address of this host]
    #[arg(long)]
    address: Option<String>,
    /// Where it listens
    #[arg(long)]
    port: Option<u16>,
    /// Where it listens with TLS
    #[arg(long, value_name = "PORT")]
    ssl_port: Option<u16>,
    /// What else it tells its clients
    #[arg(long, value_name = "JSON", value_parser = parse_json, allow_hyphen_values = true)]
    payload: Option<Value>,
    /// Be registered while this command runs, instead of until standard input ends
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

fn parse_json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text)
        .map_err(|error| format!("{error}; text is written with quotes, as in '\"text\"'"))
}

impl Register {
    async fn run(self, discovery: &ServiceDiscovery, output: &mut Output) -> Result<u8, Failure> {
        let mut signals = Signals::install(&self.command)?;
        let mut instance = ServiceInstance::builder(self.name).id(self.id).build();
        (instance.address, instance.payload) = (self.address, self.payload);
        (instance.port, instance.ssl_port) = (self.port, self.ssl_port);
        let registration = discovery.register(instance)?;
        let (path, changes) = (registration.path().as_str(), registration.state_changes());
        supervise_node(path, changes, &self.command, &mut signals, output).await
    }
}

/// List the instances of a service
///
/// A line for each, with tabs between the fields: ID, address, port, port with TLS, payload. A field
/// that it does not have is "-". The word "disabled" follows if clients are to leave it alone.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk discover /services query --name web"
)]
struct Query {
    /// The service
    #[arg(long)]
    name: String,
}

impl Query {
    async fn run(self, discovery: &ServiceDiscovery, output: &mut Output) -> Result<(), Failure> {
        let cache = discovery.cache(&self.name)?;
        cache.wait_live().await?;
        output.print(&view::Instances(&cache.instances()))?;
        for error in cache.invalid_instances() {
            // All others are listed.
            let _status = Failure::from(error).report();
        }
        Ok(())
    }
}

/// List the instances of a service, and then who comes and goes
///
/// Prints "added", "removed" or "changed" before the fields of query. "watching PATH" follows those
/// who are there at first.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk discover /services watch --name web"
)]
struct Watch {
    /// The service
    #[arg(long)]
    name: String,
}

impl Watch {
    async fn run(self, discovery: &ServiceDiscovery, output: &mut Output) -> Result<(), Failure> {
        let path = format!(
            "{}/{}",
            discovery.path().as_str().trim_end_matches('/'),
            self.name
        );
        let cache = discovery.cache(&self.name)?;
        let (mut changes, mut is_first) = (cache.changes(), true);
        loop {
            let change = tokio::select! {
                biased;
                change = changes.next() => change,
                // The recipe would go on trying.
                Err(error) = cache.wait_live() => return Err(error.into()),
            };
            let Some(change) = change.transpose()? else {
                return Ok(());
            };
            for (event, instances) in [
                ("removed", &change.removed),
                ("added", &change.added),
                ("changed", &change.changed),
            ] {
                for instance in instances {
                    output.print(&view::InstanceEvent {
                        event,
                        path: &path,
                        instance,
                    })?;
                }
            }
            if std::mem::take(&mut is_first) {
                let (event, path, zxid) = ("watching", &path, None);
                output.print(&view::Event { event, path, zxid })?;
            }
        }
    }
}
