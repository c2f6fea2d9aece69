//! Reserves a stopped server's port, and turns its clients away.
//!
//! Binding without listening is not enough. macOS drops a SYN to such a port, and Windows reports
//! a refusal only after two seconds, so clients would be slow to move on to the next server.

use std::io;
use std::net::TcpListener;
use std::thread::JoinHandle;
use std::time::Duration;

use mio::{Events, Interest, Poll, Token, Waker};
use socket2::SockRef;

use super::accept::Listener;

const LISTENER: Token = Token(0);
const STOP: Token = Token(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A port that resets every connection.
#[derive(Debug)]
pub(crate) struct ClosedPort {
    stop: Waker,
    thread: Option<JoinHandle<io::Result<TcpListener>>>,
}

impl ClosedPort {
    pub(crate) fn new(listener: TcpListener) -> io::Result<Self> {
        let mut listener = mio::net::TcpListener::from_std(listener);
        let poll = Poll::new()?;
        let stop = Waker::new(poll.registry(), STOP)?;
        (poll.registry()).register(&mut listener, LISTENER, Interest::READABLE)?;
        let thread = std::thread::Builder::new().name("zk-closed-port".to_owned());
        let thread = Some(thread.spawn(move || reset_connections(poll, listener))?);
        Ok(Self { stop, thread })
    }

    /// Stops resetting connections and returns the listener, unless it has failed.
    pub(crate) fn reopen(&mut self) -> Option<TcpListener> {
        let thread = self.thread.take()?;
        self.stop.wake().ok()?;
        thread.join().ok()?.ok()
    }
}

impl Drop for ClosedPort {
    fn drop(&mut self) {
        // `Listener` stops listening even if a child process holds a copy of the socket.
        drop(self.reopen().map(Listener::new));
    }
}

fn reset_connections(
    mut poll: Poll,
    mut listener: mio::net::TcpListener,
) -> io::Result<TcpListener> {
    let mut events = Events::with_capacity(2);
    while !events.iter().any(|event| event.token() == STOP) {
        let timeout = match listener.accept() {
            Ok((stream, _)) => {
                // If this fails, the client sees EOF instead of a reset.
                let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
                Some(Duration::ZERO)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(_) => Some(ACCEPT_RETRY_DELAY),
        };
        match poll.poll(&mut events, timeout) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => result?,
        }
    }
    poll.registry().deregister(&mut listener)?;
    Ok(listener.into())
}
