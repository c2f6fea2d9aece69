//! Basic node commands: `get`, `set`, `create`, `delete`, `deleteall`, `stat` and `sync`.

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::Args;
use zk_client::CreateMode;

use crate::failure::Failure;
use crate::hold::{SessionHold, Signals, run_while_held};
use crate::input::STDIO_PATH;
use crate::output::{Output, view};
use crate::permissions::parse_acl;
use crate::session::Session;
use crate::values::parse_duration;
use crate::watches::{WatchKind, report_watch};

/// Print a node's data
///
/// The data is written byte for byte, with a newline added only on a terminal. In JSON output, data
/// that is not valid UTF-8 goes in the "data_base64" field. With -w, waits for the next change and
/// prints it in the format of zk watch.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk get /app/config > config.toml"
)]
pub(crate) struct Get {
    /// Path of the node
    path: String,
    /// Also print the node's stat
    #[arg(short)]
    stat: bool,
    /// Set a watch and report the next change to the node
    #[arg(short)]
    watch: bool,
    /// Print the data as base64
    #[arg(short, conflicts_with = "hex")]
    base64: bool,
    /// Print the data as a hex dump
    #[arg(short = 'x')]
    hex: bool,
}

impl Get {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let get = session.client()?.get_data(&self.path);
        let (node, watch) = if self.watch {
            get.watch().await.map(|(node, watch)| (node, Some(watch)))?
        } else {
            (get.await?, None)
        };
        output.print(&view::Data {
            path: &self.path,
            data: &node.data,
            encoding: match (self.base64, self.hex) {
                (true, _) => view::Encoding::Base64,
                (_, true) => view::Encoding::HexDump,
                _ => view::Encoding::Raw,
            },
            stat: self.stat.then_some(node.stat),
        })?;
        report_watch(watch, WatchKind::Data, session.watches(), output).await
    }
}

/// Arguments that specify a node's data, either directly or in a file.
#[derive(Debug, Args)]
struct DataArguments {
    /// Data to store in the node
    #[arg(allow_negative_numbers = true)]
    data: Option<OsString>,
    /// Read the data from a file (- for stdin)
    #[arg(short, long, value_name = "FILE", conflicts_with = "data")]
    file: Option<PathBuf>,
}

impl DataArguments {
    fn reads_stdin(&self) -> bool {
        self.file.as_deref() == Some(Path::new(STDIO_PATH))
    }

    /// Returns the data, or `None` if no data was given.
    ///
    /// The file is read with blocking I/O. This is harmless, because no other work has started yet.
    fn read(self) -> Result<Option<Bytes>, Failure> {
        let Some(file) = self.file else {
            return Ok(self.data.map(|data| data.into_encoded_bytes().into()));
        };
        let result = if file == Path::new(STDIO_PATH) {
            let mut data = Vec::new();
            io::stdin().lock().read_to_end(&mut data).map(|_| data)
        } else {
            std::fs::read(&file)
        };
        let data = result.map_err(|error| {
            let file = file.display();
            Failure::new(format!("failed to read {file}: {error}"))
        })?;
        Ok(Some(data.into()))
    }
}

/// Set a node's data
#[derive(Debug, Args)]
#[command(after_help = "Example: zk set /app/config --file config.toml")]
pub(crate) struct Set {
    /// Path of the node
    path: String,
    #[command(flatten)]
    data: DataArguments,
    /// Expected data version; fail if the node has a different version
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
    /// Print the node's stat after the update
    #[arg(short)]
    stat: bool,
    /// Decode the data from base64
    #[arg(short)]
    base64: bool,
}

impl Set {
    pub(crate) fn reads_stdin(&self) -> bool {
        self.data.reads_stdin()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let Some(data) = self.data.read()? else {
            return Err(Failure::usage(
                "no data given; pass it after the path (\"\" for empty data) or use --file",
            ));
        };
        let data = if self.base64 {
            decode_base64(&data)?
        } else {
            data
        };
        let mut set = session.client()?.set_data(&self.path, data);
        if let Some(version) = self.version {
            set = set.version(version);
        }
        Ok(output.print(&view::Written {
            path: &self.path,
            stat: set.await?,
            show_stat: self.stat,
        })?)
    }
}

/// Decodes base64, ignoring whitespace because encoders often wrap their output.
fn decode_base64(text: &[u8]) -> Result<Bytes, Failure> {
    let encoded = text.iter().filter(|byte| !byte.is_ascii_whitespace());
    let decoded = BASE64.decode(encoded.copied().collect::<Vec<_>>());
    decoded.map(Bytes::from).map_err(|error| {
        let message =
            format!("the data is not valid base64: {error}; omit -b to store it unchanged");
        Failure::usage(message)
    })
}

/// Create a node and print its path
///
/// An ephemeral node (-e) is deleted when its session ends, so zk keeps running until you close
/// stdin or interrupt zk. If you give a command after --, the node exists for as long as that
/// command runs. In zk shell, the node exists until the shell exits.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk create -e /app/workers/$HOSTNAME ready -- ./worker"
)]
pub(crate) struct Create {
    /// Path of the node
    path: String,
    #[command(flatten)]
    data: DataArguments,
    /// ACL of the node, in setAcl format [default: world:anyone:cdrwa]
    #[arg(value_name = "ACL")]
    acl: Option<String>,
    /// ACL of the node; replaces the ACL argument when --file is used
    #[arg(long = "acl", value_name = "ACL", conflicts_with = "acl")]
    acl_option: Option<String>,
    /// Create missing parent nodes
    #[arg(short)]
    parents: bool,
    /// Create an ephemeral node, which is deleted when zk exits
    #[arg(short, conflicts_with = "container")]
    ephemeral: bool,
    /// Create a sequential node, with a unique number appended to its name
    #[arg(short, conflicts_with = "container")]
    sequential: bool,
    /// Create a container node
    ///
    /// The server eventually deletes the node after its last child is removed.
    #[arg(short)]
    container: bool,
    /// Create a node with this time to live (TTL), in milliseconds
    ///
    /// The node expires if it has no children and is not modified within the TTL.
    #[arg(short, value_name = "MS", value_parser = parse_ttl, conflicts_with_all = ["ephemeral", "container"])]
    ttl: Option<Duration>,
    /// Command to run while the ephemeral node exists
    #[arg(last = true, value_name = "CMD", requires = "ephemeral")]
    command: Vec<OsString>,
}

