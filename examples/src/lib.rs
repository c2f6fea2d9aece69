//! Helpers shared by the example programs in `src/bin`. See `README.md` for an index.

pub mod follow;
pub mod lock_history;
pub mod lock_recorder;
pub mod logging;
#[cfg(feature = "full")]
pub mod processes;
pub mod server;
pub mod session_killer;
