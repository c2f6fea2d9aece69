//! Parsing of `server.N` lines, which define the ensemble's members and their client addresses.
//!
//! As in Apache ZooKeeper 3.8, a file that lists a single participant configures a standalone
//! server, unless `standaloneEnabled=false` is set. The official container image generates such
//! files. If the `server.N` line includes a client port (after the `;`), that port is used only if
//! the `myid` file in the data directory contains `N`.
//!
//! In all other cases, the `server.N` lines define an ensemble, and `myid` identifies the local
//! member.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use super::diagnostics::ConfigError;
use super::resolve_host;
use super::value::Value;
use zk_auth::text_file;
use zk_proto::Zxid;
use zk_proto::properties::Property;
use zk_zab::MemberConfig;

/// The key prefix of this server's own `server.N` line while the configuration does not list it.
pub(crate) const UNLISTED_KEY: &str = "zkServerLite.unlisted.server.";

/// Returns the version in the suffix of a dynamic configuration file's name, or 0 if it has none.
pub(crate) fn version_of(file: &Path) -> Zxid {
    let suffix = file.extension().and_then(|suffix| suffix.to_str());
    let version = suffix.and_then(|hex| i64::from_str_radix(hex, 16).ok());
    Zxid(version.unwrap_or(0).max(0))
}

/// A parsed `server.N` line.
#[derive(Debug)]
pub(super) struct ServerLine {
    line: usize,
    key: String,
    pub(super) config: MemberConfig,
}

impl ServerLine {
    /// Parses a `server.N` property, where `id` is the `N` from the key.
    pub(super) fn parse(property: &Property, id: &str) -> Result<Self, ConfigError> {
        let config = (id.trim().parse().ok())
            .and_then(|id| MemberConfig::parse(id, property.value.trim()))
            .ok_or_else(|| Value::new(property).invalid(MemberConfig::FORMAT))?;
        Ok(Self {
            line: property.line,
            key: property.key.clone(),
            config,
        })
    }

    /// Resolves the client address in this line, if there is one.
    ///
    /// Only the local member's address is resolved. It is not an error if another member's host
    /// name cannot be resolved.
    fn client_address(&self) -> Result<Option<SocketAddr>, ConfigError> {
        let Some((host, port)) = &self.config.client_address else {
            return Ok(None);
        };
        let address = resolve_host(host, *port).ok_or_else(|| ConfigError::Unresolved {
            line: self.line,
            key: self.key.clone(),
            host: host.clone(),
        });
        address.map(Some)
    }
}

/// Adds `member` to `members`, rejecting duplicate ids and addresses.
pub(super) fn add(members: &mut Vec<ServerLine>, member: ServerLine) -> Result<(), ConfigError> {
    let new = &member.config;
    for other in &*members {
        let problem = if other.config.id == new.id {
            // Members could disagree about the size of the ensemble and elect two leaders.
            format!(
                "has the same server id as {}; remove one of the lines",
                other.key
            )
        } else if other.config.election_address() == new.election_address() {
            format!(
                "has the same host and election port as {}; each member needs a unique address",
                other.key
            )
        } else {
            continue;
        };
        let (line, key) = (member.line, member.key);
        return Err(ConfigError::Invalid(format!(
            "line {line}: {key} {problem}"
        )));
    }
    members.push(member);
    Ok(())
}

/// Returns whether the lines define an ensemble rather than a standalone server.
pub(super) fn is_ensemble(members: &[ServerLine], standalone_disabled: bool) -> bool {
    match members {
        [] => false,
        [member] => member.config.is_observer || standalone_disabled,
        _ => true,
    }
}

