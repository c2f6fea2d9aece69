//! The examples run by themselves, and judge their own result: on the embedded server inside their
//! process, or with `--connect` on the server that `ZK_TEST_SERVER` names.

mod follow;
mod replaced;
mod service;
mod test_your_service;

use std::process::Command;

use testkit::options::Options;
use tests::target::{Kind, Target};

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn runs(program: &str) -> Result<(), Failure> {
    let mut command = Command::new(program);
    let _server = match Kind::from_env() {
        Kind::Embedded => None,
        _ => {
            let server = Target::start(Options::default())?;
            command.args(["--connect", &server.connect_string()]);
            Some(server)
        }
    };
    ends_well(&mut command)
}

fn ends_well(command: &mut Command) -> Result<(), Failure> {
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
fn lock() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_lock"))
}

#[test]
fn read_write_lock() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_read_write_lock"))
}

#[test]
fn semaphore() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_semaphore"))
}

#[test]
fn semaphore_mutex() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_semaphore_mutex"))
}

#[test]
fn cache() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_cache"))
}

#[test]
fn sale() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_sale"))
}

#[test]
fn configuration() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_configuration"))
}

#[test]
fn discovery() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_discovery"))
}

#[test]
fn multi_lock() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_multi_lock"))
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn failover() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_failover"))
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn partitions() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_partitions"))
}

#[test]
fn cyclic_barrier() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_cyclic_barrier"))
}

/// Kills both services at every step.
#[test]
fn order_and_stock() -> Result<(), Failure> {
    runs(env!("CARGO_BIN_EXE_order_and_stock"))
}

/// Always on servers of its own, which it kills.
#[test]
fn ensemble() -> Result<(), Failure> {
    ends_well(&mut Command::new(env!("CARGO_BIN_EXE_ensemble")))
}
