//! The subcommands and their options.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::load::workload::{Span, Workload};

/// Benchmark a ZooKeeper server, or compare zk-server with Apache ZooKeeper. Every reply is
/// validated.
#[derive(Parser)]
#[command(name = "zk-bench", version)]
pub(super) struct Cli {
    #[command(subcommand)]
    pub(super) command: Command,
    #[command(flatten)]
    pub(super) common: CommonArgs,
}

#[derive(Args)]
pub(super) struct CommonArgs {
    /// Also write the results to this file as JSON.
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) json: Option<PathBuf>,
    /// Directory for scratch data; should be on a real disk [default: next to this executable]
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// Path to the zk-server binary [default: next to this executable]
    #[arg(long, global = true, value_name = "PATH")]
    pub(super) server: Option<PathBuf>,
    /// Directory with the jars of Apache ZooKeeper, Curator and their dependencies [default:
    /// `ZK_TEST_JARS`, or Debian's packages]
    #[arg(long, global = true, value_name = "DIR")]
    pub(super) jars: Option<PathBuf>,
    /// Keep CPU cores awake with idle-priority busy loops.
    ///
    /// On a lightly loaded machine, cores go to sleep between requests. Without this option, their
    /// wake-up time skews the results of workloads that send one request at a time.
    #[arg(long, global = true)]
    pub(super) awake: bool,
    /// Number of rounds.
    #[arg(long, global = true, default_value = "5")]
    pub(super) rounds: NonZeroUsize,
    /// Do not measure on Apache ZooKeeper's server, for machines without it.
    #[arg(long, global = true)]
    pub(super) without_apache: bool,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Run workloads against a running server.
    ///
    /// Each workload uses a dedicated subtree, which is deleted afterward.
    Run {
        /// Address of the server.
        #[arg(long, value_name = "HOST:PORT")]
        connect: String,
        #[command(flatten)]
        workloads: WorkloadArgs,
        /// Process ID of a local server, used to measure its CPU time.
        #[arg(long)]
        pid: Option<u32>,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare zk-server with Apache ZooKeeper.
    Compare {
        /// Size of each ensemble; 1 is a standalone server. The load goes to a follower.
        #[arg(long, default_value = "1")]
        members: NonZeroUsize,
        #[command(flatten)]
        workloads: WorkloadArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare zk-client with other client libraries, using a null server that sends canned
    /// replies.
    Client {
        /// Duration of each measurement, in seconds. Each client is measured at several concurrency
        /// levels.
        #[arg(long, default_value = "2", value_parser = seconds)]
        seconds: Duration,
        /// Measure only zk-client.
        #[arg(long)]
        without_peers: bool,
    },
    /// Compare the lock recipes in zk-recipes and Apache Curator.
    ///
    /// Runs against both zk-server and Apache ZooKeeper.
    Locks {
        #[command(flatten)]
        cases: CaseArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare leader election in zk-recipes and Apache Curator.
    ///
    /// Measures how long the next leader takes to take over in two cases: the leader closes its
    /// latch, or another connection closes the leader's session. Runs against both zk-server and
    /// Apache ZooKeeper.
    Leader {
        #[command(flatten)]
        cases: CaseArgs,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Compare the queue recipes in zk-recipes and Apache Curator.
    ///
    /// Measures how fast producers add items, and how fast consumers receive and acknowledge them.
    /// Runs against both zk-server and Apache ZooKeeper.
    Queue {
        #[command(flatten)]
        cases: CaseArgs,
    },
    /// Compare the cache recipes in zk-recipes and Apache Curator.
    ///
    /// Measures how long the cache takes to load all nodes, and how much memory it then uses. Runs
    /// against both zk-server and Apache ZooKeeper.
    Cache {
        /// Number of nodes to cache.
        #[arg(long, default_value_t = 100_000)]
        nodes: usize,
    },
    /// Measure the transactions that idle lock holders cause on three Apache members.
    ///
    /// A round lasts one session timeout.
    Heartbeats {
        /// Numbers of sessions that each hold a lock.
        #[arg(long, value_delimiter = ',', default_value = "1,100,1000")]
        holders: Vec<usize>,
        /// Session timeout to request, in seconds [default: the client's]
        #[arg(long, value_parser = seconds)]
        session_timeout: Option<Duration>,
    },
    /// Run the benchmarks of docs/performance.md, and update that page and the README.
    ///
    /// Requires an optimized build, an idle machine, Java and the other Rust clients (see
    /// `client`).
    Publish {
        /// The documentation directory.
        #[arg(default_value = "docs")]
        docs: PathBuf,
        /// Continue an interrupted run, skipping the suites whose results were saved.
        #[arg(long)]
        resume: bool,
    },
    /// Update the tables and charts from the results that `publish` saved.
    Render {
        /// The documentation directory.
        #[arg(default_value = "docs")]
        docs: PathBuf,
    },
    /// Read zk-recipes workloads from stdin and run them (used by `locks`, `leader`, `queue` and
    /// `cache`).
    #[command(hide = true)]
    Recipes,
    /// Run a busy loop (used by --awake).
    #[command(hide = true)]
    Spin,
    /// Run the null server, a stub that sends canned replies.
    ///
    /// It is used to benchmark client libraries.
    Null {
        /// Address to listen on; port 0 picks a free port.
        #[arg(long, default_value = "127.0.0.1:0")]
        listen: SocketAddr,
    },
}

#[derive(Args)]
pub(super) struct WorkloadArgs {
    /// Workloads to run: get-CxW or set-CxW.
    ///
    /// CxW means C connections with W requests in flight on each. Gets and sets are spread over
    /// 1,000 nodes of 1 KiB.
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        default_value = "get-4x64,set-4x64,set-1x1"
    )]
    pub(super) workload: Vec<Workload>,
}

#[derive(Args)]
pub(super) struct CaseArgs {
    /// Run only the cases whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    pub(super) case: Option<String>,
    /// Measure only with fsync, and skip the minutes of warm-up. This understates the JVMs.
    #[arg(long)]
    pub(super) quick: bool,
}

#[derive(Args)]
pub(super) struct SpanArgs {
    /// Measurement time in seconds for each workload.
    #[arg(long, default_value = "2", value_parser = seconds)]
    seconds: Duration,
    /// Warm-up time in seconds before each measurement.
    #[arg(long, default_value = "0.3", value_parser = seconds)]
    warm: Duration,
}

impl SpanArgs {
    pub(super) fn span(&self) -> Span {
        Span {
            warm_up: self.warm,
            measure: self.seconds,
        }
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().map_err(|error| error.to_string())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}
