//! Runs each program from `docs/migration/` alongside its Rust port on the same server.

#![expect(clippy::unwrap_used, reason = "test helpers panic on failure")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use examples::processes::Process;
use tempfile::TempDir;
use testkit::jars::Jars;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use testkit::{java, python};
use tests::server::TestServer;
use zk_recipes::InterProcessMutex;
use zk_recipes::zk_client::Client;

use crate::BoxError;

const CONFIG: &str = "/app/config";
const WORKERS: &str = "/app/workers";
/// How long to wait for a program to start or finish. This allows for slow JVM startup on a heavily
/// loaded machine.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// A running program and the file that captures its output.
struct Running {
    process: Process,
    output: PathBuf,
}

impl Running {
    fn start(mut command: Command, directory: &TempDir, name: &str) -> Result<Self, BoxError> {
        let output = directory.path().join(name);
        command.stdout(File::create(&output)?);
        let process = Process::start(command)?;
        Ok(Self { process, output })
    }

    fn output_lines(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.output).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    async fn wait_for_output(&self, lines: &[&str]) {
        let name = self.output.display();
        let output_lines = async || (self.output_lines() == lines).then_some(());
        eventually(&format!("{name} has {lines:?}"), WAIT_TIMEOUT, output_lines).await;
    }

    /// Waits for the program to exit successfully and returns its output lines.
    async fn finish(self) -> Result<Vec<String>, BoxError> {
        let Self { process, output } = self;
        let status = tokio::time::timeout(PROCESS_TIMEOUT, process.wait()).await??;
        assert!(status.success(), "{}: {status}", output.display());
        let text = std::fs::read_to_string(&output)?;
        Ok(text.lines().map(str::to_owned).collect())
    }
}

/// Waits until the lock has `count` participants, including the holder.
async fn wait_for_participants(lock: &InterProcessMutex, count: usize) {
    let check = async || (lock.participants().await.unwrap().len() == count).then_some(());
    eventually(
        &format!("{count} lock participants"),
        PROCESS_TIMEOUT,
        check,
    )
    .await;
}

/// Compiles `Invoices.java` and returns its class path.
fn compiled(directory: &Path) -> Result<String, String> {
    let mut jars = Jars::from_env().curator()?;
    let source = repository().join("examples/migration/Invoices.java");
    java::compile(&source, &jars, directory)?;
    jars.push(directory.to_owned());
    Ok(java::class_path(&jars))
}

