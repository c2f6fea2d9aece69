//! `zk`: nodes, watches and locks of an Apache ZooKeeper ensemble, from the command line.
//!
//! A command is parsed, done and printed in three places, so that other callers than the command line can use it, too:
//!
//! * [`arguments`] reads the command line. Each command is a struct with its arguments, in [`command`].
//! * The command's `run` takes a [`Session`](session::Session) and an [`Output`](output::Output), and does the work.
//! * [`output`] knows how answers look, as text and as JSON; no command does.
//!
//! Whatever a command holds for its user it holds by the rules of [`hold`]. A command that fails returns a
//! [`Failure`]: one line for the user, and the exit status.

mod arguments;
mod command;
mod complete;
mod failure;
mod hold;
mod input;
mod output;
mod permissions;
mod redact;
mod session;
mod shell;
mod tls;
mod watches;

use std::process::ExitCode;
use std::time::Duration;

use arguments::Invocation;
use failure::Failure;

/// How long threads that still look up the names of servers may keep the process from its end.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

fn main() -> ExitCode {
    if let Some(status) = hold::watchdog::run_if_helper() {
        return status.into();
    }
    match complete::try_complete() {
        Ok(false) => {}
        Ok(true) => return 0.into(),
        Err(failure) => return failure.report().into(),
    }
    let result = match arguments::parse(std::env::args_os()) {
        Ok(invocation) => run(invocation),
        Err(failure) => Err(failure),
    };
    result.unwrap_or_else(|failure| failure.report()).into()
}

/// The exit status.
fn run(
    Invocation {
        session,
        mut output,
        command,
    }: Invocation,
) -> Result<u8, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::new(format!("no runtime: {error}; free some file descriptors"))
        })?;
    let result = runtime.block_on(async {
        let result = command.run(&session, &mut output).await;
        session.close().await;
        result.map_err(|failure| failure.with_chroot_hint(&session))
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}
