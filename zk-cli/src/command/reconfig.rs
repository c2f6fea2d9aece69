//! `reconfig`: other members of the ensemble, while it runs.

use std::path::PathBuf;

use clap::{ArgGroup, Args};

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// Change the members of the ensemble while it runs, and print them
///
/// A server is written as in the configuration file, without "server.": 4=zk4:2888:3888;2181. The
/// servers need reconfigEnabled=true, and you the permission to write /zookeeper/config. The servers of
/// this project refuse: add --members to the configuration files, and restart them one by one.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    group = ArgGroup::new("change").required(true).multiple(true).args(["add", "remove", "members", "file"]),
    after_help = "Example: zk --auth digest:super:secret reconfig --add '4=zk4:2888:3888;2181'"
)]
pub(crate) struct Reconfig {
    /// Servers that join, or that have other addresses from now on
    #[arg(long, value_name = "ID=ADDRESSES", value_delimiter = ',')]
    add: Vec<String>,
    /// Numbers of servers that leave
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    remove: Vec<String>,
    /// All servers from now on
    #[arg(long, value_name = "ID=ADDRESSES", value_delimiter = ',', conflicts_with_all = ["add", "remove", "file"])]
    members: Vec<String>,
    /// A file with all servers from now on, such as zoo.cfg.dynamic
    #[arg(long, value_name = "FILE", conflicts_with_all = ["add", "remove"])]
    file: Option<PathBuf>,
    /// Only if the configuration has this version, as config shows it
    #[arg(short, value_name = "VERSION", value_parser = parse_version)]
    version: Option<i64>,
    /// Show the metadata of the configuration, too
    #[arg(short)]
    stat: bool,
}

/// It is written in hexadecimal.
fn parse_version(text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    i64::from_str_radix(digits, 16)
        .map_err(|_| "a version is written as config shows it, such as 100000003".to_owned())
}

/// As the servers read them, whether or not the user has written `server.` before the number.
fn format_servers(servers: &[String]) -> String {
    let servers = servers
        .iter()
        .map(|server| match server.starts_with("server.") {
            true => server.clone(),
            false => format!("server.{server}"),
        });
    servers.collect::<Vec<_>>().join(",")
}

impl Reconfig {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let mut reconfig = session.client()?.reconfig();
        if let Some(file) = &self.file {
            reconfig = reconfig.members(read_servers(file)?);
        }
        if !self.members.is_empty() {
            reconfig = reconfig.members(format_servers(&self.members));
        }
        if !self.add.is_empty() {
            reconfig = reconfig.joining(format_servers(&self.add));
        }
        if !self.remove.is_empty() {
            reconfig = reconfig.leaving(self.remove.join(","));
        }
        if let Some(version) = self.version {
            reconfig = reconfig.from_config(version);
        }
        let node = reconfig.await?;
        Ok(output.print(&view::Data {
            path: "/zookeeper/config",
            data: &node.data,
            encoding: view::Encoding::Raw,
            stat: self.stat.then_some(node.stat),
        })?)
    }
}

/// The lines of a configuration file that name servers.
fn read_servers(file: &PathBuf) -> Result<String, Failure> {
    let text = std::fs::read_to_string(file).map_err(|error| {
        let file = file.display();
        Failure::new(format!("{file} cannot be read: {error}; name another file"))
    })?;
    let lines = text.lines().map(str::trim);
    let servers: Vec<_> = lines.filter(|line| line.starts_with("server.")).collect();
    if servers.is_empty() {
        let message = "has no line that begins with server.; name the file with the members";
        return Err(Failure::usage(format!("{} {message}", file.display())));
    }
    Ok(servers.join(","))
}
