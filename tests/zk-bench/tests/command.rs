//! End-to-end tests for the `zk-bench` binary. They run it against a real server and against a
//! server that sends incorrect replies.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Output, Stdio};

use zk_server_lite::ZkServer;

fn zk_bench(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_zk-bench"))
        .args(args)
        .output()
        .unwrap()
}

/// Returns the node count that the server reports through `srvr`.
fn node_count(addr: &str) -> u64 {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.write_all(b"srvr").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("Node count: "));
    line.unwrap().trim().parse().unwrap()
}

struct NullServer(Child, String);

impl NullServer {
    fn start() -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_zk-bench"))
            .arg("null")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut addr = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut addr)
            .unwrap();
        Self(child, addr.trim().to_owned())
    }
}

impl Drop for NullServer {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn workloads_pass_against_embedded_server_and_delete_their_nodes() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let json_path = dir.path().join("figures.json");
    let server = runtime.block_on(ZkServer::builder().start()).unwrap();
    let addr = server.addr().unwrap().to_string();
    let before = node_count(&addr);
    // Omits `fanout-1000`, which needs more file descriptors than some machines allow.
    let names = "get-1x1,get-4x64,get-1x256,mixed-4x64,set-1x1,set-4x64,create-1x1,create-4x64,multi-4x16,sessions-8,\
                 ephemerals-200x10,lock-2,lock-8,lock-32";
    let output = zk_bench(&[
        "run",
        "--connect",
        &addr,
        "--workload",
        names,
        "--seconds",
        testkit::scaled("0.05", "0.25"),
        "--warm",
        "0.05",
        "--json",
        json_path.to_str().unwrap(),
    ]);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&json_path).unwrap()).unwrap();
    let results = report["results"].as_array().unwrap();
    assert_eq!(results.len(), names.split(',').count());
    for result in results {
        assert!(
            result["figures"]["rate"].as_f64().unwrap() > 0.0,
            "{result}"
        );
        assert!(
            result["figures"]["p50_us"].as_f64().unwrap() > 0.0,
            "{result}"
        );
    }
    assert_eq!(node_count(&addr), before, "a run must delete its nodes");
    runtime.block_on(server.stop());
}

#[test]
fn run_fails_and_prints_no_results_if_node_versions_do_not_increase() {
    let null = NullServer::start();
    let output = zk_bench(&[
        "run",
        "--connect",
        &null.1,
        "--workload",
        "set-4x64",
        "--seconds",
        "0.1",
    ]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("validation failed") && stderr.contains("version"),
        "{stderr}"
    );
    assert!(
        output.stdout.is_empty(),
        "a failed run must not print results"
    );
}

#[test]
fn error_for_unknown_workload_includes_its_name() {
    let output = zk_bench(&["run", "--connect", "127.0.0.1:1", "--workload", "get-9x9"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("get-9x9"));
}

#[test]
#[ignore = "slow: runs a benchmark for several seconds"]
fn client_command_finds_and_runs_zk_client_probe() {
    let dir = tempfile::tempdir().unwrap();
    let output = zk_bench(&[
        "client",
        "--without-peers",
        "--rounds",
        "1",
        "--seconds",
        "1",
        "--dir",
        dir.path().to_str().unwrap(),
    ]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success(),
        "{text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let rows = text.lines().filter(|line| line.starts_with("| zk-client"));
    assert_eq!(rows.count(), 3, "{text}");
}

#[test]
#[ignore = "slow: runs a benchmark for several seconds"]
fn recipes_command_prints_one_result_per_input_line() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = runtime.block_on(ZkServer::builder().start()).unwrap();
    let addr = server.addr().unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_zk-bench"))
        .arg("recipes")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    writeln!(stdin, "{addr} /locks/a mutex 3 20 1000").unwrap();
    writeln!(stdin, "{addr} /locks/b semaphore:2 3 20 1000").unwrap();
    writeln!(stdin, "{addr} /leaders/a latch 3 20 1000").unwrap();
    writeln!(stdin, "{addr} /leaders/b latch:dies 3 20 1000").unwrap();
    writeln!(stdin, "{addr} /jobs/a put:50 2 0 0").unwrap();
    writeln!(stdin, "{addr} /jobs/b take:100 3 0 0").unwrap();
    drop(stdin);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success());
    let results: Vec<serde_json::Value> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(results.len(), 6);
    assert!(
        results
            .iter()
            .all(|result| result["rate"].as_f64().unwrap() > 0.0)
    );
    for index in [0, 2, 3] {
        assert!(
            results[index]["p50_us"].as_f64().unwrap() > 0.0,
            "{results:?}"
        );
    }
    // A semaphore with several leases has no handoff latency.
    assert!(results[1]["p50_us"].is_null());
    runtime.block_on(server.stop());
}

