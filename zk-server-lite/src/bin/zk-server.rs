//! The `zk-server` binary, which runs a standalone server or an ensemble member in the foreground.
//!
//! Invoke it as `zk-server <zoo.cfg>` or `zk-server --data-dir <DIR>`. The exit status is 0 after a
//! requested shutdown, 1 if the server fails during or after startup, and 2 if the command line or
//! configuration is invalid.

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

/// Run a server compatible with Apache ZooKeeper's client protocol and on-disk formats.
///
/// For a quick start, run `zk-server --data-dir zk-data`. This is equivalent to a configuration
/// file that sets only dataDir and clientPort, except that the server listens only on the loopback
/// address.
///
/// Pass a zoo.cfg file to run the server in the foreground, like `zkServer.sh start-foreground`. If
/// the file has multiple server.N lines, the server joins an ensemble. To set one of Apache
/// ZooKeeper's `zookeeper.X` JVM properties, add the key `X` to the file. Keys for unsupported
/// features (TLS, SASL, the admin server) produce a warning. If such a key restricts access, the
/// server refuses to start instead.
///
/// SIGTERM and SIGINT shut the server down cleanly. Acknowledged writes survive SIGKILL unless
/// forceSync=no is set.
///
/// Logs go to stderr. Set RUST_LOG to change the log level (default: info), for example
/// RUST_LOG=zk_server_lite=debug. The server prints `ready on <address>` to stdout once clients can
/// connect. An ensemble member does not serve requests until a leader has been elected.
#[derive(Debug, Parser)]
#[command(name = "zk-server", version)]
struct Arguments {
    /// Path to the configuration file.
    #[arg(value_name = "zoo.cfg", conflicts_with_all = ["data_dir", "port", "bind"])]
    config: Option<PathBuf>,

    /// Store data in this directory (created if missing) instead of reading a configuration file.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Listen on this address; 0.0.0.0 exposes the server to every host that can reach it.
    #[arg(
        long,
        value_name = "ADDRESS",
        default_value = "127.0.0.1",
        requires = "data_dir"
    )]
    bind: IpAddr,

    /// Listen for clients on this port; 0 picks a free port.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 2181,
        requires = "data_dir"
    )]
    port: u16,
}

impl Arguments {
    /// Builds the server configuration. On failure, logs the errors and returns the process exit
    /// code.
    fn server_config(self) -> Result<ServerConfig, ExitCode> {
        if let Some(dir) = self.data_dir {
            let mut config = ServerConfig::default();
            config.data_dir = Some(dir);
            config.client_address = Some((self.bind, self.port).into());
            return Ok(config);
        }
        let Some(path) = self.config else {
            let message = "no data directory or configuration file given; run `zk-server \
                --data-dir zk-data` or `zk-server zoo.cfg`";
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
            tracing::error!(%error, "failed to create the tokio runtime");
            return ExitCode::FAILURE;
        }
    };
    runtime.block_on(serve(config))
}

/// Reads the configuration file and logs its warnings. On failure, returns one message per error.
fn load_config(path: &std::path::Path) -> Result<ServerConfig, Vec<String>> {
    let parsed = zoo_cfg::read(path).map_err(|error| vec![error.to_string()])?;
    for warning in parsed.warnings {
        tracing::warn!("{}: {warning}", path.display());
    }
    let to_messages =
        |errors: zoo_cfg::ConfigErrors| errors.errors().iter().map(ToString::to_string).collect();
    parsed.config.map_err(to_messages)
}

/// Raises the open file limit as far as the OS allows.
///
/// The library does not do this itself, because process-wide limits are the responsibility of the
/// application that embeds it.
fn raise_descriptor_limit() {
    match rlimit::increase_nofile_limit(u64::MAX) {
        Ok(limit) => tracing::info!(
            limit,
            "raised the open file limit; each client connection counts toward this limit"
        ),
        Err(error) => tracing::warn!(%error, "failed to raise the open file limit"),
    }
}

fn warn_if_file_size_is_limited() {
    if let Ok((limit, _)) = Resource::FSIZE.get()
        && limit != rlimit::INFINITY
    {
        tracing::warn!(
            limit,
            "a file size limit is set (ulimit -f); writes will fail if a transaction log or \
             snapshot file reaches this size"
        );
    }
}

/// Handlers for the signals that shut the server down.
///
/// Handling these signals lets the server log why it is exiting. By default, they would kill the
/// process immediately.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    /// SIGXCPU, sent when the process exceeds its CPU time limit.
    cpu_limit: Signal,
}

impl ShutdownSignals {
    fn register() -> std::io::Result<Self> {
        // With a SIGXFSZ handler, a write past the file size limit returns an error instead of
        // killing the process. The handler stays installed after the stream is dropped.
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
    // Install the handlers first, so that a signal during recovery does not kill the process.
    let mut signals = match ShutdownSignals::register() {
        Ok(signals) => signals,
        Err(error) => {
            tracing::error!(%error, "failed to install signal handlers");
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
    tracing::info!(%address, "ready to accept client connections");
    // Ignore write errors, since stdout may be closed.
    let _ =
        writeln!(std::io::stdout(), "ready on {address}").and_then(|()| std::io::stdout().flush());
    let stop_requested = tokio::select! {
        failure = server.failed() => {
            if let Some(failure) = failure {
                tracing::error!(error = %failure, "exiting after a fatal server error");
            }
            server.stop().await;
            return ExitCode::FAILURE;
        }
        _ = signals.terminate.recv() => {
            tracing::info!("received SIGTERM; shutting down");
            true
        }
        _ = signals.interrupt.recv() => {
            tracing::info!("received SIGINT; shutting down");
            true
        }
        _ = signals.cpu_limit.recv() => {
            tracing::error!("CPU time limit exceeded (ulimit -t); shutting down");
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
