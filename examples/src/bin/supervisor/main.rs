//! Runs a child process only while this replica leads. Start one supervisor per machine:
//!
//! ```sh
//! ZK_SERVERS=zk1:2181 supervisor --id db-1 -- COMMAND [ARGUMENTS]
//! ```
//!
//! A process does not stop when a future is dropped, so the supervisor stops it, and gives up
//! leadership only after it has exited. `supervisor.rs` has those rules. Put your own logic in
//! `program.rs`, and adapt `child.rs` if the child does not stop on SIGTERM.
//!
//! The command receives the term's fencing token in `ZK_FENCING_TOKEN`. It must stay in the
//! foreground, and its descendants in its process group, which `setsid` and `timeout` leave. In a
//! container, the first process must be the supervisor or an init that reaps orphans.
//!
//! Two children can still overlap if a supervisor is killed or paused, or if its node is deleted.
//! Covering that takes systemd, a watchdog or the fencing token. See "Guarding something outside
//! the process" in `docs/sessions.md`.
//!
//! To use this directory as your `src`, add the README's `[patch.crates-io]` and this:
//!
//! ```toml
//! [dependencies]
//! clap = { version = "4", features = ["derive"] }
//! nix = { version = "0.31", features = ["signal"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing = "0.1"
//! tracing-appender = "0.2"
//! tracing-subscriber = "0.3"
//! zk-recipes = { version = "0.1", features = ["client-config"] }
//! ```

#[cfg(unix)]
mod child;
#[cfg(unix)]
mod program;
#[cfg(unix)]
mod supervisor;

#[cfg(unix)]
use program::main;

#[cfg(not(unix))]
fn main() -> Result<(), &'static str> {
    Err("this example needs Unix signals and process groups")
}
