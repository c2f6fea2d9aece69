//! TLS for client connections, as a transformation of bytes. The caller does the I/O.

use std::io::{self, BufRead as _, Write};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use zk_auth::tls::rustls::{CertificateError, Error, ServerConfig, ServerConnection};
use zk_auth::tls::{Setting, Side, TlsContext, TlsError, TlsSettings, explain, subject};

use super::handshake::{HandshakeFailure, HandshakeStep, Progress};
use crate::config::{OneSidedStores, SecurityConfig};

/// The maximum amount of plaintext to encrypt for one write, which bounds the buffered ciphertext.
const MAX_WRITE_BYTES: usize = 64 << 10;

/// Formats an error in the TLS settings under `prefix`, such as `ssl.`.
pub(crate) fn blame(config: &SecurityConfig, prefix: &str, error: &TlsError) -> String {
    let suffix = match error.setting {
        Setting::KeyStore => "keyStore.location",
        Setting::TrustStore => "trustStore.location",
        Setting::Crl => "crl.location",
        Setting::Algorithms => "ciphersuites",
    };
    config.blame(&[prefix, suffix].concat(), error)
}

/// The TLS settings under a prefix, for one side of a connection.
#[derive(PartialEq)]
pub(crate) struct SideSettings {
    prefix: &'static str,
    settings: TlsSettings,
    /// The setting that a one-sided store has replaced, and the start of that store's keys.
    replaced: Option<(Setting, &'static str)>,
}

impl SideSettings {
    /// As in Apache ZooKeeper, a one-sided store without a location leaves the shared one in use.
    pub(crate) fn new(
        prefix: &'static str,
        shared: &TlsSettings,
        stores: &OneSidedStores,
        side: Side,
    ) -> Self {
        let mut settings = shared.clone();
        let replaced = match side {
            Side::Client if stores.client_key_store.location.is_some() => {
                settings.key_store = stores.client_key_store.clone();
                Some((Setting::KeyStore, "client."))
            }
            Side::Server if stores.server_trust_store.location.is_some() => {
                settings.trust_store = stores.server_trust_store.clone();
                Some((Setting::TrustStore, "server."))
            }
            _ => None,
        };
        Self {
            prefix,
            settings,
            replaced,
        }
    }

    pub(crate) fn load(&self, config: &SecurityConfig) -> Result<TlsContext, String> {
        TlsContext::load(&self.settings).map_err(|error| self.blame(config, &error))
    }

    pub(crate) fn blame(&self, config: &SecurityConfig, error: &TlsError) -> String {
        let infix = match self.replaced {
            Some((setting, infix)) if setting == error.setting => infix,
            _ => "",
        };
        blame(config, &[self.prefix, infix].concat(), error)
    }
}

/// Performs the server's side of TLS handshakes.
#[derive(Debug, Clone)]
pub(crate) struct TlsAcceptor {
    context: TlsContext,
    config: Arc<ServerConfig>,
    verify_client_address: bool,
}

impl TlsAcceptor {
    pub(crate) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let stores = &security.one_sided_stores;
        let settings = SideSettings::new("ssl.", &security.tls, stores, Side::Server);
        let context = settings.load(security)?;
        let blame = |error| settings.blame(security, &error);
        Ok(Self {
            config: Arc::new(context.server_config().map_err(blame)?),
            context,
            verify_client_address: security.verify_client_address,
        })
    }

