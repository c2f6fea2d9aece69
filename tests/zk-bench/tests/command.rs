//! End-to-end tests for the `zk-bench` binary. They run it against a real server and against a
//! server that sends incorrect replies.

// The benchmarks read `/proc`.
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::process::Command;

use serde_json::Value;
use testkit::jars::Jars;
use testkit::line_process::LineProcess;
use testkit::raw::four_letter;
use zk_server_lite::ZkServer;

/// Returns the command for a line of space-separated arguments.
fn zk_bench(args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk-bench"));
    command.args(args.split_whitespace());
    command
}

/// Runs a benchmark that must succeed, and returns its JSON report.
fn report(args: &str) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let json_path = dir.path().join("report.json");
    let mut command = zk_bench(args);
    command.arg("--dir").arg(dir.path());
    let output = command.arg("--json").arg(&json_path).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{stderr}");
    let entries = std::fs::read_dir(dir.path()).unwrap();
    assert_eq!(entries.count(), 1, "only the report may remain");
    let json = std::fs::read(&json_path).unwrap();
    serde_json::from_slice(&json).unwrap()
}

/// Runs a command that must exit with `status` and print no results. Returns its stderr.
fn failure(command: &mut Command, status: i32) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(status), "{stderr}");
    assert!(output.stdout.is_empty(), "a failed run printed results");
    stderr
}

/// Runs `test` with the address of a new embedded server.
fn with_server(test: impl FnOnce(&str)) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let builder = ZkServer::builder();
    let server = runtime.block_on(builder.start()).unwrap();
    test(&server.addr().unwrap().to_string());
    runtime.block_on(server.stop());
}

/// Asserts that `competitor` has a positive figure for `metric` in `case`.
#[track_caller]
fn assert_measured(report: &Value, case: &str, metric: &str, competitor: &str) {
    let is_measured = report["figures"].as_array().unwrap().iter().any(|series| {
        series["case"] == case
            && series["metric"] == metric
            && series["competitor"] == competitor
            && series["rounds"][0].as_f64().unwrap() > 0.0
    });
    assert!(is_measured, "{case}, {metric}: {report}");
}

#[test]
fn workloads_pass_against_embedded_server_and_delete_their_nodes() {
    with_server(|addr| {
        let node_count = || {
            let srvr = four_letter(addr.parse().unwrap(), "srvr").unwrap();
            let line = srvr.lines().find(|line| line.starts_with("Node count: "));
            line.unwrap().to_owned()
        };
        let before = node_count();
        let seconds = testkit::scaled(0.02, 0.25);
        let json = report(&format!(
            "run --connect {addr} --seconds {seconds} --warm 0.01"
        ));
        assert_eq!(node_count(), before, "a run must delete its nodes");
        for workload in ["get-4x64", "set-4x64"] {
            assert_measured(&json, workload, "ops/s", addr);
            assert_measured(&json, workload, "p50 µs", addr);
        }
    });
}

#[test]
fn run_fails_and_prints_no_results_if_node_versions_do_not_increase() {
    let mut null = LineProcess::start("the null server", &mut zk_bench("null")).unwrap();
    let args = format!("run --connect {} --workload set-4x64", null.recv());
    let stderr = failure(&mut zk_bench(&args), 1);
    assert!(
        stderr.contains("validation failed: node has version"),
        "{stderr}"
    );
}

#[test]
fn error_for_unknown_workload_includes_its_name() {
    let mut command = zk_bench("run --connect 127.0.0.1:1 --workload put-9x9");
    assert!(failure(&mut command, 2).contains("put-9x9"));
}

#[test]
fn error_for_unknown_case_includes_its_name() {
    let stderr = failure(&mut zk_bench("locks --case barrier"), 1);
    assert!(stderr.contains("no case contains `barrier`"), "{stderr}");
}

#[test]
fn locks_command_suggests_installing_jdk_when_java_is_missing() {
    let stderr = failure(zk_bench("locks").env_remove("JAVA_HOME").env("PATH", ""), 1);
    assert!(
        stderr.contains("install `default-jdk-headless`"),
        "{stderr}"
    );
}

#[test]
fn directory_without_jars_does_not_fall_back_to_debian() {
    let stderr = failure(&mut zk_bench("heartbeats --jars src"), 1);
    assert!(stderr.contains("`zookeeper` jar, but has 0"), "{stderr}");
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn heartbeats_command_reports_the_version_of_the_jars() {
    let json = report("heartbeats --holders 3 --session-timeout 10 --rounds 1");
    let version = Jars::from_env().version("zookeeper").unwrap();
    for metric in ["transactions/s", "log MB/day per member"] {
        assert_measured(
            &json,
            "3 holding, 10s sessions",
            metric,
            &format!("ZooKeeper {version}"),
        );
    }
}

#[test]
#[ignore = "slow: runs a benchmark for several seconds"]
fn compare_command_runs_an_ensemble() {
    let json = report("compare --members 3 --without-apache --workload get-1x1 --rounds 1");
    assert_measured(&json, "get-1x1, fsync on", "server CPU µs/op", "zk-server");
}

#[test]
#[ignore = "slow: runs a benchmark for several seconds"]
fn client_command_finds_and_runs_zk_client_probe() {
    let json = report("client --without-peers --rounds 1 --seconds 0.3");
    for case in ["1 in flight", "64 in flight", "512 in flight"] {
        assert_measured(&json, case, "gets/s", "zk-client");
    }
}

#[test]
#[ignore = "slow: runs a benchmark for several seconds"]
fn recipes_command_prints_one_result_per_input_line() {
    with_server(|addr| {
        let mut worker = LineProcess::start("the worker", &mut zk_bench("recipes")).unwrap();
        for (load, has_handoff) in [
            ("/locks/a mutex 3 20 1000", true),
            ("/locks/b semaphore:2 3 20 1000", false),
            ("/locks/c overload:200 2 20 1000", true),
            ("/locks/d tasks:4 1 20 200", true),
            ("/locks/e cold-keys 1 20 200", true),
            ("/locks/f outer-timeout:200 2 20 500", true),
            ("/locks/g held-semaphore:6 2 20 200", false),
            ("/leaders/a latch 3 20 1000", true),
            ("/leaders/b latch:dies 3 20 1000", true),
            ("/jobs/a put:50 2 0 0", false),
            ("/jobs/b take:100 3 0 0", false),
            ("/jobs/c take-pipelined:100 3 0 0", false),
        ] {
            worker.send(&format!("{addr} {load}"));
            let result: Value = serde_json::from_str(&worker.recv()).unwrap();
            assert!(result["rate"].as_f64().unwrap() > 0.0, "{load}: {result}");
            let is_positive = result["p50_us"].as_f64().map(|p50| p50 > 0.0);
            assert_eq!(is_positive, has_handoff.then_some(true), "{load}: {result}");
        }
    });
}
