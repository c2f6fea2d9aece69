//! Guards for acquired locks, leases and leadership.
//!
//! A [`Guard`] keeps its lock held, and runs work that stops before another process can acquire the
//! lock. Its [`FencingToken`] protects a resource from a paused process. A [`GuardWatcher`]
//! observes the [`LockState`] without keeping the lock held.

// Each module uses only those above it.
//
// | Module | Responsibility |
// |---|---|
// | `fencing_token` | The token of an acquisition |
// | `state` | A hold's states, and when its work must stop; performs no I/O |
// | `revocations` | Requests to release a lock |
// | `hold_log` | Logging each loss once |
// | `hold_watcher`, `hold_task`, `hold` | Observing, monitoring and owning one node |
// | `hold_set` | Waiting for the state and the deadline of several nodes |
// | `watcher` | `GuardWatcher` |
// | `location` | Identifying a lock, and warning a task that may be waiting for itself |
// | `level` | Making nested acquisitions exclude each other |
// | `share` | Sharing a node between guards |
// | `ownership` | `Guard` |
// | `notice` | Advance notice of the safety deadline |
// | `reentrancy` | The guards that the caller is nested in |
// | `work` | Giving up a guard whose work was canceled or has panicked |
// | `supervisor`, `run` | Running the user's work |
// | `task`, `spawn` | Spawning the user's work |
mod fencing_token;
pub(crate) mod hold;
pub(crate) mod hold_log;
mod hold_set;
pub(crate) mod hold_task;
mod hold_watcher;
pub(crate) mod level;
pub(crate) mod location;
mod notice;
mod ownership;
pub(crate) mod reentrancy;
pub(crate) mod revocations;
pub(crate) mod run;
pub(crate) mod share;
mod spawn;
mod state;
pub(crate) mod supervisor;
pub(crate) mod task;
mod watcher;
pub(crate) mod work;

#[doc(no_inline)]
pub use tracing::Span;

pub use self::fencing_token::FencingToken;
pub use self::ownership::Guard;
pub(crate) use self::ownership::WeakGuard;
pub use self::state::{LockState, StopWhen};
pub use self::task::GuardTask;
pub use self::watcher::GuardWatcher;
pub use crate::error::loss::LossReason;
