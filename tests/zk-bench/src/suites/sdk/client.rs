//! The `client` subcommand, which benchmarks client libraries against the null server.
//!
//! The libraries are measured one at a time, each in its own process. `zk-client` runs in
//! `zk-client-probe`. The other libraries are built by the separate `tests/zk-bench/peers` package,
//! to keep their dependencies out of the workspace. All libraries run the workload in
//! `client_load.rs`.
//!
//! The built-in load generator is also measured. It does not use a client library, so it shows the
//! best performance possible with this server and transport.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::error::{BenchError, BenchResult, Context};
use crate::load::workload::{Span, Workload};
use crate::report::Figures;
use crate::server::{Fsync, Server, ServerKind, current_exe};
use crate::suites::Harness;

const OURS: &str = "zk-client";
const RAW: &str = "raw protocol";
const PEERS: [&str; 3] = ["zookeeper-client", "tokio-zookeeper", "zookeeper-async"];
/// The window sizes (numbers of requests in flight) to benchmark. A window of 1 is used to measure
/// latency, and the larger windows are used to measure throughput.
const WINDOWS: [usize; 3] = [1, 64, 512];

/// The label, JSON field and divisor of each reported metric.
const METRICS: [(&str, &str, f64); 4] = [
    ("gets/s", "rate", 1.0),
    ("client CPU µs/op", "cpu_us", 1.0),
    ("p50 µs", "p50_us", 1.0),
    ("RSS MiB", "resident", 1_048_576.0),
];

/// Locates `zk-client-probe`, which is built alongside this executable.
fn find_probe() -> BenchResult<PathBuf> {
    let sibling = current_exe()?.with_file_name("zk-client-probe");
    if sibling.is_file() {
        return Ok(sibling);
    }
    Err(BenchError::Setup(format!(
        "{} not found; build it with `cargo build -p zk-bench` using the same profile",
        sibling.display()
    )))
}

/// Locates `zk-bench-peers` next to this executable or in its package's release directory.
fn find_peers() -> BenchResult<PathBuf> {
    let sibling = current_exe()?.with_file_name("zk-bench-peers");
    let built = Path::new("tests/zk-bench/peers/target/release/zk-bench-peers");
    let candidates = [sibling.as_path(), built];
    let found = candidates.into_iter().find(|path| path.is_file());
    found.map(Path::to_path_buf).ok_or_else(|| {
        BenchError::Setup(
            "zk-bench-peers not found; build it with `cargo build --release --manifest-path \
             tests/zk-bench/peers/Cargo.toml`, or use --without-peers"
                .into(),
        )
    })
}

/// Starts a null server and measures every client against it.
pub(crate) fn run(harness: &Harness, duration: Duration, with_peers: bool) -> BenchResult<Figures> {
    let (probe, peers) = (find_probe()?, with_peers.then(find_peers).transpose()?);
    let scratch = harness.scratch()?;
    let server = Server::start(
        ServerKind::Null,
        1,
        &harness.programs,
        scratch.path(),
        Fsync::Off,
    )?;
    let addr = server.target().addr.to_string();
    let mut rows = Vec::new();
    for window in WINDOWS {
        let clients = [RAW, OURS].into_iter();
        let clients = clients.chain(PEERS.into_iter().filter(|_| with_peers));
        rows.extend(clients.map(|client| (client, window)));
    }
    let mut figures = Figures::default();
    for _ in 0..harness.rounds {
        for &(client, window) in &rows {
            eprintln!("measuring {client}, {window} in flight");
            let result = match &peers {
                _ if client == RAW => run_raw_protocol(&server, window, duration)?,
                Some(peers) if client != OURS => {
                    run_client_process(peers, Some(client), &addr, window, duration)?
                }
                _ => run_client_process(&probe, None, &addr, window, duration)?,
            };
            for (label, field, unit) in METRICS {
                if let Some(value) = result[field].as_f64() {
                    figures.add(&format!("{window} in flight"), label, client, value / unit);
                }
            }
        }
    }
    Ok(figures)
}

fn run_client_process(
    program: &Path,
    client: Option<&str>,
    addr: &str,
    window: usize,
    duration: Duration,
) -> BenchResult<Value> {
    let mut command = Command::new(program);
    command.args(client).args([
        addr,
        &window.to_string(),
        &duration.as_secs_f64().to_string(),
    ]);
    let output = command
        .output()
        .with_context(|| format!("run {}", program.display()))?;
    let parsed = serde_json::from_slice(&output.stdout)
        .ok()
        .filter(|_| output.status.success());
    parsed.ok_or_else(|| {
        BenchError::Validation(format!(
            "{command:?} produced no valid results ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ))
    })
}

fn run_raw_protocol(server: &Server, window: usize, duration: Duration) -> BenchResult<Value> {
    let span = Span {
        warm_up: Duration::from_millis(300),
        measure: duration,
    };
    let sample = Workload {
        is_write: false,
        conns: 1,
        window,
    }
    .run(server.target(), span)?;
    Ok(json!({
        "rate": sample.rate,
        "cpu_us": sample.generator_cores * 1e6 / sample.rate,
        "p50_us": sample.latency.map(|latency| latency.p50),
    }))
}