#[tokio::test]
#[ignore = "needs Curator"]
async fn invoice_numbers_are_unique_across_curator_and_rust_programs() -> Result<(), BoxError> {
    const EACH: usize = 25;
    let directory = TempDir::new()?;
    let classes = directory.path().to_owned();
    let compiled = blocking(move || compiled(&classes)).await;
    let classes = compiled.unwrap();
    let server = TestServer::real(Options::default()).await;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    let first = client.create("/shop/last-invoice", "0").with_parents();
    first.await?;
    // Hold the lock until both programs are waiting for it.
    let mutex = InterProcessMutex::new(&client, "/shop/invoicing")?;
    let held = mutex.acquire().await?;

    let mut original = Command::new(java::runtime()?);
    original.args(java::FAST_STARTUP_FLAGS).args([
        "-cp",
        &classes,
        "Invoices",
        &hosts,
        &EACH.to_string(),
    ]);
    let mut port = Command::new(env!("CARGO_BIN_EXE_from_curator"));
    port.args([&hosts, &EACH.to_string()]);
    let original = Running::start(original, &directory, "original")?;
    let port = Running::start(port, &directory, "port")?;
    wait_for_participants(&mutex, 3).await;
    held.release().await?;

    let mut numbers = Vec::new();
    for output_lines in [original.finish().await?, port.finish().await?] {
        assert_eq!(output_lines.len(), EACH);
        for number in output_lines {
            numbers.push(number.parse::<usize>()?);
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=2 * EACH).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn kazoo_and_rust_workers_wait_for_the_same_lock() -> Result<(), BoxError> {
    let python = python::with_kazoo().unwrap();
    let server = TestServer::real(Options::default()).await;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    client.create(CONFIG, "blue").with_parents().await?;
    let lock = InterProcessMutex::builder(&client, "/app/restart");
    let lock = lock.lock_name("__lock__").build()?;
    let held = lock.acquire().await?;

    let directory = TempDir::new()?;
    let mut original = Command::new(python);
    original.arg(repository().join("examples/migration/rolling_restart.py"));
    original.args([&hosts, "original"]);
    let mut port = Command::new(env!("CARGO_BIN_EXE_from_kazoo"));
    port.args([&hosts, "port"]);
    let both = [
        Running::start(original, &directory, "original")?,
        Running::start(port, &directory, "port")?,
    ];
    wait_for_participants(&lock, 3).await;
    let mut workers = client.get_children(WORKERS).await?.names;
    workers.sort_unstable();
    assert_eq!(workers, ["original", "port"]);
    for worker in &both {
        assert!(
            worker.output_lines().is_empty(),
            "the worker did not wait for the lock"
        );
    }
    held.release().await?;
    for worker in &both {
        worker.wait_for_output(&["applying blue"]).await;
    }
    client.set_data(CONFIG, "green").await?;
    for worker in &both {
        worker
            .wait_for_output(&["applying blue", "applying green"])
            .await;
    }
    client.set_data(CONFIG, "stop").await?;
    for worker in both {
        worker.finish().await?;
    }
    client.sync(WORKERS).await?;
    assert!(client.get_children(WORKERS).await?.names.is_empty());
    Ok(())
}

/// Returns the path of a prebuilt example from `tests/zk-bench/peers`.
fn peer_example(name: &str) -> Result<PathBuf, String> {
    let peer_example = repository().join("tests/zk-bench/peers/target/debug/examples");
    let peer_example = peer_example.join(name);
    if peer_example.exists() {
        return Ok(peer_example);
    }
    Err(format!(
        "{} is missing: run `cargo build --examples --manifest-path tests/zk-bench/peers/Cargo.toml \
         --target-dir tests/zk-bench/peers/target`",
        peer_example.display()
    ))
}

#[tokio::test]
#[ignore = "needs the programs in tests/zk-bench/peers"]
async fn example_for_each_rust_client_library_sees_config_updates() -> Result<(), BoxError> {
    let names = [
        "follow_zookeeper_client",
        "follow_zookeeper_async",
        "follow_tokio_zookeeper",
    ];
    let others: Result<Vec<_>, _> = names.into_iter().map(peer_example).collect();
    let mut programs = others.unwrap();
    programs.push(env!("CARGO_BIN_EXE_from_rust_clients").into());
    let server = TestServer::real(Options::default()).await;
    let client = Client::connect(server.connect_string()).await?;
    client.create(CONFIG, "blue").with_parents().await?;
    client.create(WORKERS, "").await?;

    let directory = TempDir::new()?;
    let mut workers = Vec::new();
    for program in &programs {
        let name = program.file_name().unwrap().to_str().unwrap();
        let mut command = Command::new(program);
        // Pass a single address, because some of the client libraries accept only one host.
        command.args([&server.addr().to_string(), name]);
        workers.push(Running::start(command, &directory, name)?);
    }
    for worker in &workers {
        worker.wait_for_output(&["blue"]).await;
    }
    client.sync(WORKERS).await?;
    let listed = client.get_children(WORKERS).await?.names;
    assert_eq!(listed.len(), programs.len(), "{listed:?}");
    client.set_data(CONFIG, "green").await?;
    for worker in &workers {
        worker.wait_for_output(&["blue", "green"]).await;
    }
    client.set_data(CONFIG, "stop").await?;
    for worker in workers {
        assert_eq!(
            with_timeout(worker.finish()).await?,
            ["blue", "green", "stop"]
        );
    }
    Ok(())
}
