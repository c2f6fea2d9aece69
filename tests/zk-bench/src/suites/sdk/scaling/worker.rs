//! The process that runs a `zk-recipes` scenario.
//!
//! It reads `<host:port> <root path> <scenario> <participants> <items>` from stdin, and writes one
//! JSON value per line. `"start"` and `"stop"` enclose the measurement, and `"settle"` waits for a
//! pause in the traffic. The parent acknowledges each of these with an empty line. An object ends
//! the run, and has an `error` field if the run failed. `CuratorScaling.java` uses the same
//! protocol.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use serde_json::json;
use testkit::sync::Mutex;
use tokio::runtime::Builder;
use tokio::sync::{OnceCell, watch};

use super::run::{Run, RunResult, TICK, read_line};
use super::{RECIPE_NODE, scenarios};
use crate::error::{BenchResult, Context};
use crate::machine::procfs;
use crate::suites::sdk::load::connect;

/// Runs the scenario that the parent process requests.
pub(crate) fn run_from_stdin() -> BenchResult<()> {
    let line = read_line().with_context(|| "read a scenario from stdin".into())?;
    // By default, tokio checks timers only after 61 polls. The stall would then add up the work of
    // up to 61 participants, which stand for separate processes.
    let runtime = Builder::new_current_thread()
        .enable_all()
        .event_interval(1)
        .build();
    let runtime = runtime.with_context(|| "build a Tokio runtime".into())?;
    let result = match runtime.block_on(run_scenario(&line.unwrap_or_default())) {
        Ok(stall) => json!({ "stall_ms": stall.as_secs_f64() * 1e3 }),
        Err(error) => json!({ "error": error.to_string() }),
    };
    println!("{result}");
    Ok(())
}

/// Runs one scenario, and returns the longest executor stall during its measurement.
async fn run_scenario(line: &str) -> RunResult<Duration> {
    let [server, root, name, participants, items] = line.split(' ').collect::<Vec<_>>()[..] else {
        return Err(format!("invalid scenario specification `{line}`").into());
    };
    let scenario = scenarios::find(name)?;
    let mut clients = Vec::new();
    for _ in 0..participants.parse::<usize>()? {
        clients.push(connect(server).await?);
    }
    let run = Arc::new(Run {
        root: root.to_owned(),
        path: format!("{root}/{RECIPE_NODE}"),
        clients,
        items: items.parse()?,
        delivered: watch::Sender::default(),
        held: AtomicUsize::new(0),
        contenders_queued: OnceCell::new(),
        longest_stall: Mutex::default(),
        measured_stall: Mutex::default(),
    });
    // The timer runs in the root future, which tokio polls between any two tasks. In a task, it
    // would also measure the length of the run queue that all participants share.
    let mut task = tokio::spawn((scenario.run)(Arc::clone(&run)));
    loop {
        let (run_delay, start) = (procfs::thread_run_delay()?, Instant::now());
        if let Ok(result) = tokio::time::timeout(TICK, &mut task).await {
            break result??;
        }
        // The relay and the server compete for the same CPUs.
        let (elapsed, preempted) = (start.elapsed(), procfs::thread_run_delay()? - run_delay);
        let mut longest = run.longest_stall.lock();
        *longest = elapsed.saturating_sub(TICK + preempted).max(*longest);
    }
    let stall = *run.measured_stall.lock();
    Ok(stall.ok_or("the scenario did not stop its measurement")?)
}
