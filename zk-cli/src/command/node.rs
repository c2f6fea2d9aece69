//! One node: read it, write it, create and delete it.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::Args;
use zk_client::CreateMode;

use crate::arguments::parse_duration;
use crate::failure::Failure;
use crate::hold::{SessionHold, Signals, run_while_held};
use crate::input::STDIO_PATH;
use crate::output::{Output, view};
use crate::permissions::parse_acl;
use crate::session::Session;
use crate::watches::{WatchKind, report_watch};

/// Print a node's data, byte for byte
///
/// On a terminal a line end is added. In JSON, data that is no UTF-8 text is in the field
/// "data_base64". With -w this waits for the next change, and prints a line for it, as zk watch does.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk get /app/config > config.toml"
)]
pub(crate) struct Get {
    /// The node
    path: String,
    /// Show its metadata, too
    #[arg(short)]
    stat: bool,
    /// Then tell when the data or the node changes
    #[arg(short)]
    watch: bool,
    /// Print the data in base64
    #[arg(short, conflicts_with = "hex")]
    base64: bool,
    /// Print the data as a dump, in hexadecimal numbers and letters
    #[arg(short = 'x')]
    hex: bool,
}

impl Get {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let get = session.client()?.get_data(&self.path);
        let (node, watch) = match self.watch {
            true => get.watch().await.map(|(node, watch)| (node, Some(watch)))?,
            false => (get.await?, None),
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
        report_watch(watch, WatchKind::Data, session, output).await
    }
}

/// What a node is to hold.
#[derive(Debug, Args)]
struct DataArguments {
    /// The data
    #[arg(allow_negative_numbers = true)]
    data: Option<OsString>,
    /// Read the data from this file instead; - is standard input
    #[arg(short, long, value_name = "FILE", conflicts_with = "data")]
    file: Option<PathBuf>,
}

impl DataArguments {
    fn reads_stdin(&self) -> bool {
        self.file.as_deref() == Some(Path::new(STDIO_PATH))
    }

    /// Blocks until the file is read: nothing else is to be done meanwhile.
    fn read(self) -> Result<Option<Bytes>, Failure> {
        let Some(file) = self.file else {
            return Ok(self.data.map(|data| data.into_vec().into()));
        };
        let result = if file == Path::new(STDIO_PATH) {
            let mut data = Vec::new();
            io::stdin().lock().read_to_end(&mut data).map(|_| data)
        } else {
            std::fs::read(&file)
        };
        let data = result.map_err(|error| {
            let file = file.display();
            Failure::new(format!("{file} cannot be read: {error}; name another file"))
        })?;
        Ok(Some(data.into()))
    }
}

/// Replace a node's data
#[derive(Debug, Args)]
#[command(after_help = "Example: zk set /app/config --file config.toml")]
pub(crate) struct Set {
    /// The node
    path: String,
    #[command(flatten)]
    data: DataArguments,
    /// Only if this is the data's version
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
    /// Show the node's metadata afterwards
    #[arg(short)]
    stat: bool,
    /// The data are written in base64
    #[arg(short)]
    base64: bool,
}

impl Set {
    pub(super) fn reads_stdin(&self) -> bool {
        self.data.reads_stdin()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let Some(data) = self.data.read()? else {
            return Err(Failure::usage(
                "set needs data; write it behind the path, \"\" for none, or name a --file",
            ));
        };
        let data = match self.base64 {
            true => decode_base64(&data)?,
            false => data,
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

/// Bytes of text that stands for others. Line ends do not count: tools write them.
fn decode_base64(text: &[u8]) -> Result<Bytes, Failure> {
    let encoded = text.iter().filter(|byte| !byte.is_ascii_whitespace());
    let decoded = BASE64.decode(encoded.copied().collect::<Vec<_>>());
    decoded.map(Bytes::from).map_err(|error| {
        let message =
            format!("the data are not in base64: {error}; without -b they are taken as they are");
        Failure::usage(message)
    })
}

/// Create a node, and print its path
///
/// An ephemeral node is there as long as its session. So with -e this goes on until standard input
/// ends or a signal comes, or until a command that follows -- has ended: the node shows that the
/// command runs. In zk shell the node is there until the shell ends.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk create -e /app/workers/$HOSTNAME ready -- ./worker"
)]
pub(crate) struct Create {
    /// The node
    path: String,
    #[command(flatten)]
    data: DataArguments,
    /// Who may do what with it, as setAcl takes it [default: everybody everything]
    #[arg(value_name = "ACL")]
    acl: Option<String>,
    /// The same, with --file
    #[arg(long = "acl", value_name = "ACL", conflicts_with = "acl")]
    acl_of_file: Option<String>,
    /// Create missing parents, too
    #[arg(short)]
    parents: bool,
    /// Delete the node when this ends
    #[arg(short, conflicts_with = "container")]
    ephemeral: bool,
    /// Append a number to the name that no other child gets
    #[arg(short, conflicts_with = "container")]
    sequential: bool,
    /// Let the server delete the node some time after its last child was deleted
    #[arg(short)]
    container: bool,
    /// Let the server delete the node when its data was not set for so many milliseconds and it has no children
    #[arg(short, value_name = "MS", value_parser = parse_ttl, conflicts_with_all = ["ephemeral", "container"])]
    ttl: Option<Duration>,
    /// The command that the ephemeral node belongs to
    #[arg(last = true, value_name = "CMD", requires = "ephemeral")]
    command: Vec<OsString>,
}

/// Milliseconds, as `zkCli.sh` takes them, or a time with a unit.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(ms) => Ok(Duration::from_millis(ms)),
        Err(_) => parse_duration(text)
            .map_err(|_| "a time to live is written 5000 (milliseconds), 5s or 2h".to_owned()),
    }
}

