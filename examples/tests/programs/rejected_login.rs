//! An example whose login is rejected must exit with that error.

use std::net::SocketAddr;

use testkit::options::Options;
use testkit::wait::with_timeout;
use tests::server::{Kind, TestServer};
use tokio::process::Command;
use zk_recipes::zk_client::{ErrorCode, OpCode};

use crate::BoxError;

const REJECTED: ErrorCode = ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH;

/// The examples that take `--connect`.
const PROGRAMS: &[&str] = &[
    env!("CARGO_BIN_EXE_atomic_counter"),
    env!("CARGO_BIN_EXE_barrier"),
    env!("CARGO_BIN_EXE_blocking"),
    env!("CARGO_BIN_EXE_cache"),
    env!("CARGO_BIN_EXE_configuration"),
    env!("CARGO_BIN_EXE_crud"),
    env!("CARGO_BIN_EXE_discovery"),
    env!("CARGO_BIN_EXE_double_barrier"),
    env!("CARGO_BIN_EXE_leader_latch"),
    env!("CARGO_BIN_EXE_leader_selector"),
    env!("CARGO_BIN_EXE_lock"),
    env!("CARGO_BIN_EXE_lock_failures"),
    env!("CARGO_BIN_EXE_multi_lock"),
    env!("CARGO_BIN_EXE_partitions"),
    env!("CARGO_BIN_EXE_pipeline"),
    env!("CARGO_BIN_EXE_queue"),
    env!("CARGO_BIN_EXE_read_write_lock"),
    env!("CARGO_BIN_EXE_reentrant_lock"),
    env!("CARGO_BIN_EXE_scheduled_job"),
    env!("CARGO_BIN_EXE_semaphore"),
    env!("CARGO_BIN_EXE_two_phase_commit"),
    env!("CARGO_BIN_EXE_worker_id"),
];

async fn assert_fails(program: &str, server: SocketAddr) -> Result<(), BoxError> {
    println!("{program}");
    let mut command = Command::new(program);
    command.args(["--connect", &server.to_string()]);
    let output = with_timeout(command.kill_on_drop(true).output()).await?;
    let errors = String::from_utf8(output.stderr)?;
    assert!(!output.status.success(), "{errors}");
    let last = errors.lines().last().unwrap_or_default();
    assert!(last.contains("authentication"), "{errors}");
    Ok(())
}

#[tokio::test]
async fn every_example_fails_if_it_is_rejected_at_its_first_write() -> Result<(), BoxError> {
    let server = TestServer::of_kind(Kind::Embedded, Options::default());
    let proxy = server.proxy();
    let writes = [OpCode::CREATE2, OpCode::DELETE, OpCode::MULTI];
    proxy.reject_all(&writes, REJECTED);
    for program in PROGRAMS {
        assert_fails(program, proxy.addr()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn queue_example_fails_if_only_its_consumers_are_rejected() -> Result<(), BoxError> {
    let server = TestServer::of_kind(Kind::Embedded, Options::default());
    let proxy = server.proxy();
    proxy.reject(OpCode::ADD_WATCH, REJECTED);
    assert_fails(env!("CARGO_BIN_EXE_queue"), proxy.addr()).await
}
