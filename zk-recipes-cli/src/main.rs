//! `zk`, a command-line client for Apache ZooKeeper nodes, watches and recipes.
//!
//! Parsing, execution and formatting are separate, so that commands can also run from `zk shell`:
//!
//! * [`arguments`] parses the command line. Each command is a clap struct in [`command`].
//! * The command's `run` method executes it against a [`Session`](session::Session) and an
//!   [`Output`](output::Output).
//! * [`output`] renders results as text or JSON. Commands never format their own output.
//!
//! Commands that hold a lock, lease or node on the user's behalf follow the rules in [`hold`]. A
//! failed command returns a [`Failure`], which carries a one-line message and the exit status.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

mod cli;
mod command;
mod failure;
mod hold;
mod input;
#[cfg_attr(
    not(feature = "ui"),
    allow(dead_code, reason = "only the console shows every kind of recipe")
)]
mod inspect;
mod output;
mod permissions;
mod redact;
mod session;
mod sys;
#[cfg(feature = "ui")]
mod ui;
mod values;
mod watches;

use std::process::ExitCode;
use std::time::Duration;

use cli::arguments::{self, Invocation};
use cli::complete;
use cli::shell::script::Tolerance;
use failure::{Failure, FailureKind};

/// How long to wait at exit for writes that are still running on blocking threads.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

fn main() -> ExitCode {
    sys::with_large_stack(parse_and_run)
}

fn parse_and_run() -> ExitCode {
    if let Some(status) = sys::run_if_helper() {
        return status.into();
    }
    match complete::try_complete() {
        Ok(false) => {}
        Ok(true) => return 0.into(),
        Err(failure) => return failure.report().into(),
    }
    let invocation = match arguments::parse(std::env::args_os()) {
        Ok(invocation) => invocation,
        Err(failure) => return failure.report().into(),
    };
    let tolerance = Tolerance::of(&invocation.command);
    let (status, is_negative) = match run(invocation) {
        Ok(status) => (status, false),
        Err(failure) => (failure.report(), failure.kind() == FailureKind::Negative),
    };
    if std::env::var_os(values::SHELL_AUTH_VAR).is_some() {
        return tolerance.subprocess_status(status, is_negative).into();
    }
    status.into()
}

/// Runs the command on a single-threaded runtime and returns the exit status.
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
            Failure::new(format!(
                "failed to start the async runtime: {error}; check the open file limit"
            ))
        })?;
    let result = runtime.block_on(async {
        let result = command.run(&session, &mut output).await;
        session.close().await;
        result.map_err(|failure| failure.with_chroot_hint(session.create_chroot_command()))
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}
