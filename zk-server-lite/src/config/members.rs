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

use super::client_ports::{ClientPort, ClientPorts};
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

    /// Combines this line's client addresses with those that the `clientPort` and
    /// `secureClientPort` keys have `configured`.
    fn client_ports(&self, configured: ClientPorts) -> Result<ClientPorts, ConfigError> {
        Ok(ClientPorts {
            plaintext: self.client_address(ClientPort::Plaintext, configured.plaintext)?,
            secure: self.client_address(ClientPort::Secure, configured.secure)?,
        })
    }

    /// If both this line and `configured` have an address for `kind`, they must match. A wildcard
    /// address in `configured` matches any address with the same port.
    ///
    /// Only the local member's addresses are resolved. It is not an error if another member's host
    /// name cannot be resolved.
    fn client_address(
        &self,
        kind: ClientPort,
        configured: Option<SocketAddr>,
    ) -> Result<Option<SocketAddr>, ConfigError> {
        let Some((host, port)) = kind.address_in(&self.config) else {
            return Ok(configured);
        };
        let address = resolve_host(host, *port).ok_or_else(|| ConfigError::Unresolved {
            line: self.line,
            key: self.key.clone(),
            host: host.clone(),
        })?;
        if let Some(configured) = configured
            && (configured.port() != address.port()
                || !(configured.ip().is_unspecified() || configured.ip() == address.ip()))
        {
            let [port_key, host_key] = kind.keys();
            return Err(ConfigError::Invalid(format!(
                "line {}: {} sets client address {address}, which conflicts with {configured} from \
                 {port_key} and {host_key}",
                self.line, self.key
            )));
        }
        Ok(Some(address))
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

/// Reads `myid` and returns the local member and its client addresses, including the `configured`
/// ones.
pub(super) fn find_local_member(
    members: &[ServerLine],
    unlisted: Option<&ServerLine>,
    data_dir: &Path,
    configured: ClientPorts,
) -> Result<(MemberConfig, ClientPorts), ConfigError> {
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
    let client = member.client_ports(configured)?;
    let (quorum_port, election_port) = (member.config.quorum_port, member.config.election_port);
    let is_peer_port = |address: SocketAddr| {
        address.port() != 0 && [quorum_port, election_port].contains(&address.port())
    };
    if quorum_port == election_port
        || client.plaintext.is_some_and(is_peer_port)
        || member.config.secure_client_address.is_some() && client.secure.is_some_and(is_peer_port)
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

/// Returns a standalone server's client addresses: the `configured` ones, and those in its
/// `server.N` line if it has one.
pub(super) fn standalone_ports(
    members: &[ServerLine],
    data_dir: &Path,
    configured: ClientPorts,
) -> Result<ClientPorts, ConfigError> {
    let Some(member) = members
        .first()
        .filter(|member| member.config.has_client_address())
    else {
        return Ok(configured);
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
            Ok(id) if id == member.config.id.0 => return member.client_ports(configured),
            Ok(id) => format!("contains {id}"),
            Err(_) => {
                return Err(myid_error(format!(
                    "contains {text:?}, which is not a number"
                )));
            }
        },
    };
    // Without `clientPort`, Apache ZooKeeper would start with no client port at all.
    let is_secure_only = member.config.client_address.is_none() && configured.secure.is_some();
    if configured.plaintext.is_some() || is_secure_only {
        Ok(configured)
    } else {
        Err(myid_error(problem))
    }
}
