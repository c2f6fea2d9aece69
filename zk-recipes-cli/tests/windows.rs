//! End-to-end tests of the `zk` binary on Windows, which cannot run those in the `zk` target.

#![cfg(windows)]
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use testkit::line_process::LineProcess;
use zk_server_lite::ZkServer;

fn zk(server: &ZkServer, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command.envs(server.client_env()).args(args.split(' '));
    command
}

fn run(mut command: Command, input: &str) -> Output {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    child.wait_with_output().unwrap()
}

#[track_caller]
fn run_ok(command: Command, input: &str) -> String {
    let output = run(command, input);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn node_commands_work() {
    let server = ZkServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let run = |args| {
        let mut command = zk(&server, args);
        command
            .current_dir(dir.path())
            .env("VISUAL", "echo edited>");
        run_ok(command, "")
    };
    run("create /app caf\u{e9}");
    assert_eq!(run("get /app"), "caf\u{e9}");
    assert!(run("ls /").contains("app"));
    run("export /app app.jsonl");
    run("import /copy app.jsonl");
    run("deleteall /app");
    assert_eq!(run("get /copy"), "caf\u{e9}");
    run("edit /copy");
    assert_eq!(run("get /copy"), "edited");
}

#[tokio::test]
async fn shell_runs_script_with_crlf_line_endings() {
    let server = ZkServer::start().await.unwrap();
    let output = run_ok(zk(&server, "shell"), "create -e /a one\r\nget /a\r\n");
    assert!(output.ends_with("\none\n"), "{output:?}");
}

#[cfg(feature = "ui")]
#[tokio::test]
async fn console_serves_page_and_nodes() {
    let server = ZkServer::start().await.unwrap();
    let mut console = LineProcess::start("zk", &mut zk(&server, "ui --port 0")).unwrap();
    let line = console.recv();
    let url = line
        .split_whitespace()
        .find(|word| word.starts_with("http://"));
    let (base, token) = url.unwrap().split_once("#token=").unwrap();
    let get = |path| {
        let response = ureq::get(format!("{base}{path}"))
            .header("Authorization", format!("Bearer {token}"))
            .call();
        response.unwrap().body_mut().read_to_string().unwrap()
    };
    // The console serves before it connects, so that it can show an outage.
    testkit::wait::wait_until("the console connects", || {
        get("api/status").contains(r#""state":"connected""#)
    });
    for (path, expected) in [("", "<html"), ("api/children?path=/", "zookeeper")] {
        let body = get(path);
        assert!(body.contains(expected), "{body}");
    }
}

#[tokio::test]
async fn lock_is_held_without_a_command_and_refused_with_one() {
    let server = ZkServer::start().await.unwrap();
    let refused = run(zk(&server, "lock /a -- cmd"), "");
    assert_eq!(refused.status.code(), Some(126));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("not supported on Windows"));
    assert_eq!(server.last_zxid().0, 0, "no session is opened");
    assert!(run_ok(zk(&server, "lock /a"), "").starts_with("acquired"));
}
