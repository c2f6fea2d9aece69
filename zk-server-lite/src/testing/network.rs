//! A simulated network that partitions or delays clients in tests.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use super::ZkEnsemble;
use crate::server::{CurrentServer, InProcessStream, ZkServer};
use crate::sync::Mutex;

/// Together, these limit the data in flight in each direction to 4 MiB, as a TCP window does.
const MAX_CHUNKS_IN_FLIGHT: usize = 256;
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// A simulated network between one or more clients and a [`ZkServer`] or a [`ZkEnsemble`].
///
/// Tests can add latency, or partition the network and later heal it. Created by
/// [`ZkServer::network`] and [`ZkEnsemble::network`]. Clones control the same network.
///
/// Unlike [`pause_session`](ZkServer::pause_session), which affects a single session, a
/// partition also blocks a client that reconnects with a new session.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # use std::time::Duration;
/// # use tokio::time::timeout;
/// let server = zk_server_lite::ZkServer::start().await?;
/// let network = server.network();
/// let connect = network.connector(); // pass this to zk-client's `ClientBuilder::connector`
///
/// network.disconnect();
/// assert!(timeout(Duration::from_millis(10), connect("host")).await.is_err());
///
/// network.reconnect();
/// let stream = connect("host").await?;
/// # drop(stream);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Network<To = ZkServer> {
    servers: Servers,
    conditions: watch::Sender<Conditions>,
    to: PhantomData<fn() -> To>,
}

impl<To> Clone for Network<To> {
    fn clone(&self) -> Self {
        Self {
            servers: self.servers.clone(),
            conditions: self.conditions.clone(),
            to: PhantomData,
        }
    }
}

#[derive(Debug, Default)]
struct Conditions {
    is_disconnected: bool,
    unreachable_members: BTreeSet<usize>,
    latency: Duration,
}

impl Conditions {
    /// Returns `None` if `member` is unreachable.
    fn latency_to(&self, member: usize) -> Option<Duration> {
        let is_partitioned = self.is_disconnected || self.unreachable_members.contains(&member);
        (!is_partitioned).then_some(self.latency)
    }
}

impl<To> Network<To> {
    pub(super) fn new(servers: Servers) -> Self {
        Self {
            servers,
            conditions: watch::Sender::default(),
            to: PhantomData,
        }
    }

    /// Returns a connector that opens in-process connections over this network.
    ///
    /// Like [`ZkServer::connector`], it works while tokio's time is paused and stays valid across
    /// server restarts.
    pub fn connector<H: Display + 'static>(
        &self,
    ) -> impl Fn(H) -> Connecting + Clone + Send + Sync + use<H, To> {
        let (servers, conditions) = (self.servers.clone(), self.conditions.clone());
        move |host| Connecting::new(&servers, &host, conditions.clone())
    }

    /// Partitions the network until [`reconnect`](Self::reconnect) is called.
    ///
    /// Traffic stalls in both directions, and new connection attempts hang. Existing connections
    /// are not closed, so neither side is notified. The server expires a client's session once its
    /// timeout elapses.
    pub fn disconnect(&self) {
        self.conditions
            .send_modify(|conditions| conditions.is_disconnected = true);
    }

    /// Heals all partitions of this network. Its latency stays.
    ///
    /// As with TCP, data that was sent during the partition is now delivered, even if its sender has
    /// since closed the connection.
    pub fn reconnect(&self) {
        self.conditions.send_modify(|conditions| {
            conditions.is_disconnected = false;
            conditions.unreachable_members.clear();
        });
    }

    /// Delays all traffic by `latency` in both directions, including data in flight. The default is
    /// zero.
    ///
    /// A round trip takes twice as long, and so does opening a connection. Data stays in order.
    pub fn set_latency(&self, latency: Duration) {
        self.conditions
            .send_modify(|conditions| conditions.latency = latency);
    }
}

impl Network<ZkEnsemble> {
    /// Like [`disconnect`](Self::disconnect), but only from `members`. This adds to any earlier
    /// partition.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let ensemble = zk_server_lite::ZkEnsemble::start(3).await?;
    /// let network = ensemble.network();
    ///
    /// // Leave the network's clients on the minority side of a partition.
    /// ensemble.partition(&[&[0], &[1, 2]]);
    /// network.disconnect_from(&[1, 2]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if any member index is out of range.
    pub fn disconnect_from(&self, members: &[usize]) {
        for member in members {
            assert_in_range(*member, self.servers.count());
        }
        (self.conditions).send_modify(|conditions| conditions.unreachable_members.extend(members));
    }
}

