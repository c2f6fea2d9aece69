//! The `zk-server` binary, which runs a standalone server or an ensemble member in the foreground.
//!
//! Invoke it as `zk-server <zoo.cfg>` or `zk-server --data-dir <DIR>`. The exit status is 0 after a
//! requested shutdown, 1 if the server fails during or after startup, and 2 if the command line or
//! configuration is invalid. A failed name lookup counts as a failure, so that supervisors retry.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

mod sys;

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use tracing_subscriber::EnvFilter;
use zk_server_lite::zoo_cfg::{self, ParsedConfig};
use zk_server_lite::{AUDIT_TARGET, ServerConfig, StartError, ZkServerBuilder};

const EXIT_FAILURE: u8 = 1;
const EXIT_INVALID_CONFIG: u8 = 2;
const DEFAULT_PORT: u16 = 2181;
const PANIC_TARGET: &str = "panic";

/// Run a server compatible with Apache ZooKeeper's client protocol and on-disk formats.
///
/// For a quick start, run `zk-server --data-dir zk-data`. This is equivalent to a configuration
/// file that sets only dataDir and clientPort, except that the server listens only on the loopback
/// address, and purges all but three snapshots and their logs at startup and every hour.
///
/// Pass a zoo.cfg file to run the server in the foreground, like `zkServer.sh start-foreground`. If
/// the file has multiple server.N lines, the server joins an ensemble. To set one of Apache
/// ZooKeeper's `zookeeper.X` JVM properties, add the key `X` to the file or pass it with -D. Keys
/// for unsupported features, such as throttling, produce a warning. If such a key restricts
/// access, the server refuses to start instead.
///
/// SIGTERM and SIGINT shut the server down cleanly. Acknowledged writes survive SIGKILL, and a
/// power failure unless forceSync=no is set.
///
/// Logs go to stderr. Set RUST_LOG to change the log level (default: info), for example
/// RUST_LOG=zk_server_lite=debug. The server prints `ready on <address>` to stdout once it serves
/// clients. An ensemble member does so only after a leader has been elected.
#[derive(Debug, Parser)]
#[command(name = "zk-server", version)]
struct Arguments {
    /// Path to the configuration file.
    #[arg(value_name = "zoo.cfg", conflicts_with_all = ["data_dir", "port", "bind"])]
    config: Option<PathBuf>,

    /// Add a setting as a JVM flag would, such as -Djava.security.auth.login.config=jaas.conf.
    /// Other users can see the command line, so keep passwords in files.
    #[arg(short = 'D', value_name = "KEY=VALUE")]
    flags: Vec<String>,

    /// Validate the configuration, myid, directories, stores and host names, then exit with status
    /// 0 or 2. Starts nothing and changes no file. Use `zk verify` to check logs and snapshots.
    #[arg(long)]
    check: bool,

    /// Store data in this directory (created if missing) instead of reading a configuration file.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Listen on this address; 0.0.0.0 exposes the server to every host that can reach it
    /// [default: 127.0.0.1]
    #[arg(long, value_name = "ADDRESS", requires = "data_dir")]
    bind: Option<IpAddr>,

    /// Listen for clients on this port; 0 picks a free port [default: 2181]
    #[arg(long, value_name = "PORT", requires = "data_dir")]
    port: Option<u16>,

    /// The format of the log: text, or json for one object per line.
    #[arg(
        long,
        value_name = "FORMAT",
        env = "ZK_LOG_FORMAT",
        default_value = "text",
        value_parser = LogFormat::parse
    )]
    log_format: LogFormat,
}

#[derive(Debug, Clone, Copy)]
enum LogFormat {
    Text,
    Json,
}

impl LogFormat {
    fn parse(text: &str) -> Result<Self, &'static str> {
        // A variable from a file with CRLF line endings ends in a carriage return.
        match text.trim() {
            "text" | "" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("expected text or json"),
        }
    }
}

