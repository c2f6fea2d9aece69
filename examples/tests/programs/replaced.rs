//! Programs that use other libraries, and those that replace them, do one job together, at the same
//! time on the same server. They are the ones on the pages `docs/from-*.md`.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on says where")]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use examples::processes::Process;
use tempfile::TempDir;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use testkit::{java, python};
use tests::target::Target;
use zk_client::Client;
use zk_recipes::InterProcessMutex;

use crate::Failure;

const CONFIG: &str = "/app/config";
const WORKERS: &str = "/app/workers";
/// Java has to start, too, on a machine that may have much to do.
const LONG: Duration = Duration::from_secs(120);

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// A running program, and the file that it prints into.
struct Running {
    process: Process,
    output: PathBuf,
}

impl Running {
    fn start(mut command: Command, directory: &TempDir, name: &str) -> Result<Self, Failure> {
        let output = directory.path().join(name);
        command.stdout(File::create(&output)?);
        let process = Process::start(command)?;
        Ok(Self { process, output })
    }

    fn printed(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.output).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    async fn prints(&self, lines: &[&str]) {
        let name = self.output.display();
        let printed = async || (self.printed() == lines).then_some(());
        eventually(&format!("{name} has {lines:?}"), WAIT_TIMEOUT, printed).await;
    }

    /// What it has printed, once it has ended as it should.
    async fn ends(self) -> Result<Vec<String>, Failure> {
        let Self { process, output } = self;
        let status = tokio::time::timeout(LONG, process.wait()).await??;
        assert!(status.success(), "{}: {status}", output.display());
        let text = std::fs::read_to_string(&output)?;
        Ok(text.lines().map(str::to_owned).collect())
    }
}

/// Waits until so many hold the lock or wait for it.
async fn queued(lock: &InterProcessMutex, count: usize) {
    let is_so = async || (lock.participants().await.unwrap().len() == count).then_some(());
    eventually(&format!("{count} are in the queue"), LONG, is_so).await;
}

/// The class path of the compiled program.
fn compiled(directory: &Path) -> Result<String, String> {
    let jars = ["curator-recipes.jar", "slf4j-simple.jar"];
    let mut jars = java::debian_jars(&jars, "libcurator-recipes-java")?;
    let source = repository().join("examples/before/Invoices.java");
    java::compile(&source, &jars, directory)?;
    jars.push(directory.to_owned());
    Ok(java::class_path(&jars))
}