/// Parses a TTL given as plain milliseconds, as in `zkCli.sh`, or as a duration with a unit.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(ms) => Ok(Duration::from_millis(ms)),
        Err(_) => parse_duration(text)
            .map_err(|reason| format!("{reason}; a plain number is in milliseconds")),
    }
}

impl Create {
    pub(crate) fn child_command(&self) -> &[OsString] {
        &self.command
    }

    pub(crate) fn reads_stdin(&self) -> bool {
        self.data.reads_stdin()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = session.client()?;
        let data = self.data.read()?.unwrap_or_default();
        let mode = match (self.ephemeral, self.sequential, self.ttl) {
            _ if self.container => CreateMode::Container,
            (true, false, _) => CreateMode::Ephemeral,
            (true, true, _) => CreateMode::EphemeralSequential,
            (false, false, None) => CreateMode::Persistent,
            (false, true, None) => CreateMode::PersistentSequential,
            (false, false, Some(_)) => CreateMode::PersistentWithTtl,
            (false, true, Some(_)) => CreateMode::PersistentSequentialWithTtl,
        };
        let mut create = client.create(&self.path, data).mode(mode);
        if let Some(ttl) = self.ttl {
            create = create.ttl(ttl);
        }
        if let Some(acl) = self.acl.or(self.acl_option) {
            let acl = parse_acl(&acl).map_err(|reason| {
                let hint = "quote data that contains spaces";
                Failure::usage(format!(
                    "{reason}; {hint}, because the argument after the data is parsed as an ACL"
                ))
            })?;
            create = create.acl(acl);
        }
        if self.parents {
            create = create.with_parents();
        }
        let created = create.await?;
        let path = created.path.as_str();
        let view = view::NodePath {
            path,
            stat: created.stat,
        };
        let outlives_command = !self.ephemeral || session.watches().is_some();
        if outlives_command && self.command.is_empty() {
            output.print(&view)?;
            return Ok(0);
        }
        let token = created.stat.czxid.0.cast_unsigned();
        let tokens = vec![(path.to_owned(), token)];
        let node = SessionHold::new(client, created.stat.ephemeral_owner, tokens).await;
        let mut signals = Signals::install(&self.command)?;
        let outcome =
            run_while_held(client, node, &self.command, &mut signals, output, &view).await?;
        outcome.into_exit_status(path)
    }
}

/// Delete a node that has no children
#[derive(Debug, Args)]
#[command(after_help = "Example: zk delete -v 3 /app/config")]
pub(crate) struct Delete {
    /// Path of the node
    path: String,
    /// Expected data version; fail if the node has a different version
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
}

impl Delete {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        let mut delete = session.client()?.delete(&self.path);
        if let Some(version) = self.version {
            delete = delete.version(version);
        }
        Ok(delete.await?)
    }
}

/// Delete a node and all its descendants
#[derive(Debug, Args)]
#[command(after_help = "Example: zk deleteall /app/old")]
pub(crate) struct DeleteAll {
    /// Root of the subtree to delete
    path: String,
    /// Maximum number of nodes to delete per transaction [default: 256]
    #[arg(short, value_name = "NODES", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
}

impl DeleteAll {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        let mut delete = session.client()?.delete(&self.path).with_children();
        if let Some(nodes) = self.batch {
            delete = delete.batch(nodes as usize);
        }
        Ok(delete.await?)
    }
}

/// Print a node's stat (versions, zxids, timestamps and sizes)
#[derive(Debug, Args)]
#[command(after_help = "Example: zk stat /app/config")]
pub(crate) struct StatCommand {
    /// Path of the node
    path: String,
    /// Set a watch and report the next change to the node
    #[arg(short)]
    watch: bool,
}

impl StatCommand {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let path = self.path.as_str();
        let exists = session.client()?.exists(path);
        let (stat, watch) = if self.watch {
            exists
                .watch()
                .await
                .map(|(stat, watch)| (stat, Some(watch)))?
        } else {
            (exists.await?, None)
        };
        let Some(stat) = stat else {
            if session.watches().is_some() {
                // In the shell, keep the watch so that the node's creation is reported.
                report_watch(watch, WatchKind::Data, session.watches(), output).await?;
            }
            return Err(Failure::no_node(path));
        };
        output.print(&view::NodeStat { path, stat })?;
        report_watch(watch, WatchKind::Data, session.watches(), output).await
    }
}

/// Wait for the connected server to catch up with the leader
///
/// Later zk commands may connect to a different server. In a script, specify exactly one server,
/// and use it for both the sync and the reads that follow.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk sync /app")]
pub(crate) struct Sync {
    /// Path of any node
    path: String,
}

impl Sync {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        Ok(session.client()?.sync(&self.path).await?)
    }
}
