//! `zk-server <zoo.cfg>`, or `zk-server --data-dir <MEMORY_DATA_DIR>`: a server in the foreground, alone or as a member of an ensemble.
//!
//! Exit status: 0 after a stop that was asked for, 1 when the server could not start or had to end, 2 for a wrong command
//! line or configuration.

use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser};
use rlimit::Resource;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::EnvFilter;
use zk_server_lite::{ServerConfig, zoo_cfg};
use zk_server_lite::{ZkServer, ZkServerBuilder};

/// A server that speaks Apache ZooKeeper's client protocol and disk formats.
///
/// To try it, name a directory for its data: `zk-server --data-dir zk-data`. All else is then as in a configuration file that says no
/// more than that and the port, except that it listens on the loopback address only.
///
/// Takes ZooKeeper's own configuration file and stays in the foreground, as `zkServer.sh start-foreground` does. What Apache
/// ZooKeeper takes only as a JVM property `zookeeper.X` is taken as the key `X` of the file. Keys of features that this
/// server does not have (TLS, SASL, the admin server) are warned about, but one that restricts access prevents the
/// start. With several server.N lines it is a member of an ensemble.
///
/// SIGTERM and SIGINT end it cleanly. Nothing that was acknowledged is lost by SIGKILL, unless forceSync=no.
/// RUST_LOG sets the log level (default: info), as in RUST_LOG=zk_server_lite=debug. The log goes to standard error; the
/// line `ready on <address>` goes to standard output when clients can connect. A member of an ensemble serves them once there
/// is a leader.
#[derive(Debug, Parser)]
#[command(name = "zk-server", version)]
struct Arguments {
    /// The configuration file.
    #[arg(value_name = "zoo.cfg", conflicts_with_all = ["data_dir", "port", "bind"])]
    config: Option<PathBuf>,

    /// Where to keep the data, in place of a configuration file. The directory is created if it does not exist.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// The address to listen on. 0.0.0.0 admits every host that can reach this one.
    #[arg(
        long,
        value_name = "ADDRESS",
        default_value = "127.0.0.1",
        requires = "data_dir"
    )]
    bind: IpAddr,

    /// The port for clients; 0 takes any free one.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 2181,
        requires = "data_dir"
    )]
    port: u16,
}

impl Arguments {
    /// What the server is told to do; otherwise the exit status, with the reason logged.
    fn server_config(self) -> Result<ServerConfig, ExitCode> {
        if let Some(dir) = self.data_dir {
            let mut config = ServerConfig::default();
            config.data_dir = Some(dir);
            config.client_address = Some((self.bind, self.port).into());
            return Ok(config);
        }
        let Some(path) = self.config else {
            let message = "say where to keep the data, as in `zk-server --data-dir zk-data`, or name a configuration file, as in \
                        `zk-server zoo.cfg`";
            let missing = clap::error::ErrorKind::MissingRequiredArgument;
            Self::command().error(missing, message).exit();
        };
        load_config(&path).map_err(|errors| {
            for error in errors {
                tracing::error!("{}: {error}", path.display());
            }
            ExitCode::from(2)
        })
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    let config = match arguments.server_config() {
        Ok(config) => config,
        Err(status) => return status,
    };
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot make a runtime");
            return ExitCode::FAILURE;
        }
    };
    runtime.block_on(serve(config))
}

/// Everything that is wrong, for one line of the log each.
fn load_config(path: &std::path::Path) -> Result<ServerConfig, Vec<String>> {
    let parsed = zoo_cfg::read(path).map_err(|error| vec![error.to_string()])?;
    for warning in parsed.warnings {
        tracing::warn!("{}: {warning}", path.display());
    }
    let to_messages =
        |errors: zoo_cfg::ConfigErrors| errors.errors().iter().map(ToString::to_string).collect();
    parsed.config.map_err(to_messages)
}

/// Takes all descriptors that the process may have. A program that embeds the server decides that by itself.
fn raise_descriptor_limit() {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(limit) => tracing::info!(limit, "open files, connections included"),
        Err(error) => tracing::warn!(%error, "cannot raise the limit of open files"),
    }
}

/// Says which files will be too large: a log or snapshot that gets there fails.
fn warn_if_file_size_is_limited() {
    if let Ok((limit, _)) = Resource::FSIZE.get()
        && limit != rlimit::INFINITY
    {
        tracing::warn!(
            limit,
            "no file of this process may be larger than so many bytes (ulimit -f): a log or snapshot that gets there fails"
        );
    }
}

/// Signals that would end the process without a word.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    /// The process has had its time on the processor.
    cpu_limit: Signal,
}

impl ShutdownSignals {
    fn register() -> std::io::Result<Self> {
        // A file that outgrows the limit of the process: with a handler, which stays, the write fails instead.
        drop(signal(SignalKind::from_raw(libc::SIGXFSZ))?);
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            cpu_limit: signal(SignalKind::from_raw(libc::SIGXCPU))?,
        })
    }
}

async fn serve(config: ServerConfig) -> ExitCode {
    raise_descriptor_limit();
    warn_if_file_size_is_limited();
    // Before the start, so that a signal during recovery is not the default one.
    let mut signals = match ShutdownSignals::register() {
        Ok(signals) => signals,
        Err(error) => {
            tracing::error!(%error, "cannot listen for signals");
            return ExitCode::FAILURE;
        }
    };
    let server = match start(config).await {
        Ok(server) => server,
        Err(error) => {
            tracing::error!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let address = server.connect_string();
    tracing::info!(%address, "ready");
    // Nobody may be listening.
    let _ =
        writeln!(std::io::stdout(), "ready on {address}").and_then(|()| std::io::stdout().flush());
    let stop_requested = tokio::select! {
        failure = server.failed() => {
            if let Some(failure) = failure {
                tracing::error!(%failure, "ended");
            }
            server.stop().await;
            return ExitCode::FAILURE;
        }
        _ = signals.terminate.recv() => {
            tracing::info!("SIGTERM: stopping");
            true
        }
        _ = signals.interrupt.recv() => {
            tracing::info!("SIGINT: stopping");
            true
        }
        _ = signals.cpu_limit.recv() => {
            tracing::error!("stopping: the process has used the processor as long as it may (ulimit -t)");
            false
        }
    };
    let stopped = server.stop().await;
    if stop_requested && stopped.failure().is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

async fn start(config: ServerConfig) -> Result<ZkServer, zk_server_lite::StartError> {
    ZkServerBuilder::from_config(config).start().await
}
