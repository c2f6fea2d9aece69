//! Checks that a seed gives the same requests, replies and log lines in every process.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use std::sync::Mutex;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;
use std::{env, fmt, thread};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use zk_client::__private::default_wall_clock;
use zk_client::ClientBuilder;
use zk_server_lite::{InProcessStream, Network, ZkEnsemble, run_seeded};

use super::{assert_passes, pipeline, scenario};

/// The name of the test below, which starts itself.
const TEST_NAME: &str = "recipe_chaos::replay::seed_gives_the_same_run_in_every_process";
/// Set for a child process: the directory for its transcripts, which is named after its number.
const TRANSCRIPT_DIR_VAR: &str = "ZK_TEST_TRANSCRIPT_DIR";
const DEFAULT_PROCESSES: usize = 100;
/// The processes are each other's load.
const PROCESSES_PER_CORE: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Run {
    Recipes(u64),
    Pipeline(u64),
}

/// Three consecutive seeds cover every recipe, both timings and both sizes of ensemble.
fn runs() -> [Run; 4] {
    let seed = testkit::seed();
    [
        Run::Recipes(seed),
        Run::Recipes(seed + 1),
        Run::Recipes(seed + 2),
        Run::Pipeline(seed),
    ]
}

#[test]
#[ignore = "scheduled: takes minutes, and needs `--cfg tokio_unstable`"]
fn seed_gives_the_same_run_in_every_process() {
    if let Some(dir) = env::var_os(TRANSCRIPT_DIR_VAR) {
        return write_transcripts(Path::new(&dir));
    }
    if !cfg!(tokio_unstable) {
        panic!("run this with `.ci/run replay`");
    }
    let processes =
        env::var("ZK_TEST_RUNS").map_or(DEFAULT_PROCESSES, |runs| runs.parse().unwrap());
    let root = tempfile::tempdir().unwrap();
    let expected = run_process(root.path(), 0);
    let distinct: BTreeSet<_> = expected.iter().collect();
    assert_eq!(
        distinct.len(),
        expected.len(),
        "two seeds gave the same run"
    );
    for transcript in &expected {
        for source in [
            "sent bytes",
            "received bytes",
            "zk_client",
            "zk_recipes",
            "zk_server_lite",
        ] {
            assert!(transcript.contains(source), "nothing from {source}");
        }
    }

    let threads = thread::available_parallelism().unwrap().get() * PROCESSES_PER_CORE;
    let compare = |first: usize| {
        for process in (first..processes).step_by(threads) {
            let actual = run_process(root.path(), process);
            for ((run, expected), actual) in runs().iter().zip(&expected).zip(&actual) {
                let mut lines = expected.lines().zip(actual.lines()).enumerate();
                if let Some((line, (expected, actual))) = lines.find(|(_, (a, b))| a != b) {
                    panic!("{run:?} differs at line {line}:\n{expected}\n{actual}");
                }
                assert_eq!(expected.len(), actual.len(), "{run:?} ends differently");
            }
        }
    };
    thread::scope(|scope| {
        for first in 1..=threads {
            scope.spawn(move || compare(first));
        }
    });
}

/// Returns a new process's transcript of each run.
fn run_process(root: &Path, number: usize) -> [String; 4] {
    let dir = root.join(number.to_string());
    fs::create_dir(&dir).unwrap();
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", "--ignored", TEST_NAME])
        .env(TRANSCRIPT_DIR_VAR, &dir)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stdout)
    );
    let transcripts = runs().map(|run| fs::read_to_string(transcript_path(&dir, run)).unwrap());
    fs::remove_dir_all(dir).unwrap();
    transcripts
}

fn transcript_path(dir: &Path, run: Run) -> PathBuf {
    dir.join(format!("{run:?}"))
}

fn write_transcripts(dir: &Path) {
    // A seed must replay alone what it did after other seeds, so the order varies.
    let number: usize = dir.file_name().unwrap().to_str().unwrap().parse().unwrap();
    let mut runs = runs();
    let first = number % runs.len();
    runs.rotate_left(first);
    for run in runs {
        let (Run::Recipes(seed) | Run::Pipeline(seed)) = run;
        run_seeded([seed], async |seed| {
            // The transcript ends with the test, because tokio drops the remaining tasks in an order
            // that depends on the process's earlier tasks.
            let _subscriber = log_to(&transcript_path(dir, run));
            assert_passes(async |checker| match run {
                Run::Recipes(_) => scenario(seed, |builder| builder, checker).await,
                Run::Pipeline(_) => pipeline::scenario(seed, checker).await,
            })
            .await;
        });
    }
}

fn log_to(path: &Path) -> DefaultGuard {
    let file = io::BufWriter::new(File::create(path).unwrap());
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_ansi(false)
        .with_timer(write_virtual_time as fn(&mut Writer<'_>) -> fmt::Result)
        .with_writer(Mutex::new(file));
    tracing::subscriber::set_default(subscriber.finish())
}

fn write_virtual_time(writer: &mut Writer<'_>) -> fmt::Result {
    let now = default_wall_clock().now();
    write!(
        writer,
        "{:?}",
        now.duration_since(SystemTime::UNIX_EPOCH).unwrap()
    )
}

/// Connects over `network`, and logs a digest of all traffic at the trace level.
pub(super) fn with_traced_traffic(
    builder: ClientBuilder,
    network: &Network<ZkEnsemble>,
) -> ClientBuilder {
    let connect = network.connector();
    builder.connector(move |host| {
        let connecting = connect(host);
        async move { connecting.await.map(TracedStream) }
    })
}

struct TracedStream(InProcessStream);

fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

impl AsyncRead for TracedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buf))?;
        let bytes = &buf.filled()[start..];
        tracing::trace!(len = bytes.len(), digest = digest(bytes), "received bytes");
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TracedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let len = ready!(Pin::new(&mut self.0).poll_write(cx, bytes))?;
        tracing::trace!(len, digest = digest(&bytes[..len]), "sent bytes");
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
