//! Tests how `zk lock` behaves when stderr is blocked, the servers are unreachable or `zk` is
//! killed.

use std::io::{self, Write};

use testkit::ports::reserve_loopback_port;
use testkit::wait::wait_until;

use crate::support::{Fixture, Process, expect_acquired, is_running, zk};

#[test]
fn command_runs_when_stderr_is_closed_or_full() {
    let fixture = Fixture::start();
    for is_full in [false, true] {
        let (reader, mut writer) = io::pipe().unwrap();
        let stderr = writer.try_clone().unwrap();
        let (reader, filler) = if is_full {
            // This exceeds the pipe's capacity, so the write blocks until the read end is closed.
            let filler = std::thread::spawn(move || writer.write_all(&[b'\n'; 1 << 21]));
            (Some(reader), Some(filler))
        } else {
            drop(reader);
            (None, None)
        };
        let mut command = zk(fixture.addr, &["lock", "/a", "--", "echo", "ran"]);
        let output = command.stderr(stderr).output().unwrap();
        // Close the command's copy of the pipe.
        drop(command);
        assert_eq!(
            (output.status.code(), &output.stdout[..]),
            (Some(0), &b"ran\n"[..])
        );

        drop(reader);
        if let Some(filler) = filler {
            assert!(filler.join().unwrap().is_err(), "the pipe never filled up");
        }
    }
}

#[test]
fn closed_stderr_does_not_change_exit_status() {
    let fixture = Fixture::start();
    let (_, stderr) = io::pipe().unwrap();
    let output = zk(fixture.addr, &["get", "/a"]).stderr(stderr).output();
    assert_eq!(output.unwrap().status.code(), Some(1));
}

#[test]
fn lock_exits_with_status_69_after_timeout_if_servers_are_unreachable() {
    let unreachable_addr = reserve_loopback_port().unwrap();
    let start = |timeout_args: &[&str]| {
        let args = [&["lock", "/a"], timeout_args, &["--", "true"]].concat();
        Process::spawn(zk(unreachable_addr, &args))
    };
    let mut long_timeout = start(&["--timeout", "5m"]);
    for timeout_args in [
        &["--timeout", "300ms"][..],
        &["--try", "--timeout", "300ms"],
    ] {
        let output = start(timeout_args).finish();
        output.assert_status(69);
        let hint = "; check the connect string in -s or ZK_SERVERS\n";
        output.assert_stderr_ends(hint);
        output.assert_stderr_has(&unreachable_addr.to_string());
    }
    assert!(!long_timeout.has_exited());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "verified only on Linux")]
fn killing_zk_kills_command_and_its_children() {
    let fixture = Fixture::start();
    let script = "trap '' TERM HUP; echo $$; sh -c 'echo $$; while :; do sleep 0.01; done'; true";
    let mut holder = fixture.spawn_zk(&["lock", "/a", "--", "sh", "-c", script]);
    let pids = [holder.read_line(), holder.read_line()];
    expect_acquired(&holder.read_stderr_line(), "/a");
    assert!(pids.iter().all(|pid| is_running(pid)));
    holder.signal("KILL");
    wait_until("the command and its child exit", || {
        !pids.iter().any(|pid| is_running(pid))
    });
}

/// The watchdog kills the command's process group if `zk` is killed. It must not do so after a
/// normal exit.
#[test]
fn background_children_survive_normal_command_exit() {
    let fixture = Fixture::start();
    let script = "sh -c 'read line; echo $line' <&3 & echo started";
    let script = format!("exec 3<&0; {script}");
    let mut holder = fixture.spawn_zk(&["lock", "/a", "--", "sh", "-c", &script]);
    holder.expect_line("started");
    wait_until("the command exits", || holder.has_exited());
    holder.write_stdin(b"on\n");
    holder.expect_line("on");
}
