//! The `ui` command: a web console for recipes, the data tree and the ensemble.
//!
//! The browser polls a JSON API and never causes a watch. [`load`] shares the replies between tabs
//! and paces the requests behind them, so the console is silent while no tab is open.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`api`] | Routes and errors |
//! | [`assets`] | The embedded front end |
//! | [`security`] | The token, Host and Origin checks, and response headers |
//! | [`recipes`], [`tree`], [`ensemble`] | The data behind each view |
//! | [`mod@write`] | Changes to nodes, and who they would affect |
//! | [`probe`] | Whether the server responds |
//! | [`demo`] | The embedded ensemble and its workload |

mod api;
mod assets;
mod demo;
mod ensemble;
mod error;
mod load;
mod probe;
mod recipes;
mod security;
mod tree;
mod write;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use clap::Args;
use tokio::net::TcpListener;
use zk_client::{Client, ClientConfig, ZPathBuf};

use crate::failure::Failure;
use crate::hold::Signals;
use crate::output::{Output, view};
use crate::session::Session;
use demo::Demo;
use load::Feed;
use probe::Probe;
use security::Token;
use tree::Tree;

/// Serve a web console for recipes, nodes and servers
///
/// Prints a link that contains this run's access token, then serves until Ctrl-C. The console
/// listens only on 127.0.0.1. It finds locks, elections, semaphores, barriers, queues, services,
/// jobs and partitioned groups by scanning the tree. To scan only a subtree, add a chroot to the
/// connect string.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk ui --demo")]
pub(crate) struct Ui {
    /// Port to listen on, or 0 for any free port
    #[arg(long, default_value_t = 8181)]
    port: u16,
    /// Allow creating, editing and deleting nodes
    #[arg(long)]
    allow_writes: bool,
    /// Show an embedded three-member ensemble with sample applications
    #[arg(long)]
    demo: bool,
    /// Also show this DistributedBarrier, which a scan cannot tell from other nodes (repeatable)
    #[arg(long = "barrier", value_name = "PATH", value_parser = |path: &str| ZPathBuf::new(path))]
    barriers: Vec<ZPathBuf>,
}

/// The state that the HTTP handlers share.
struct Console {
    client: Client,
    /// The connect string, for display.
    servers: String,
    allow_writes: bool,
    probe: Probe,
    recipes: Feed,
    ensemble: Feed,
    tree: Tree,
    demo: Option<Demo>,
}

impl Ui {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        if !self.demo {
            return self.serve(session, None, output).await;
        }
        if session.settings().servers.is_some() {
            let note = "--demo uses an embedded ensemble instead of the configured servers";
            output.print_status(&view::Note(note)).await;
        }
        let demo = Demo::start().await?;
        // The user's TLS and SASL settings are meant for other servers.
        let session = Session::new(ClientConfig::default()).with_servers(demo.connect_string());
        let result = self.serve(&session, Some(demo), output).await;
        session.close().await;
        result
    }

    async fn serve(
        self,
        session: &Session,
        demo: Option<Demo>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let client = session.scan_client()?;
        let hosts = session.hosts()?;
        let names: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let console = Arc::new(Console {
            client: client.without_retries(),
            servers: names.join(",") + &session.chroot()?.unwrap_or_default(),
            allow_writes: self.allow_writes,
            probe: Probe::default(),
            recipes: Feed::default(),
            ensemble: Feed::default(),
            tree: Tree::default(),
            demo,
        });
        let listen_failure = |error: io::Error| {
            Failure::new(format!(
                "failed to listen on 127.0.0.1:{}: {error}; choose another port with --port",
                self.port
            ))
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let listener = listener.map_err(listen_failure)?;
        let addr = listener.local_addr().map_err(listen_failure)?;
        let token = Token::generate()?;
        let mut signals = Signals::install(&[])?;
        // Browsers do not send the fragment, and the page removes it from the address bar.
        let url = format!("http://{addr}/#token={}", token.expose());
        output.print(&view::ConsoleUrl(&url))?;
        let router = api::router(Arc::clone(&console), token);
        let recipes = recipes::publish(&console.client, &self.barriers, &console.recipes);
        let ensemble = ensemble::publish(session, &console.probe, &hosts, &console.ensemble);
        tokio::select! {
            result = axum::serve(listener, router) => result.map_err(listen_failure),
            never = console.probe.run(&console.client) => match never {},
            never = recipes => match never {},
            never = ensemble => match never {},
            _ = signals.wait_for_shutdown() => Ok(()),
        }
    }
}
