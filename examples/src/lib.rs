//! What the examples share. The programs are in `src/bin`; each answers one question.
//!
//! * [`follow`]: a configuration, a list of live workers.
//! * [`history`]: checks who held a lock, and when.
//! * [`kill`]: ends a session without its client.
//! * [`log`]: prints the log as `RUST_LOG` selects.
//! * `processes`, with the feature `full`: starts, stops and kills processes.
//! * [`server`]: the server that a program uses.
//! * [`stage`]: prints and judges what contenders for a lock do.

pub mod follow;
pub mod history;
pub mod kill;
pub mod log;
#[cfg(feature = "full")]
pub mod processes;
pub mod server;
pub mod stage;

/// Compiles the code on the page `docs/recipes.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/recipes.md")]
struct Recipes;

/// Compiles the code on the page `docs/from-curator.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/from-curator.md")]
struct FromCurator;

/// Compiles the code on the page `docs/from-kazoo.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/from-kazoo.md")]
struct FromKazoo;

/// Compiles the code on the page `docs/from-other-rust-clients.md`, but for that of the others.
#[cfg(doctest)]
#[doc = include_str!("../../docs/from-other-rust-clients.md")]
struct FromOtherRustClients;
