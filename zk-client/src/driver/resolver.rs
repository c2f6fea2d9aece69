//! Resolves host names on short-lived threads.
//!
//! Tokio resolves names in its blocking pool. If the application has filled that pool, a reconnect
//! would wait there until the session expires.
//!
//! A lookup cannot be canceled, so the threads for each name are limited across the process. The
//! first one to finish sends its result to everyone who is waiting for that name.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::thread;

use tokio::sync::oneshot;

use crate::hosts::Host;
use crate::sync::Mutex;

/// More than one, so that a lookup whose packet was lost does not hold up the next attempt.
const MAX_THREADS_PER_NAME: usize = 4;

/// The names that have a running lookup.
static LOOKUPS: Mutex<BTreeMap<String, Lookups>> = Mutex::new(BTreeMap::new());

type Addresses = io::Result<Vec<SocketAddr>>;

#[derive(Default)]
struct Lookups {
    threads: usize,
    waiters: Vec<oneshot::Sender<Addresses>>,
}

/// Returns the addresses of `host`. An IP address needs no thread.
///
/// # Errors
///
/// Fails if the name does not resolve, or if no thread can be started.
///
/// # Cancellation
///
/// Cancel safe. The lookup continues, and a later call may get its result.
pub async fn resolve(host: &Host) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.name.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, host.port)]);
    }
    let lookup = start_lookup(&host.name, |name| {
        Ok((name, 0).to_socket_addrs()?.collect())
    });
    let mut addresses = lookup.await.map_err(io::Error::other)??;
    for address in &mut addresses {
        address.set_port(host.port);
    }
    Ok(addresses)
}

/// Runs `lookup` on a new thread, unless `name` has too many. Returns the next result for `name`.
fn start_lookup(
    name: &str,
    lookup: impl FnOnce(&str) -> Addresses + Send + 'static,
) -> oneshot::Receiver<Addresses> {
    let (result_tx, result_rx) = oneshot::channel();
    {
        let mut names = LOOKUPS.lock();
        let lookups = names.entry(name.to_owned()).or_default();
        lookups.waiters.retain(|waiter| !waiter.is_closed());
        lookups.waiters.push(result_tx);
        if lookups.threads == MAX_THREADS_PER_NAME {
            return result_rx;
        }
        lookups.threads += 1;
    }
    let owned_name = name.to_owned();
    let run = move || finish_lookup(&owned_name, &lookup(&owned_name));
    let builder = thread::Builder::new().name("zk-resolver".to_owned());
    if let Err(error) = builder.spawn(run) {
        let message = format!("failed to start a thread to resolve {name}: {error}");
        finish_lookup(name, &Err(io::Error::new(error.kind(), message)));
    }
    result_rx
}

/// Frees a thread's slot, and sends its `result` to everyone who is waiting for `name`.
fn finish_lookup(name: &str, result: &Addresses) {
    let mut names = LOOKUPS.lock();
    let lookups = names.get_mut(name).expect("a running lookup has an entry");
    let waiters = std::mem::take(&mut lookups.waiters);
    lookups.threads -= 1;
    if lookups.threads == 0 {
        names.remove(name);
    }
    drop(names);
    for waiter in waiters {
        let copy = match result {
            Ok(addresses) => Ok(addresses.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        // The connection attempt may have timed out.
        drop(waiter.send(copy));
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::mpsc;

    use testkit::wait::wait_until;

    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// Starts a lookup that hangs until the result is dropped. Its caller gives up at once.
    fn start_hung_lookup(name: &str) -> mpsc::Sender<!> {
        let (release_tx, release_rx) = mpsc::channel();
        drop(start_lookup(name, move |_| {
            release_rx.recv().unwrap_err();
            Err(io::ErrorKind::TimedOut.into())
        }));
        release_tx
    }

    fn lookup_at_once(name: &str) -> oneshot::Receiver<Addresses> {
        start_lookup(name, |_| Ok(vec![ADDRESS]))
    }

    #[test]
    fn hung_name_has_bounded_threads_and_delays_no_other_name() {
        let hung: Vec<_> = (0..100).map(|_| start_hung_lookup("hung")).collect();
        let waiting = lookup_at_once("hung");
        assert_eq!(LOOKUPS.lock()["hung"].threads, MAX_THREADS_PER_NAME);
        assert_eq!(LOOKUPS.lock()["hung"].waiters.len(), 1);
        let other = lookup_at_once("other").blocking_recv().unwrap();
        assert_eq!(other.unwrap(), [ADDRESS]);

        drop(hung);
        let error = waiting.blocking_recv().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        wait_until("the threads exit", || !LOOKUPS.lock().contains_key("hung"));
    }

    #[test]
    fn one_hung_lookup_does_not_delay_the_next() {
        let _hung = start_hung_lookup("flaky");
        let result = lookup_at_once("flaky").blocking_recv().unwrap();
        assert_eq!(result.unwrap(), [ADDRESS]);
    }
}
