//! Leader election.
//!
//! * [`LeaderLatch`] holds leadership until it is closed.
//! * [`LeaderSelector`] holds leadership while it runs a job. [`spawn`](LeaderSelector::spawn) runs
//!   it in the background and supports graceful shutdown.
//! * [`LeaderObserver`] tracks the leader without joining the election.

// | Module | Responsibility |
// |---|---|
// | `candidate` | Joining the queue and publishing the state, for both latch and selector |
// | `state` | State transitions and subscriber notifications; performs no I/O |
// | `active_term` | Logging the start and end of each term |
// | `term_end` | The reasons for which a term ends |
// | `participants` | Reading the front of the queue |
// | `job` | Running, signaling and dropping a selector's job |
// | `requeue` | The delay between a selector's terms; performs no I/O |
// | `wording` | The words of the log lines |
// | `handle` | Controlling a spawned selector |

mod active_term;
mod candidate;
mod handle;
pub(crate) mod job;
mod latch;
mod observer;
mod participants;
mod requeue;
mod selector;
mod state;
mod term_end;
pub(crate) mod wording;
mod worker;

pub use handle::LeaderSelectorHandle;
pub use job::LeaderTerm;
pub use latch::{LeaderLatch, LeaderLatchBuilder};
pub use observer::LeaderObserver;
pub use selector::{LeaderSelector, LeaderSelectorBuilder};
pub use state::LeaderState;
#[doc(no_inline)]
pub use tokio_util::sync::CancellationToken;