/// Reads `myid` and returns the local member and its client address.
///
/// `configured` is the address set by `clientPort` and `clientPortAddress`.
pub(super) fn find_local_member(
    members: &[ServerLine],
    unlisted: Option<&ServerLine>,
    data_dir: &Path,
    configured: Option<SocketAddr>,
) -> Result<(MemberConfig, Option<SocketAddr>), ConfigError> {
    let file = data_dir.join("myid");
    let myid_error = |problem: String| {
        let text = format!(
            "{} {problem}; check that dataDir is mounted, or write this server's id to that file",
            file.display()
        );
        ConfigError::Invalid(text)
    };
    let my_id = read_my_id(&file).map_err(myid_error)?;
    let my_id = my_id.ok_or_else(|| myid_error("does not exist".to_owned()))?;
    let Some(member) = members
        .iter()
        .chain(unlisted)
        .find(|member| Ok(member.config.id.0) == my_id.parse::<i64>())
    else {
        let problem = format!("contains {my_id:?}, which matches no server.N line");
        return Err(myid_error(problem));
    };
    let client = reconcile_client_address(member, configured)?;
    let (quorum_port, election_port) = (member.config.quorum_port, member.config.election_port);
    let is_client_port = |port| port != 0 && client.is_some_and(|client| client.port() == port);
    if quorum_port == election_port || is_client_port(quorum_port) || is_client_port(election_port)
    {
        return Err(ConfigError::Invalid(format!(
            "line {}: {} reuses a port; the quorum, election and client ports must all differ",
            member.line, member.key
        )));
    }
    Ok((member.config.clone(), client))
}

/// Returns the first line of a `myid` file that is not blank, or `None` if the file does not exist.
fn read_my_id(file: &Path) -> Result<Option<String>, String> {
    match text_file::read_lossy(file) {
        Ok(text) => {
            let line = text.trim_start().lines().next().unwrap_or_default();
            Ok(Some(line.trim_end().to_owned()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot be read: {error}")),
    }
}

/// Determines the client address from the `server.N` line and `configured`.
///
/// `configured` is the address set by `clientPort` and `clientPortAddress`. If both sources specify
/// an address, the addresses must match. A wildcard address in `configured` matches any address
/// with the same port.
fn reconcile_client_address(
    member: &ServerLine,
    configured: Option<SocketAddr>,
) -> Result<Option<SocketAddr>, ConfigError> {
    match (member.client_address()?, configured) {
        (Some(client), Some(configured))
            if configured.port() != client.port()
                || !(configured.ip().is_unspecified() || configured.ip() == client.ip()) =>
        {
            Err(ConfigError::Invalid(format!(
                "line {}: {} sets client address {client}, which conflicts with {configured} from \
                 clientPort and clientPortAddress",
                member.line, member.key
            )))
        }
        (client, configured) => Ok(client.or(configured)),
    }
}

/// Returns the client address from a standalone server's `server.N` line.
///
/// Returns `None` if this server has no such line or the line has no client address. `configured`
/// is the address set by `clientPort` and `clientPortAddress`.
pub(super) fn standalone_address(
    members: &[ServerLine],
    data_dir: &Path,
    configured: Option<SocketAddr>,
) -> Result<Option<SocketAddr>, ConfigError> {
    let Some(member) = members
        .first()
        .filter(|member| member.config.client_address.is_some())
    else {
        return Ok(None);
    };
    let file = data_dir.join("myid");
    let myid_error = |problem: String| ConfigError::MyId {
        line: member.line,
        key: member.key.clone(),
        problem: format!("{} {problem}", file.display()),
    };
    let problem = match read_my_id(&file).map_err(myid_error)? {
        None => "does not exist".to_owned(),
        Some(text) => match text.parse::<i64>() {
            Ok(id) if id == member.config.id.0 => {
                return reconcile_client_address(member, configured);
            }
            Ok(id) => format!("contains {id}"),
            Err(_) => {
                return Err(myid_error(format!(
                    "contains {text:?}, which is not a number"
                )));
            }
        },
    };
    // Without `clientPort`, Apache ZooKeeper would start with no client port at all.
    configured.map(|_| None).ok_or_else(|| myid_error(problem))
}
