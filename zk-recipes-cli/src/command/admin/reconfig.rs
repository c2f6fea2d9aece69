//! The `reconfig` command, which changes the membership of a running ensemble.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use zk_auth::text_file;
use zk_proto::properties::{self, Property};

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// Change the membership of a running ensemble
///
/// Prints the new configuration. Specify each server as in the configuration file, without the
/// "server." prefix: 4=zk4:2888:3888;2181. Requires reconfigEnabled=true on the servers and write
/// permission on /zookeeper/config.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    group = ArgGroup::new("change").required(true).multiple(true).args(["add", "remove", "members", "file"]),
    after_help = "Example: zk --auth digest:super:secret reconfig --add '4=zk4:2888:3888;2181'"
)]
pub(crate) struct Reconfig {
    /// Servers to add, or new addresses for existing servers
    #[arg(long, value_name = "ID=ADDRESSES", value_delimiter = ',')]
    add: Vec<String>,
    /// IDs of the servers to remove
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    remove: Vec<i64>,
    /// Replace the membership with these servers
    #[arg(long, value_name = "ID=ADDRESSES", value_delimiter = ',', conflicts_with_all = ["add", "remove", "file"])]
    members: Vec<String>,
    /// Replace the membership with the servers in a file (zoo.cfg.dynamic)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["add", "remove"])]
    file: Option<PathBuf>,
    /// Expected configuration version, as printed by the config command
    #[arg(short, value_name = "VERSION", value_parser = parse_version)]
    version: Option<i64>,
    /// Also print the stat of the configuration node
    #[arg(short)]
    stat: bool,
}

/// Parses a hexadecimal configuration version.
fn parse_version(text: &str) -> Result<i64, String> {
    let digits = text.trim_prefix("0x");
    i64::from_str_radix(digits, 16).map_err(|_| {
        "expected a hexadecimal version as printed by `config`, such as 100000003".to_owned()
    })
}

/// Returns whether `line` defines a member, or a group or weight of a hierarchical quorum.
fn is_config_line(line: &str) -> bool {
    ["server.", "group.", "weight."]
        .iter()
        .any(|key| line.starts_with(key))
}

/// Joins server specifications with commas, adding the `server.` prefix where it is missing.
fn format_servers(servers: &[String]) -> String {
    let servers = servers.iter().map(|server| {
        if is_config_line(server) {
            server.clone()
        } else {
            format!("server.{server}")
        }
    });
    servers.collect::<Vec<_>>().join(",")
}

impl Reconfig {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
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
            let ids: Vec<_> = self.remove.iter().map(i64::to_string).collect();
            reconfig = reconfig.leaving(ids.join(","));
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

/// Reads the membership lines of a dynamic configuration file and joins them with commas.
///
/// Any other line is an error, because skipping a misspelled one would remove that member.
fn read_servers(file: &Path) -> Result<String, Failure> {
    let text = text_file::read_lossy(file).map_err(|error| {
        let file = file.display();
        Failure::new(format!("failed to read {file}: {error}"))
    })?;
    let invalid = |problem: String| {
        Failure::usage(format!(
            "{}: {problem}; nothing was changed",
            file.display()
        ))
    };
    let properties = properties::parse(&text).map_err(|error| invalid(error.to_string()))?;
    let mut servers = Vec::new();
    for (index, Property { line, key, value }) in properties.iter().enumerate() {
        if key == "version" {
            continue;
        }
        // Omit the line, because a zoo.cfg can contain passwords.
        if !is_config_line(key) {
            return Err(invalid(format!(
                "line {line}: expected server.N, group.N, weight.N or version, in lower case"
            )));
        }
        if let Some(first) = properties[..index].iter().find(|other| other.key == *key) {
            let first = first.line;
            return Err(invalid(format!("line {line}: {key} repeats line {first}")));
        }
        servers.push(format!("{key}={}", value.trim()));
    }
    if servers.is_empty() {
        let message =
            "contains no server.N lines; specify the file that lists the ensemble members";
        return Err(Failure::usage(format!("{} {message}", file.display())));
    }
    Ok(servers.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_weights_are_sent_with_the_servers() {
        let expected = "server.1=a:1:2;3,group.1=1,weight.1=2";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, expected.replace(',', "\n") + "\nversion=1a").unwrap();
        assert_eq!(read_servers(file.path()).ok().unwrap(), expected);
        let members = ["1=a:1:2;3", "group.1=1", "weight.1=2"].map(String::from);
        assert_eq!(format_servers(&members), expected);
    }

    #[test]
    fn file_is_read_however_it_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}server.1=a:1:2 \r\n\r\n# Zürich\r\n  server.2 = b:1:2\r\n";
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = b"# Z\xfcrich\nserver.1=a:1:2\nserver.2=b:1:2".to_vec();
        for bytes in [text.into(), utf16, latin1] {
            std::fs::write(&file, bytes).unwrap();
            let servers = read_servers(file.path()).unwrap();
            assert_eq!(servers, "server.1=a:1:2,server.2=b:1:2");
        }
    }

    #[test]
    fn line_that_would_drop_a_member_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for line in [
            "Server.2=b:1:2",
            "2=b:1:2",
            "sever.2=b:1:2",
            "server.1=b:1:2",
        ] {
            std::fs::write(&file, format!("server.1=a:1:2\n{line}")).unwrap();
            let failure = read_servers(file.path()).unwrap_err();
            assert!(failure.message().contains("line 2: "), "{failure:?}");
        }
    }
}