#[test]
fn locks_command_suggests_installing_jdk_when_java_is_missing() {
    let output = Command::new(env!("CARGO_BIN_EXE_zk-bench"))
        .arg("locks")
        .env_remove("JAVA_HOME")
        .env("PATH", "")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("install `default-jdk-headless`"),
        "{stderr}"
    );
}

#[test]
fn snapshots_command_measures_writes_log_growth_and_recovery() {
    for topology in [&[][..], &["--members", "3"]] {
        let dir = tempfile::tempdir().unwrap();
        let json_path = dir.path().join("snapshots.json");
        let output = Command::new(env!("CARGO_BIN_EXE_zk-bench"))
            .args(["snapshots", "--without-apache", "--megabytes", "1"])
            .args(["--seconds", "0.3", "--snap-count", "500"])
            .args(topology)
            .arg("--dir")
            .arg(dir.path())
            .arg("--json")
            .arg(&json_path)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        let report: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&json_path).unwrap()).unwrap();
        for label in ["writes/s", "slowest write", "recovery", "peak size"] {
            let mut figures = report["figures"].as_array().unwrap().iter();
            let figure = figures.find(|figure| figure["what"].as_str().unwrap().starts_with(label));
            assert!(
                figure.unwrap()["values"][0].as_f64().unwrap() > 0.0,
                "{report}"
            );
        }
        let entries = std::fs::read_dir(dir.path()).unwrap();
        assert_eq!(entries.count(), 1, "only the report may remain");
    }
}

/// Runs `scaling` against an embedded server, and returns its table and its JSON rows.
fn scaling(args: &str) -> (String, Vec<serde_json::Value>) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime
        .block_on(ZkServer::builder().ttl_nodes(true).start())
        .unwrap();
    let addr = server.addr().unwrap().to_string();
    let dir = tempfile::tempdir().unwrap();
    let json_path = dir.path().join("scaling.json");
    let before = node_count(&addr);
    let output = Command::new(env!("CARGO_BIN_EXE_zk-bench"))
        .args(["scaling", "--connect", &addr])
        .args(args.split(' '))
        .arg("--dir")
        .arg(dir.path())
        .arg("--json")
        .arg(&json_path)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}{stderr}");
    assert_eq!(node_count(&addr), before, "a run must delete its nodes");
    runtime.block_on(server.stop());
    let report: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&json_path).unwrap()).unwrap();
    (text, report["scaling"].as_array().unwrap().clone())
}

#[test]
fn scaling_counts_requests_events_and_bytes() {
    let (text, rows) = scaling(
        "--without-curator --scenario cache,mutex,queue-backlog --participants 3 --items 5 \
         --timeout 60",
    );
    assert_eq!(rows.len(), 5, "{text}");
    for row in &rows {
        let cost = &row["zk-recipes"];
        assert_eq!(cost["status"], "ok", "{text}");
        for field in ["requests", "sent_bytes", "received_bytes"] {
            assert!(cost[field].as_u64().unwrap() > 0, "{text}");
        }
        assert!(cost["stall_ms"].is_number(), "{text}");
    }
    // Each of the three observers is notified of ten changes.
    assert_eq!(rows[0]["zk-recipes"]["events"], 30, "{text}");
}

#[test]
fn scaling_reports_a_timeout_without_figures_and_continues() {
    let (text, rows) = scaling("--without-curator --scenario mutex --participants 2,3 --timeout 0");
    assert_eq!(text.matches("timed out").count(), 2, "{text}");
    for row in rows {
        assert_eq!(row["zk-recipes"]["status"], "timed out");
        assert!(row["zk-recipes"]["requests"].is_null());
    }
}

#[test]
#[ignore = "needs Curator"]
fn every_scaling_scenario_passes_with_both_libraries() {
    let (text, rows) = scaling("--participants 4 --items 150 --timeout 60");
    assert!(
        rows.iter().all(|row| row["zk-recipes"]["status"] == "ok"),
        "{text}"
    );
    let without_curator = rows
        .iter()
        .filter(|row| row["Curator 5.4"]["status"] != "ok");
    assert_eq!(
        without_curator
            .map(|row| &row["scenario"])
            .collect::<Vec<_>>(),
        [
            "cyclic-barrier",
            "two-phase-commit",
            "configuration",
            "configuration"
        ],
        "{text}"
    );
}
