//! TLS for the load generator's nonblocking connections.

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;

use mio::net::TcpStream;
use zk_client::rustls::{ClientConfig, ClientConnection};

/// A server's TLS port, and the configuration to connect with.
#[derive(Debug, Clone)]
pub(crate) struct TlsEndpoint {
    pub(crate) addr: SocketAddr,
    pub(crate) config: Arc<ClientConfig>,
}

/// The TLS state of one connection.
pub(super) struct TlsSession {
    connection: ClientConnection,
    ciphertext: Vec<u8>,
}

impl TlsSession {
    pub(super) fn new(endpoint: &TlsEndpoint, buffer_bytes: usize) -> io::Result<Self> {
        let connection = ClientConnection::new(endpoint.config.clone(), endpoint.addr.ip().into());
        let mut connection = connection.map_err(io::Error::other)?;
        connection.set_buffer_limit(None);
        let ciphertext = vec![0; buffer_bytes];
        Ok(Self {
            connection,
            ciphertext,
        })
    }

    /// Drains the socket and passes on its plaintext. Returns `false` if the server has closed it.
    pub(super) fn read(
        &mut self,
        socket: &mut TcpStream,
        mut sink: impl FnMut(&[u8]),
    ) -> io::Result<bool> {
        loop {
            let len = match socket.read(&mut self.ciphertext) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                len => len?,
            };
            let mut input = &self.ciphertext[..len];
            while !input.is_empty() && self.connection.read_tls(&mut input)? > 0 {
                self.connection
                    .process_new_packets()
                    .map_err(io::Error::other)?;
                let mut reader = self.connection.reader();
                while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                    sink(chunk);
                    let len = chunk.len();
                    reader.consume(len);
                }
            }
            if len < self.ciphertext.len() {
                return Ok(len > 0);
            }
        }
    }

    /// Encrypts `plaintext`, and writes until everything is sent or the socket would block.
    pub(super) fn write(&mut self, socket: &mut TcpStream, plaintext: &[u8]) -> io::Result<()> {
        self.connection.writer().write_all(plaintext)?;
        while self.connection.wants_write() {
            match self.connection.write_tls(socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                written => drop(written?),
            }
        }
        Ok(())
    }
}
