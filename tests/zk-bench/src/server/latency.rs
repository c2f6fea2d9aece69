//! A TCP relay that adds latency between the clients and a server.
//!
//! It uses threads, because tokio's timers round up to a millisecond, which is all of the delay.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{BenchResult, Context as _};

const CHUNK_BYTES: usize = 64 << 10;
/// Limits the data in flight, so that a slow reader pushes back on the sender.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;

/// Starts a relay to `server` that runs until the process exits, and returns its address.
pub(crate) fn start_relay(server: SocketAddr, round_trip: Duration) -> BenchResult<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let listener = listener.with_context(|| "bind the latency relay".into())?;
    let addr = listener.local_addr();
    let addr = addr.with_context(|| "read the latency relay's address".into())?;
    thread::spawn(move || {
        for client in listener.incoming() {
            if let Err(error) = client.and_then(|client| relay(client, server, round_trip / 2)) {
                eprintln!("failed to relay a connection to {server}: {error}");
            }
        }
    });
    Ok(addr)
}

fn relay(client: TcpStream, server: SocketAddr, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(server)?;
    forward(client.try_clone()?, server.try_clone()?, delay)?;
    forward(server, client, delay)
}

/// Copies `from` to `to` in the background, until either is closed or fails.
#[expect(clippy::disallowed_methods, reason = "the sleep is the latency")]
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(MAX_CHUNKS_IN_FLIGHT);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        // This fails only if the connection is already closed.
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
