//! Closes the TCP connections of a dropped server without resetting them.
//!
//! A test that ends drops its server before its runtime, which is when its clients send
//! `closeSession`. A reset would make them warn about a session that ended with the server. A server
//! that stops or crashes can restart with its sessions, so it does not linger.

use std::io::{self, Read as _};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::runtime::shared::Shared;

/// How long the clients have to close their ends.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// Duplicates of the server's client sockets, which keep them open after it has stopped.
pub(super) struct Linger(Vec<TcpStream>);

impl Linger {
    pub(super) fn new(shared: &Shared) -> Self {
        let Ok(locked) = shared.lock() else {
            return Self(Vec::new());
        };
        let sockets = locked.conns().filter_map(|conn| conn.duplicate_socket());
        Self(sockets.collect())
    }

    /// Sends EOF to the clients, and discards what they still send on another thread.
    ///
    /// Every error only means that a connection closes sooner.
    pub(super) fn close(self) {
        let Self(mut sockets) = self;
        sockets.retain(|socket| socket.shutdown(Shutdown::Write).is_ok());
        if sockets.is_empty() {
            return;
        }
        let deadline = Instant::now() + LINGER_TIME;
        let thread = thread::Builder::new().name("zk-linger".to_owned());
        let _ = thread.spawn(move || {
            for socket in sockets {
                let _ = discard_input(socket, deadline);
            }
        });
    }
}

fn discard_input(mut socket: TcpStream, deadline: Instant) -> io::Result<()> {
    socket.set_nonblocking(false)?;
    let mut buffer = [0; 4096];
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        socket.set_read_timeout(Some(remaining))?;
        if socket.read(&mut buffer)? == 0 {
            break;
        }
    }
    Ok(())
}
