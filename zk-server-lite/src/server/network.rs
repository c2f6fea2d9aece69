//! A network between clients and the server that a test can break for as long as it likes.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::in_process::{CurrentServer, InProcessStream};

/// A network of its own for one client, or for several, to the server. A test can break it and repair it. From
/// [`ZkServer::network`](crate::ZkServer::network).
///
/// Unlike [`pause_session`](crate::ZkServer::pause_session), which concerns one session only, this keeps the client away with
/// whatever session it comes back.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # use std::time::Duration;
/// # use tokio::time::timeout;
/// let server = zk_server_lite::ZkServer::start().await?;
/// let network = server.network();
/// let connect = network.connector(); // for `ClientBuilder::connector` of zk-client
///
/// network.disconnect();
/// assert!(timeout(Duration::from_millis(10), connect(())).await.is_err());
///
/// network.reconnect();
/// let stream = connect(()).await?;
/// # drop(stream);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Network {
    current: CurrentServer,
    state: Arc<Mutex<NetworkState>>,
}

#[derive(Debug, Default)]
struct NetworkState {
    is_disconnected: bool,
    /// Who waits for the repair.
    wakers: Vec<Waker>,
}

impl Network {
    pub(super) fn new(current: CurrentServer) -> Self {
        Self {
            current,
            state: Arc::default(),
        }
    }

    /// Connects clients inside the process over this network, as [`ZkServer::connector`](crate::ZkServer::connector) does without one. It
    /// also works while tokio's time is paused, and stays valid when the server is stopped and restarted.
    pub fn connector<H: 'static>(&self) -> impl Fn(H) -> Connecting + Clone + Send + Sync + use<H> {
        let network = self.clone();
        move |_host| Connecting(network.clone())
    }

    /// Breaks the network: nothing gets through in either direction, and no new connection is made, until
    /// [`reconnect`](Self::reconnect). No connection is closed, so neither side is told. The server ends the client's session when its
    /// timeout is over.
    pub fn disconnect(&self) {
        self.lock().is_disconnected = true;
    }

    /// Repairs the network. What was sent meanwhile arrives now, on connections that both sides have kept.
    pub fn reconnect(&self) {
        let mut state = self.lock();
        state.is_disconnected = false;
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ready while the network is whole. Wakes the caller otherwise, once it is again.
    fn poll_connected(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        if !state.is_disconnected {
            return Poll::Ready(());
        }
        let mut wakers = state.wakers.iter();
        if !wakers.any(|waker| waker.will_wake(cx.waker())) {
            state.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// The lock guards two fields that no panic leaves half changed.
    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection that is being made over a [`Network`]. It waits while that is broken.
#[derive(Debug)]
pub struct Connecting(Network);

impl Future for Connecting {
    type Output = io::Result<NetworkStream>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self(network) = &*self;
        network.poll_connected(cx).map(|()| {
            Ok(NetworkStream {
                stream: network.current.connect()?,
                network: network.clone(),
            })
        })
    }
}

/// The client's end of a connection over a [`Network`].
#[derive(Debug)]
pub struct NetworkStream {
    stream: InProcessStream,
    network: Network,
}

impl AsyncRead for NetworkStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.network.poll_connected(cx));
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for NetworkStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        std::task::ready!(self.network.poll_connected(cx));
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.network.poll_connected(cx));
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.network.poll_connected(cx));
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
