//! The two ports on which a server can listen for clients.

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};

use zk_zab::MemberConfig;

use super::{ServerConfig, TlsMode};

/// One of the two client ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClientPort {
    /// The port that accepts plaintext, and with `client.portUnification` also TLS.
    Plaintext,
    /// The port that requires TLS.
    Secure,
}

impl ClientPort {
    pub(crate) const BOTH: [Self; 2] = [Self::Plaintext, Self::Secure];

    /// Returns the `zoo.cfg` keys of the port number and of the host.
    pub(crate) fn keys(self) -> [&'static str; 2] {
        match self {
            Self::Plaintext => ["clientPort", "clientPortAddress"],
            Self::Secure => ["secureClientPort", "secureClientPortAddress"],
        }
    }

    /// Returns the host and number of this port in a `server.N` line.
    pub(crate) fn address_in(self, line: &MemberConfig) -> Option<&(String, u16)> {
        match self {
            Self::Plaintext => line.client_address.as_ref(),
            Self::Secure => line.secure_client_address.as_ref(),
        }
    }
}

impl fmt::Display for ClientPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plaintext => "client port",
            Self::Secure => "secure client port",
        })
    }
}

/// The address of each client port, or `None` if it is closed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClientPorts {
    pub(crate) plaintext: Option<SocketAddr>,
    pub(crate) secure: Option<SocketAddr>,
}

impl ClientPorts {
    pub(crate) fn of(config: &ServerConfig) -> Self {
        if config.security.client_tls == TlsMode::Required {
            Self {
                plaintext: None,
                secure: config.client_address,
            }
        } else {
            Self {
                plaintext: config.client_address,
                secure: config.security.secure_address,
            }
        }
    }

    /// Returns the address that [`ServerConfig::client_address`] stands for.
    pub(crate) fn main(self) -> Option<SocketAddr> {
        self.plaintext.or(self.secure)
    }
}

impl Index<ClientPort> for ClientPorts {
    type Output = Option<SocketAddr>;

    fn index(&self, port: ClientPort) -> &Self::Output {
        match port {
            ClientPort::Plaintext => &self.plaintext,
            ClientPort::Secure => &self.secure,
        }
    }
}

impl IndexMut<ClientPort> for ClientPorts {
    fn index_mut(&mut self, port: ClientPort) -> &mut Self::Output {
        match port {
            ClientPort::Plaintext => &mut self.plaintext,
            ClientPort::Secure => &mut self.secure,
        }
    }
}
