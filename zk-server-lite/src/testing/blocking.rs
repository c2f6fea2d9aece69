//! Support for tests that have no async runtime.

use std::panic::resume_unwind;
use std::thread;

use super::{ZkEnsemble, ZkEnsembleBuilder};
use crate::server::{StartError, ZkServer, ZkServerBuilder};

/// Blocks until `future` completes, so that a plain `#[test]` can call this crate's async methods.
///
/// A server runs on its own threads, so it keeps running between calls. Most fault injection
/// methods are synchronous and do not need this function. It cannot run a client: use
/// `zk_client::blocking::Client`, from the `blocking` feature of `zk-client`.
///
/// ```
/// use zk_server_lite::{ZkEnsemble, block_on};
///
/// let mut ensemble = ZkEnsemble::builder().observers(1).start_blocking()?;
/// let leader = block_on(ensemble.wait_for_leader());
/// block_on(ensemble.kill(leader));
/// assert_ne!(block_on(ensemble.wait_for_leader()), leader);
/// # Ok::<(), zk_server_lite::StartError>(())
/// ```
///
/// The future runs on a temporary thread with a tokio runtime that has timers but no I/O driver.
/// Tasks that it spawns are dropped when it completes. In async code, use `.await` instead: this
/// function works there too, but stalls the calling runtime.
///
/// # Panics
///
/// Panics if `future` panics, or if the thread cannot be spawned.
pub fn block_on<F: Future<Output: Send> + Send>(future: F) -> F::Output {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let runtime = runtime.expect("a runtime without an I/O driver needs no OS resources");
        runtime.block_on(future)
    };
    // Tokio does not allow a second runtime on a thread that already runs one.
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

impl ZkServer {
    /// Like [`start`](Self::start), for a test without an async runtime. See [`block_on`].
    ///
    /// ```
    /// let server = zk_server_lite::ZkServer::start_blocking()?;
    /// println!("connect to {}", server.connect_string());
    /// # Ok::<(), zk_server_lite::StartError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start).
    pub fn start_blocking() -> Result<Self, StartError> {
        block_on(Self::start())
    }
}

impl ZkEnsemble {
    /// Like [`start`](Self::start), for a test without an async runtime. See [`block_on`].
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start).
    pub fn start_blocking(members: usize) -> Result<Self, StartError> {
        block_on(Self::start(members))
    }
}

impl ZkServerBuilder {
    /// Like [`start`](Self::start), for a test without an async runtime. See [`block_on`].
    ///
    /// ```
    /// let server = zk_server_lite::ZkServer::builder().ttl_nodes().start_blocking()?;
    /// std::net::TcpStream::connect(server.connect_string())?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start).
    pub fn start_blocking(self) -> Result<ZkServer, StartError> {
        block_on(self.start())
    }
}

impl ZkEnsembleBuilder {
    /// Like [`start`](Self::start), for a test without an async runtime. See [`block_on`].
    ///
    /// # Errors
    ///
    /// Same as [`start`](Self::start).
    pub fn start_blocking(self) -> Result<ZkEnsemble, StartError> {
        block_on(self.start())
    }
}
