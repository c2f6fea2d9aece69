//! Reserves a stopped server's port, and turns its clients away.
//!
//! Binding without listening is not enough. macOS drops a SYN to such a port, and Windows reports
//! a refusal only after two seconds, so clients would be slow to move on to the next server.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use mio::{Events, Interest, Poll, Token, Waker};
use socket2::SockRef;

const LISTENER: Token = Token(0);
const STOP: Token = Token(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Passes a stopping server's ports to the caller without unbinding them.
///
/// If they were closed and bound again, a socket that binds port 0 could take one in between.
#[derive(Debug, Clone, Default)]
pub(crate) struct PortHandover(Arc<OnceLock<mpsc::Sender<(SocketAddr, ClosedPort)>>>);

impl PortHandover {
    /// Returns a channel that receives the port of each [`Listener`] that is dropped from now on.
    pub(crate) fn begin(&self) -> mpsc::Receiver<(SocketAddr, ClosedPort)> {
        let (sender, receiver) = mpsc::channel();
        self.0.set(sender).expect("a server shuts down only once");
        receiver
    }

    fn send(&self, socket: &SockRef<'_>) -> Option<()> {
        let sender = self.0.get()?;
        let listener = TcpListener::from(socket.try_clone().ok()?);
        listener.set_nonblocking(true).ok()?;
        let address = listener.local_addr().ok()?;
        sender.send((address, ClosedPort::new(listener).ok()?)).ok()
    }
}

/// A running server's listening socket. Dropping it releases the port, or hands it over.
#[derive(Debug)]
pub(crate) struct Listener<S = mio::net::TcpListener>(pub(crate) S, pub(crate) PortHandover)
where
    for<'a> &'a S: Into<SockRef<'a>>;

impl Listener {
    pub(crate) fn new(socket: TcpListener, handover: &PortHandover) -> Self {
        Self(mio::net::TcpListener::from_std(socket), handover.clone())
    }
}

impl<S> Drop for Listener<S>
where
    for<'a> &'a S: Into<SockRef<'a>>,
{
    fn drop(&mut self) {
        let socket = (&self.0).into();
        if self.1.send(&socket).is_none() {
            stop_listening(&socket);
        }
    }
}

/// Stops listening even if the socket's file descriptor has been duplicated.
///
/// While a child process is being spawned, it briefly holds a copy of every socket. If that copy
/// kept listening, no server could start on the same port.
fn stop_listening(socket: &SockRef<'_>) {
    // Where this is not supported, listening stops when the last copy is closed.
    let _ = socket.shutdown(Shutdown::Both);
}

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
        if let Some(listener) = self.reopen() {
            stop_listening(&SockRef::from(&listener));
        }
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