impl Arguments {
    /// Builds the configuration, and logs its warnings and errors. Fails with an exit status.
    fn server_config(&self) -> Result<ServerConfig, u8> {
        let parsed = self.read_config().map_err(|error| {
            tracing::error!("{}", self.locate(error));
            EXIT_INVALID_CONFIG
        })?;
        if let Ok(config) = &parsed.config {
            use_krb5_conf(config);
        }
        for warning in parsed.warnings {
            tracing::warn!("{}", self.locate(warning));
        }
        parsed.config.map_err(|errors| {
            for error in errors.errors() {
                tracing::error!("{}", self.locate(error));
            }
            if errors.is_transient() && !self.check {
                EXIT_FAILURE
            } else {
                EXIT_INVALID_CONFIG
            }
        })
    }

    fn read_config(&self) -> io::Result<ParsedConfig> {
        let flags = self.flags.iter().map(|flag| {
            let (key, value) = flag.split_once('=').unwrap_or((flag, ""));
            (key.to_owned(), value.to_owned())
        });
        let flags: Vec<_> = flags.collect();
        if let Some(path) = &self.config {
            return zoo_cfg::read_with(path, &flags);
        }
        let Some(dir) = &self.data_dir else {
            let message = "no data directory or configuration file given; run `zk-server \
                --data-dir zk-data` or `zk-server zoo.cfg`";
            let missing = ErrorKind::MissingRequiredArgument;
            Self::command().error(missing, message).exit();
        };
        for (key, _) in &flags {
            let option = match key.trim_prefix("zookeeper.") {
                "dataDir" => "--data-dir",
                "clientPortAddress" if self.bind.is_some() => "--bind",
                "clientPort" if self.port.is_some() => "--port",
                _ => continue,
            };
            let message = format!("-D{key} conflicts with {option}; remove one of them");
            let conflict = ErrorKind::ArgumentConflict;
            Self::command().error(conflict, message).exit();
        }
        let host = self.bind.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
        let address = (host, self.port.unwrap_or(DEFAULT_PORT)).into();
        Ok(zoo_cfg::from_flags(dir, address, &flags))
    }

    /// Prefixes a message about the configuration with its file, and refers to flags as such.
    fn locate(&self, message: impl ToString) -> String {
        let lines = (zoo_cfg::FIRST_FLAG_LINE..).take(self.flags.len());
        let message = lines.fold(message.to_string(), |message, line| {
            message.replace(&format!("line {line}"), "option -D")
        });
        match &self.config {
            Some(file) => format!("{}: {message}", file.display()),
            None => message,
        }
    }

    fn describe(&self, error: &StartError) -> String {
        match error {
            StartError::Security(message) => self.locate(message),
            _ => error.to_string(),
        }
    }
}

/// Restarts the process with `KRB5_CONFIG` set, the only way to tell the library about the file.
fn use_krb5_conf(config: &ServerConfig) {
    if let Some(file) = &config.security.krb5_conf
        && std::env::var_os("KRB5_CONFIG").is_none_or(|var| var != *file)
    {
        let error = std::env::current_exe().map(|program| {
            let mut command = std::process::Command::new(program);
            command
                .args(std::env::args_os().skip(1))
                .env("KRB5_CONFIG", file);
            sys::exec(command)
        });
        // Startup then fails, because the variable does not match.
        let (Ok(error) | Err(error)) = error;
        tracing::error!(%error, "failed to restart with KRB5_CONFIG set");
    }
}