impl Create {
    /// What the node is held for.
    pub(super) fn child_command(&self) -> &[OsString] {
        &self.command
    }

    pub(super) fn reads_stdin(&self) -> bool {
        self.data.reads_stdin()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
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
        if let Some(acl) = self.acl.or(self.acl_of_file) {
            let acl = parse_acl(&acl).map_err(|reason| {
                let hint = "data with spaces need quotation marks";
                Failure::usage(format!(
                    "{reason}; {hint}, and an access list can follow them"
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
        let outcome = run_while_held(
            client.session_timeout(),
            node,
            &self.command,
            &mut signals,
            output,
            &view,
        )
        .await?;
        outcome.into_exit_status(path)
    }
}

/// Delete a node that has no children
#[derive(Debug, Args)]
#[command(after_help = "Example: zk delete -v 3 /app/config")]
pub(crate) struct Delete {
    /// The node
    path: String,
    /// Only if this is its data's version
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
}

impl Delete {
    pub(super) async fn run(self, session: &Session) -> Result<(), Failure> {
        let mut delete = session.client()?.delete(&self.path);
        if let Some(version) = self.version {
            delete = delete.version(version);
        }
        Ok(delete.await?)
    }
}

/// Delete a node and all nodes below it
#[derive(Debug, Args)]
#[command(after_help = "Example: zk deleteall /app/old")]
pub(crate) struct DeleteAll {
    /// The node
    path: String,
    /// Delete no more than so many nodes in one transaction [default: 256]
    #[arg(short, value_name = "NODES", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
}

impl DeleteAll {
    pub(super) async fn run(self, session: &Session) -> Result<(), Failure> {
        let mut delete = session.client()?.delete(&self.path).with_children();
        if let Some(nodes) = self.batch {
            delete = delete.batch(nodes as usize);
        }
        Ok(delete.await?)
    }
}

/// Show a node's metadata
#[derive(Debug, Args)]
#[command(after_help = "Example: zk stat /app/config")]
pub(crate) struct StatCommand {
    /// The node
    path: String,
    /// Then tell when the data or the node changes
    #[arg(short)]
    watch: bool,
}

impl StatCommand {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let path = self.path.as_str();
        let exists = session.client()?.exists(path);
        let (stat, watch) = match self.watch {
            true => exists
                .watch()
                .await
                .map(|(stat, watch)| (stat, Some(watch)))?,
            false => (exists.await?, None),
        };
        let Some(stat) = stat else {
            if session.watches().is_some() {
                // A shell tells when there is one.
                report_watch(watch, WatchKind::Data, session, output).await?;
            }
            return Err(Failure::no_node(path));
        };
        output.print(&view::NodeStat { path, stat })?;
        report_watch(watch, WatchKind::Data, session, output).await
    }
}

/// Wait until the server that answers knows all that was written before
///
/// Reads of other commands may be answered by another server. In a script, name one server to all
/// of them.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk sync /app")]
pub(crate) struct Sync {
    /// Any node
    path: String,
}

impl Sync {
    pub(super) async fn run(self, session: &Session) -> Result<(), Failure> {
        Ok(session.client()?.sync(&self.path).await?)
    }
}
