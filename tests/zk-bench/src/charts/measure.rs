//! Runs the charted benchmarks and collects their JSON results.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::{SUITES, read_json};
use crate::error::{BenchError, BenchResult, Context};
use crate::machine::procfs;
use crate::server::current_exe;

/// The share of the machine's CPU time that other processes may use.
const MAX_BUSY_SHARE: f64 = 0.1;
const IDLE_CHECK_DURATION: Duration = Duration::from_secs(2);

/// Runs each suite in a new process with the global `options`, and returns all results.
///
/// Fails for a debug build, or if the machine is busy before or after a suite. With `force`, it
/// records a warning instead, which every chart then shows.
pub(crate) fn run(options: &[OsString], dir: &Path, force: bool) -> BenchResult<Value> {
    let program = current_exe()?;
    let mut results = json!({
        "machine": procfs::machine(),
        "date": humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        "version": env!("CARGO_PKG_VERSION"),
    });
    let check = |results: &mut Value| {
        let busy = procfs::busy_share(IDLE_CHECK_DURATION)?;
        let warning = match () {
            () if cfg!(debug_assertions) => "this is a debug build".to_owned(),
            () if busy > MAX_BUSY_SHARE => format!("the machine is {:.0}% busy", busy * 100.0),
            () => return Ok(()),
        };
        if !force {
            return Err(BenchError::Setup(format!(
                "{warning}; pass --force to measure anyway"
            )));
        }
        results["warning"] = warning.into();
        Ok(())
    };
    check(&mut results)?;
    for suite in SUITES {
        let file = dir.join(format!("{}.json", suite.name));
        let mut command = Command::new(&program);
        command
            .args(suite.command.split(' '))
            .args(options)
            .arg("--json")
            .arg(&file);
        let status = command
            .status()
            .with_context(|| format!("run `{}`", suite.command))?;
        if !status.success() {
            return Err(BenchError::Setup(format!(
                "`{}` failed with {status}",
                suite.command
            )));
        }
        results[suite.name] = read_json(&file)?;
        // The recorded command line contains local paths.
        results[suite.name]["command"] = format!("zk-bench {}", suite.command).into();
        check(&mut results)?;
    }
    Ok(results)
}