/// Panics unless `member` is the index of one of `count` members.
///
/// This catches tests that mistakenly use 1-based indices. Without the check, they would silently
/// test the wrong scenario.
pub(super) fn assert_in_range(member: usize, count: usize) {
    assert!(
        member < count,
        "member index {member} is out of range; valid indices are 0 to {}",
        count - 1
    );
}

/// Each member's initial address and server. Connectors share it, so they reach later members too.
pub(super) type MemberList = Arc<Mutex<Vec<(String, CurrentServer)>>>;

/// The servers that a connector reaches.
#[derive(Debug, Clone)]
pub(super) enum Servers {
    /// A server that stands for every host.
    One(CurrentServer),
    Members(MemberList),
}

impl Servers {
    /// Returns the server at `host`, and its index.
    pub(super) fn find(&self, host: &dyn Display) -> io::Result<(usize, CurrentServer)> {
        let (host, members) = match self {
            Self::One(server) => return Ok((0, server.clone())),
            Self::Members(members) => (host.to_string(), members.lock()),
        };
        // A member whose client port has moved also stays reachable at its initial address.
        let is_at_host = |server: &CurrentServer| {
            server
                .addr()
                .is_some_and(|address| address.to_string() == host)
        };
        let index = (members.iter().rposition(|(_, server)| is_at_host(server)))
            .or_else(|| members.iter().rposition(|(initial, _)| *initial == host));
        let Some(index) = index else {
            let reason = format!("{host} is not a member; use the ensemble's `connect_string()`");
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, reason));
        };
        Ok((index, members[index].1.clone()))
    }

    fn count(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Members(members) => members.lock().len(),
        }
    }
}

/// A future that opens a connection over a [`Network`].
///
/// It stays pending while the network is partitioned.
pub struct Connecting(Pin<Box<dyn Future<Output = io::Result<InProcessStream>> + Send>>);

impl Connecting {
    fn new(servers: &Servers, host: &dyn Display, conditions: watch::Sender<Conditions>) -> Self {
        let found = servers.find(host);
        Self(Box::pin(async move {
            let (member, server) = found?;
            let route = Route { conditions, member };
            // TCP's handshake takes a round trip.
            route.arrival(Instant::now()).await;
            route.arrival(Instant::now()).await;
            let mut stream = server.connect()?;
            let (client, server) = stream.intercept();
            let (client, server) = (tokio::io::split(client), tokio::io::split(server));
            tokio::spawn(route.clone().relay(client.0, server.1));
            tokio::spawn(route.relay(server.0, client.1));
            Ok(stream)
        }))
    }
}

impl fmt::Debug for Connecting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connecting").finish_non_exhaustive()
    }
}

impl Future for Connecting {
    type Output = io::Result<InProcessStream>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

/// The path between a network's clients and one server.
#[derive(Clone)]
struct Route {
    conditions: watch::Sender<Conditions>,
    member: usize,
}

impl Route {
    /// Waits until data that was sent at `sent_at` has arrived.
    async fn arrival(&self, sent_at: Instant) {
        let mut changes = self.conditions.subscribe();
        loop {
            let latency = changes.borrow_and_update().latency_to(self.member);
            // `changed` cannot fail, because `self` keeps the sender alive.
            match latency.map(|latency| latency.saturating_sub(sent_at.elapsed())) {
                Some(Duration::ZERO) => return,
                Some(remaining) => drop(timeout(remaining, changes.changed()).await),
                None => drop(changes.changed().await),
            }
        }
    }

    /// Carries one direction of a connection, including its EOF.
    async fn relay(self, mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) {
        let (route, (chunk_tx, mut chunk_rx)) = (&self, mpsc::channel(MAX_CHUNKS_IN_FLIGHT));
        let send = async move {
            let mut buffer = vec![0; MAX_CHUNK_BYTES];
            while let Ok(len) = from.read(&mut buffer).await {
                let chunk = (Instant::now(), buffer[..len].to_vec());
                if chunk_tx.send(chunk).await.is_err() || len == 0 {
                    break;
                }
            }
        };
        let deliver = async move {
            while let Some((sent_at, bytes)) = chunk_rx.recv().await {
                route.arrival(sent_at).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        // Delivery fails if the receiver has closed, which the other direction reports as EOF.
        let _ = tokio::join!(biased; send, deliver);
    }
}
