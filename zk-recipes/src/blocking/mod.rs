//! A mutex and a leader latch for programs without an async runtime. Requires the `blocking`
//! feature.
//!
//! They wrap the async recipes, so they have the same nodes, errors and metrics, and contend with
//! async and Curator clients. The [`Client`]'s thread keeps locks and leadership alive while the
//! program sleeps or computes.
//!
//! ```
//! # let server = zk_server_lite::ZkServer::start_blocking()?;
//! # let hosts = server.connect_string();
//! # fn record_token(_token: u64) {}
//! # fn write_page(_page: u32, _token: u64) {}
//! use std::time::Duration;
//! use zk_recipes::blocking::{Client, InterProcessMutex};
//!
//! let client = Client::connect(hosts)?;
//! let guard = InterProcessMutex::new(&client, "/locks/report")?.acquire()?;
//! record_token(guard.fencing_token().get()); // before the first read
//! for page in 0..100 {
//!     // Nothing interrupts this thread if the lock is lost. A page takes less than a second.
//!     guard.ensure_safe_for(Duration::from_secs(1))?;
//!     write_page(page, guard.fencing_token().get());
//! }
//! guard.release()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A method that would block fails with [`InvalidArgument`](crate::error::ErrorKind) if it is
//! called from async code. See [`zk_client::blocking`].

mod guard;
mod latch;
mod mutex;

pub use guard::Guard;
pub use latch::LeaderLatch;
pub use mutex::InterProcessMutex;
#[doc(no_inline)]
pub use zk_client::blocking::Client;

use std::time::Duration;

use zk_client::__private::ClientExt as _;
use zk_proto::ZPath;

use crate::error::{Error, ErrorKind};

/// How long a drop waits for its node to be deleted. The delete then continues in the background.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits briefly for `leave`, and then for the client's pending deletes under `path`. If the
/// process exited first, the nodes would remain until the session expires.
fn wait_for_deletes(client: &Client, path: ZPath<'_>, leave: impl Future) {
    let deleted = async {
        leave.await;
        client.as_async().flush_background_deletes(path).await;
    };
    if client.state().session_id().is_some() {
        // This fails at once in async code, which must not wait.
        let _ = client.block_on(async { tokio::time::timeout(DROP_TIMEOUT, deleted).await });
    }
}

/// Blocks on an operation of the recipe at `path`.
fn block_on<T>(
    client: &Client,
    path: impl AsRef<str>,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    client.block_on(work).unwrap_or_else(|_| {
        let reason = "the blocking API was called from async code, where it would stall the \
            runtime; use the async API, or make the call in tokio::task::spawn_blocking";
        Err(Error::new(
            path.as_ref(),
            ErrorKind::InvalidArgument(reason),
        ))
    })
}