    /// Advances a handshake, which `session` is `None` to start. Signs, verifies and reads files.
    pub(crate) fn advance(
        &self,
        session: Option<TlsSession>,
        input: &[u8],
        peer: IpAddr,
    ) -> HandshakeStep<TlsSession> {
        let new = || ServerConnection::new(Arc::clone(&self.config)).map(TlsSession::new);
        let mut session = session
            .map_or_else(new, Ok)
            .map_err(|error| failure(&error, None))?;
        let mut plaintext = BytesMut::new();
        let is_eof = (session.process(input, &mut plaintext))
            .map_err(|error| failure(&error, Some(&mut session)))?;
        if session.connection.is_handshaking() {
            let flight = session.take_output();
            return Ok(Progress::Continue { session, flight });
        }
        let chain = session.connection.peer_certificates().unwrap_or_default();
        if self.verify_client_address && !chain.is_empty() {
            let verified = self.context.verify_client_host(chain, &peer.to_string());
            verified.map_err(|error| failure(&error, None))?;
        }
        Ok(Progress::Established {
            subject: chain.first().and_then(|leaf| subject(leaf)),
            session,
            plaintext,
            is_eof,
        })
    }
}

fn failure(error: &Error, session: Option<&mut TlsSession>) -> HandshakeFailure {
    HandshakeFailure {
        reason: explain(error, Side::Server),
        alert: session.map(TlsSession::take_output).unwrap_or_default(),
        certificate_problem: match error {
            Error::NoCertificatesPresented => Some("missing client certificate"),
            Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
                Some("expired client certificate")
            }
            Error::InvalidCertificate(_) => Some("invalid client certificate"),
            _ => None,
        },
    }
}

/// The TLS state of one connection.
#[derive(Debug)]
pub(crate) struct TlsSession {
    connection: Box<ServerConnection>,
    /// The number of plaintext bytes that are encrypted but not completely written.
    unwritten_bytes: usize,
}

impl TlsSession {
    fn new(mut connection: ServerConnection) -> Self {
        connection.set_buffer_limit(None);
        Self {
            connection: Box::new(connection),
            unwritten_bytes: 0,
        }
    }

    /// Appends the plaintext of every record that `input` completes to `plaintext`. Returns whether
    /// the client has sent `close_notify`.
    pub(crate) fn decrypt(
        &mut self,
        input: &[u8],
        plaintext: &mut BytesMut,
    ) -> Result<bool, String> {
        (self.process(input, plaintext)).map_err(|error| explain(&error, Side::Server))
    }

    fn process(&mut self, mut input: &[u8], plaintext: &mut BytesMut) -> Result<bool, Error> {
        let mut is_eof = false;
        let too_large = |error: io::Error| Error::General(error.to_string());
        // After `close_notify`, rustls reads nothing more.
        while !input.is_empty() && self.connection.read_tls(&mut input).map_err(too_large)? > 0 {
            is_eof = self.connection.process_new_packets()?.peer_has_closed();
            let mut reader = self.connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                plaintext.extend_from_slice(chunk);
                let len = chunk.len();
                reader.consume(len);
            }
        }
        Ok(is_eof)
    }

    fn take_output(&mut self) -> BytesMut {
        let mut output = Vec::new();
        while self
            .connection
            .write_tls(&mut output)
            .is_ok_and(|len| len > 0)
        {}
        output[..].into()
    }

    /// Encrypts and writes a prefix of `bytes`, and returns its length.
    ///
    /// Plaintext counts as written only once all of its ciphertext is, so the caller's queue keeps
    /// reflecting what is unsent. After `WouldBlock`, the next call must pass the same prefix.
    pub(crate) fn write(&mut self, bytes: &[u8], socket: &mut dyn Write) -> io::Result<usize> {
        if self.unwritten_bytes == 0 {
            let chunk = &bytes[..bytes.len().min(MAX_WRITE_BYTES)];
            self.unwritten_bytes = self.connection.writer().write(chunk)?;
        }
        while self.connection.wants_write() {
            if self.connection.write_tls(socket)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        // An aborted connection discards its queue, so the prefix may be gone.
        Ok(std::mem::take(&mut self.unwritten_bytes).min(bytes.len()))
    }

    /// Queues the alert that tells the client that its output was not truncated.
    pub(crate) fn close(&mut self) {
        self.connection.send_close_notify();
    }
}
