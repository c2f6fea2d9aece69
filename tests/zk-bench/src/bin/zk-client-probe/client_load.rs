//! The workload used to benchmark client libraries. Concurrent tasks share one session and
//! repeatedly read the same node.
//!
//! Everything runs on one thread. `tests/zk-bench/peers` also compiles this file, so that all
//! client libraries are measured identically. For that reason, this file must not depend on any
//! crate other than `tokio` and `serde_json`.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::fs;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Size of the data in the null server's getData replies.
const DATA_LEN: usize = 1024;
/// How long the workload runs before measurement starts.
const WARM_UP: Duration = Duration::from_millis(300);
/// The latency sampling interval, in requests. If only one request is in flight at a time, every
/// latency is recorded instead.
const LATENCY_SAMPLE_INTERVAL: u64 = 64;

type BoxError = Box<dyn Error>;

/// Statistics shared by all tasks.
#[derive(Default)]
struct Stats {
    ops: Cell<u64>,
    latencies: RefCell<Vec<Duration>>,
}

/// Runs the workload with `window` concurrent tasks. Returns the request rate, CPU time per
/// request, median latency and resident memory.
///
/// Must be called inside a `LocalSet`.
pub(crate) async fn load(
    window: usize,
    duration: Duration,
    get: impl AsyncFn() -> Result<usize, BoxError> + 'static,
) -> Result<Value, BoxError> {
    let stats = Rc::new(Stats::default());
    let get = Rc::new(get);
    let start = Instant::now();
    let mut tasks = Vec::new();
    for _ in 0..window {
        let (stats, get) = (Rc::clone(&stats), Rc::clone(&get));
        tasks.push(tokio::task::spawn_local(async move {
            loop {
                let sent = Instant::now();
                if sent - start >= WARM_UP + duration {
                    return Ok(());
                }
                let len = get().await.map_err(|error| error.to_string())?;
                if len != DATA_LEN {
                    return Err(format!("expected {DATA_LEN} bytes of node data, got {len}"));
                }
                if sent - start >= WARM_UP {
                    stats.ops.set(stats.ops.get() + 1);
                    if window == 1 || stats.ops.get().is_multiple_of(LATENCY_SAMPLE_INTERVAL) {
                        stats.latencies.borrow_mut().push(sent.elapsed());
                    }
                }
            }
        }));
    }
    tokio::time::sleep(WARM_UP).await;
    let before = thread_cpu_time()?;
    for task in tasks {
        task.await??;
    }
    let cpu_used = thread_cpu_time()?.saturating_sub(before);
    let mut latencies = stats.latencies.take();
    latencies.sort();
    let p50 = latencies
        .get(latencies.len() / 2)
        .copied()
        .unwrap_or_default();
    #[expect(
        clippy::cast_precision_loss,
        reason = "the request count of a short run is far below 2^52"
    )]
    let ops = stats.ops.get() as f64;
    Ok(json!({
        "rate": ops / duration.as_secs_f64(),
        "cpu_us": cpu_used.as_secs_f64() * 1e6 / ops,
        "p50_us": p50.as_secs_f64() * 1e6,
        "resident": resident_bytes()?,
    }))
}

fn thread_cpu_time() -> Result<Duration, BoxError> {
    let text = fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = text
        .split_whitespace()
        .next()
        .ok_or("/proc/thread-self/schedstat is empty")?;
    Ok(Duration::from_nanos(nanos.parse()?))
}

fn resident_bytes() -> Result<u64, BoxError> {
    let text = fs::read_to_string("/proc/self/status")?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .ok_or("/proc/self/status has no VmRSS line")?;
    let kib: u64 = line
        .split_whitespace()
        .next()
        .ok_or("VmRSS in /proc/self/status has no value")?
        .parse()?;
    Ok(kib * 1024)
}