fn init_logging(format: LogFormat) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    // RUST_LOG must not hide the audit log or panics.
    let filter = [AUDIT_TARGET, PANIC_TARGET]
        .iter()
        .fold(filter, |filter, target| {
            let directive = format!("{target}=info").parse();
            filter.add_directive(directive.expect("the directive is valid"))
        });
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(false);
    match format {
        LogFormat::Text => builder.init(),
        LogFormat::Json => {
            builder.json().flatten_event(true).init();
            // The default hook writes plain text.
            std::panic::set_hook(Box::new(|panic| {
                let backtrace = std::backtrace::Backtrace::capture();
                let thread = std::thread::current();
                tracing::error!(target: PANIC_TARGET, thread = thread.name(), %backtrace, "{panic}");
            }));
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    init_logging(arguments.log_format);
    let config = match arguments.server_config() {
        Ok(config) => config,
        Err(status) => return status.into(),
    };
    if arguments.check {
        return check(&arguments, config);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let result = runtime
        .map_err(|error| format!("failed to create the tokio runtime: {error}"))
        .and_then(|runtime| runtime.block_on(serve(&arguments, config)));
    result.unwrap_or_else(|error| {
        tracing::error!("{error}");
        ExitCode::FAILURE
    })
}

fn check(arguments: &Arguments, config: ServerConfig) -> ExitCode {
    let dirs = config.data_dir.iter().chain(&config.data_log_dir);
    let dirs = dirs.flat_map(|dir| [dir.clone(), dir.join("version-2")]);
    let mut errors: Vec<_> = dirs.filter_map(|dir| check_writable(&dir).err()).collect();
    errors.dedup();
    let checked = ZkServerBuilder::from_config(config).check();
    errors.extend(checked.err().map(|error| arguments.describe(&error)));
    for error in &errors {
        tracing::error!("{error}");
    }
    if !errors.is_empty() {
        return EXIT_INVALID_CONFIG.into();
    }
    tracing::info!("the configuration is valid");
    ExitCode::SUCCESS
}

/// Checks that this user can write to the directory `dir`, or create it.
fn check_writable(dir: &Path) -> Result<(), String> {
    let advice = "correct dataDir and dataLogDir, or the directory's owner";
    let existing = dir.ancestors().find(|path| path.exists());
    let existing = existing.unwrap_or_else(|| Path::new("."));
    sys::check_writable(existing)
        .map_err(|reason| format!("cannot write to {}: {reason}; {advice}", existing.display()))
}

async fn serve(arguments: &Arguments, config: ServerConfig) -> Result<ExitCode, String> {
    // Install the handlers first, so that a signal during recovery does not kill the process.
    let signal = sys::shutdown_signal()
        .map_err(|error| format!("failed to install signal handlers: {error}"))?;

    let server = match ZkServerBuilder::from_config(config.clone()).start().await {
        Err(error @ StartError::Security(_)) => {
            tracing::error!("{}", arguments.describe(&error));
            return Ok(EXIT_INVALID_CONFIG.into());
        }
        started => started.map_err(|error| error.to_string())?,
    };
    sys::log_limits();
    // Show the configured IP, because the server reports a wildcard as the loopback address.
    let bound = |configured: Option<SocketAddr>, actual: Option<SocketAddr>| {
        let mut address = configured?;
        address.set_port(actual?.port());
        Some(address.to_string())
    };
    let address = bound(config.client_address, server.addr()).unwrap_or_default();
    tracing::info!(%address, "listening on the client port");
    for (port, configured, actual) in [
        (
            "secure client",
            config.security.secure_address,
            server.secure_addr(),
        ),
        ("admin", config.http.admin_address, server.admin_addr()),
        (
            "metrics",
            config.http.metrics_address,
            server.metrics_addr(),
        ),
        (
            "secure metrics",
            config.http.metrics_tls_address,
            server.metrics_tls_addr(),
        ),
    ] {
        if let Some(address) = bound(configured, actual) {
            tracing::info!(%address, "listening on the {port} port");
        }
    }
    let announce_and_wait = async {
        server.wait_serving().await;
        tracing::info!(%address, "ready to serve clients");
        // Ignore write errors, since stdout may be closed.
        let _ = writeln!(io::stdout(), "ready on {address}");
        std::future::pending().await
    };
    let signal = tokio::select! {
        biased;
        failure = server.failed() => return Err(match failure {
            Some(failure) => format!("exiting after a fatal server error: {failure}"),
            None => "the server stopped unexpectedly".to_owned(),
        }),
        signal = signal => signal?,
        never = announce_and_wait => never,
    };
    tracing::info!("received {signal}; shutting down");
    // `stop` would keep the ports bound, so TCP health checks would pass during a slow shutdown.
    drop(server);
    Ok(ExitCode::SUCCESS)
}