#[tokio::test]
#[ignore = "needs Curator"]
async fn curator_and_we_number_invoices_together() -> Result<(), Failure> {
    const EACH: usize = 25;
    let directory = TempDir::new()?;
    let classes = directory.path().to_owned();
    let compiled = blocking(move || compiled(&classes)).await;
    let classes = compiled.unwrap();
    let server = Target::start_async(Options::default()).await?;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    let first = client.create("/shop/last-invoice", "0").with_parents();
    first.await?;
    // Nobody begins before both are in the queue.
    let mutex = InterProcessMutex::new(&client, "/shop/invoicing")?;
    let held = mutex.acquire().await?;

    let mut theirs = Command::new(java::runtime()?);
    theirs
        .args(java::FAST_STARTUP_FLAGS)
        .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")
        .args(["-cp", &classes, "Invoices", &hosts, &EACH.to_string()]);
    let mut ours = Command::new(env!("CARGO_BIN_EXE_invoices"));
    ours.args([&hosts, &EACH.to_string()]);
    let theirs = Running::start(theirs, &directory, "theirs")?;
    let ours = Running::start(ours, &directory, "ours")?;
    queued(&mutex, 3).await;
    held.release().await?;

    let mut numbers = Vec::new();
    for printed in [theirs.ends().await?, ours.ends().await?] {
        assert_eq!(printed.len(), EACH);
        for number in printed {
            numbers.push(number.parse::<usize>()?);
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=2 * EACH).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn kazoo_and_we_take_a_configuration_in_turn() -> Result<(), Failure> {
    let python = python::with_kazoo().unwrap();
    let server = Target::start_async(Options::default()).await?;
    let hosts = server.connect_string();
    let client = Client::connect(&hosts).await?;
    client.create(CONFIG, "blue").with_parents().await?;
    let lock = InterProcessMutex::builder(&client, "/app/restart");
    let lock = lock.lock_name("__lock__").build()?;
    let held = lock.acquire().await?;

    let directory = TempDir::new()?;
    let mut theirs = Command::new(python);
    theirs.arg(repository().join("examples/before/rolling_restart.py"));
    theirs.args([&hosts, "theirs"]);
    let mut ours = Command::new(env!("CARGO_BIN_EXE_rolling_restart"));
    ours.args([&hosts, "ours"]);
    let both = [
        Running::start(theirs, &directory, "theirs")?,
        Running::start(ours, &directory, "ours")?,
    ];
    queued(&lock, 3).await;
    let mut workers = client.get_children(WORKERS).await?.names;
    workers.sort_unstable();
    assert_eq!(workers, ["ours", "theirs"]);
    for worker in &both {
        assert!(worker.printed().is_empty(), "it has not waited");
    }
    held.release().await?;
    for worker in &both {
        worker.prints(&["takes blue"]).await;
    }
    client.set_data(CONFIG, "green").await?;
    for worker in &both {
        worker.prints(&["takes blue", "takes green"]).await;
    }
    client.set_data(CONFIG, "stop").await?;
    for worker in both {
        worker.ends().await?;
    }
    client.sync(WORKERS).await?;
    assert!(client.get_children(WORKERS).await?.names.is_empty());
    Ok(())
}

/// A program of `zk-bench/peers`.
fn built(name: &str) -> Result<PathBuf, String> {
    let built = repository().join("zk-bench/peers/target/debug/examples");
    let built = built.join(name);
    if built.exists() {
        return Ok(built);
    }
    Err(format!(
        "{} is missing: run `cargo build --examples --manifest-path zk-bench/peers/Cargo.toml \
         --target-dir zk-bench/peers/target`",
        built.display()
    ))
}

#[tokio::test]
#[ignore = "needs the programs in zk-bench/peers"]
async fn programs_with_other_rust_clients_and_ours_follow_one_configuration() -> Result<(), Failure>
{
    let names = [
        "follow_zookeeper_client",
        "follow_zookeeper_async",
        "follow_tokio_zookeeper",
        "follow_zookeeper",
    ];
    let others: Result<Vec<_>, _> = names.into_iter().map(built).collect();
    let mut programs = others.unwrap();
    programs.push(env!("CARGO_BIN_EXE_follow_config").into());
    let server = Target::start_async(Options::default()).await?;
    let client = Client::connect(server.connect_string()).await?;
    client.create(CONFIG, "blue").with_parents().await?;
    client.create(WORKERS, "").await?;

    let directory = TempDir::new()?;
    let mut workers = Vec::new();
    for program in &programs {
        let name = program.file_name().unwrap().to_str().unwrap();
        let mut command = Command::new(program);
        // Not all of them take several hosts.
        command.args([&server.addr().to_string(), name]);
        workers.push(Running::start(command, &directory, name)?);
    }
    for worker in &workers {
        worker.prints(&["blue"]).await;
    }
    client.sync(WORKERS).await?;
    let listed = client.get_children(WORKERS).await?.names;
    assert_eq!(listed.len(), programs.len(), "{listed:?}");
    client.set_data(CONFIG, "green").await?;
    for worker in &workers {
        worker.prints(&["blue", "green"]).await;
    }
    client.set_data(CONFIG, "stop").await?;
    for worker in workers {
        assert_eq!(
            with_timeout(worker.ends()).await?,
            ["blue", "green", "stop"]
        );
    }
    Ok(())
}
