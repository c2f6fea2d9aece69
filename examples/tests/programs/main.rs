//! Runs each example program and checks that it reports success.
//!
//! By default, each example starts an embedded server. If `ZK_TEST_SERVER` selects a different
//! server, its address is passed to the example with `--connect`.

mod eligibility;
mod follow;
mod getting_started;
mod leader_latch;
mod lost_replies;
mod migration;
mod own_layout;
mod rejected_login;
#[cfg(unix)]
mod service;
#[cfg(unix)]
mod supervisor;
mod test_your_service;
mod watchdog;
#[cfg(unix)]
mod web_service;

use std::process::Command;

use testkit::options::Options;
use tests::server::{Kind, TestServer};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn runs(program: &str) -> Result<(), BoxError> {
    let mut command = Command::new(program);
    let _server = match Kind::from_env() {
        Kind::Embedded => None,
        _ => {
            let server = TestServer::real_blocking(Options::default());
            command.args(["--connect", &server.connect_string()]);
            Some(server)
        }
    };
    check_output(&mut command)
}

fn check_output(command: &mut Command) -> Result<(), BoxError> {
    let output = command.output()?;
    let printed = String::from_utf8(output.stdout)?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let last = printed.lines().last().unwrap_or_default();
    if output.status.success() && last.starts_with("correct: ") {
        return Ok(());
    }
    Err(format!("{}\n{printed}\n{errors}", output.status).into())
}

#[test]
fn lock_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_lock"))
}

#[test]
fn crud_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_crud"))
}

#[test]
fn lock_failures_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_lock_failures"))
}

#[test]
fn read_write_lock_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_read_write_lock"))
}

#[test]
fn semaphore_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_semaphore"))
}

#[test]
fn blocking_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_blocking"))
}

#[test]
fn queue_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_queue"))
}

#[test]
fn pipeline_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_pipeline"))
}

#[test]
fn cache_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_cache"))
}

#[test]
fn atomic_counter_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_atomic_counter"))
}

#[test]
fn configuration_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_configuration"))
}

#[test]
fn discovery_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_discovery"))
}

#[test]
fn reentrant_lock_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_reentrant_lock"))
}

#[test]
fn multi_lock_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_multi_lock"))
}

#[test]
fn scheduled_job_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_scheduled_job"))
}

#[test]
fn partitions_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_partitions"))
}

/// The example kills each of its two services at every step of the protocol.
#[test]
fn two_phase_commit_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_two_phase_commit"))
}

/// This test ignores `ZK_TEST_SERVER`, because the example needs embedded servers that it can kill.
#[test]
fn ensemble_example_succeeds() -> Result<(), BoxError> {
    check_output(&mut Command::new(env!("CARGO_BIN_EXE_ensemble")))
}

#[test]
fn leader_latch_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_leader_latch"))
}

#[test]
fn leader_selector_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_leader_selector"))
}

#[test]
fn barrier_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_barrier"))
}

#[test]
fn double_barrier_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_double_barrier"))
}

#[test]
fn worker_id_example_succeeds() -> Result<(), BoxError> {
    runs(env!("CARGO_BIN_EXE_worker_id"))
}
