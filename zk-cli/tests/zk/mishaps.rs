//! Commands that hold something, where a reader, the servers or `zk` itself are gone.

use std::io::{self, Write};

use testkit::ports::reserve_loopback_port;
use testkit::wait::wait_until;

use crate::support::{Fixture, Running, acquired, is_running, zk};

#[test]
fn a_command_runs_whether_or_not_somebody_reads_what_zk_says() {
    let world = Fixture::start();
    for full in [false, true] {
        let (reader, mut writer) = io::pipe().unwrap();
        let errors = writer.try_clone().unwrap();
        let (reader, filler) = if full {
            // More than a pipe takes: this goes on until nobody can read it any more.
            let filler = std::thread::spawn(move || writer.write_all(&[b'\n'; 1 << 21]));
            (Some(reader), Some(filler))
        } else {
            drop(reader);
            (None, None)
        };
        let mut command = zk(world.addr, &["lock", "/a", "--", "echo", "ran"]);
        let ran = command.stderr(errors).output().unwrap();
        // Its copy of the pipe goes with it.
        drop(command);
        assert_eq!(
            (ran.status.code(), &ran.stdout[..]),
            (Some(0), &b"ran\n"[..])
        );

        drop(reader);
        if let Some(filler) = filler {
            assert!(filler.join().unwrap().is_err(), "all of it fitted in");
        }
    }
}

#[test]
fn an_error_that_nobody_reads_keeps_its_status() {
    let world = Fixture::start();
    let (_, errors) = io::pipe().unwrap();
    let ran = zk(world.addr, &["get", "/a"]).stderr(errors).output();
    assert_eq!(ran.unwrap().status.code(), Some(1));
}

#[test]
fn servers_that_nobody_reaches_have_a_status_of_their_own_and_no_more_time_than_others() {
    let nobody = reserve_loopback_port().unwrap();
    let start = |limit: &[&str]| {
        let words = [&["lock", "/a"], limit, &["--", "true"]].concat();
        Running::start(zk(nobody, &words))
    };
    let mut patient = start(&["--timeout", "5m"]);
    for limit in [
        &["--timeout", "300ms"][..],
        &["--try", "--timeout", "300ms"],
    ] {
        let ran = start(limit).ended();
        assert_eq!(ran.status, 69, "{}", ran.err);
        let remedy = "; check the servers of -s or ZK_SERVERS\n";
        assert!(ran.err.ends_with(remedy), "{}", ran.err);
        assert!(ran.err.contains(&nobody.to_string()), "{}", ran.err);
    }
    assert!(!patient.has_ended());
}

#[cfg(target_os = "linux")]
#[test]
fn a_command_does_not_outlive_a_zk_that_is_killed() {
    let world = Fixture::start();
    let script = "trap '' TERM HUP; echo $$; sh -c 'echo $$; while :; do sleep 0.01; done'; true";
    let mut holder = world.running(&["lock", "/a", "--", "sh", "-c", script]);
    let processes = [holder.line(), holder.line()];
    acquired(&holder.error_line(), "/a");
    assert!(processes.iter().all(|id| is_running(id)));
    holder.signal("KILL");
    wait_until("the command and its child have ended", || {
        !processes.iter().any(|id| is_running(id))
    });
}

/// The watchdog that makes that sure has no other effects.
#[test]
fn children_that_outlive_the_command_run_on() {
    let world = Fixture::start();
    let script = "sh -c 'read line; echo $line' <&3 & echo started";
    let script = format!("exec 3<&0; {script}");
    let mut holder = world.running(&["lock", "/a", "--", "sh", "-c", &script]);
    assert_eq!(holder.line(), "started");
    wait_until("the command has ended", || holder.has_ended());
    holder.write(b"on\n");
    assert_eq!(holder.line(), "on");
}
