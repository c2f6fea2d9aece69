//! Tests for the lock and semaphore commands: acquisition, release, signals and lock loss.

use testkit::proxy::{Direction, Proxy};
use testkit::wait::{wait_until, with_timeout};
use zk_recipes::InterProcessMutex;
use zk_recipes::locks::InterProcessReadWriteLock;

use crate::support::{Fixture, Process, expect_acquired, is_running, with_script, zk};
use crate::terminal::Terminal;

#[test]
fn lock_runs_command_and_propagates_exit_status() {
    let fixture = Fixture::start();
    let script = "cat; echo $ZK_FENCING_TOKEN; exit 7";
    let output = fixture.zk_with_input(b"input ", &["lock", "/a", "--", "sh", "-c", script]);
    let token = expect_acquired(output.stderr.trim_end(), "/a");
    output.assert_output(7, format!("input {token}\n"));

    let later = fixture.zk(&["lock", "/a", "--", "sh", "-c", "kill -9 $$"]);
    assert!(expect_acquired(later.stderr.trim_end(), "/a") > token);
    later.assert_status(128 + 9);
    fixture
        .run("lock /a -- /no/such/program")
        .assert_status(127);
    fixture.assert_prints("participants /a", "");
}

#[test]
fn lock_is_held_until_eof_or_signal_if_no_command_is_given() {
    let fixture = Fixture::start();
    for release_by in ["input", "TERM"] {
        let mut holder = fixture.spawn_zk(&["lock", "/a"]);
        expect_acquired(&holder.read_line(), "/a");
        fixture.run("lock /a --try -- true").assert_status(75);
        // `--timeout` waits in real time, and does not depend on how the lock is released later.
        if release_by == "input" {
            fixture.run("lock /a --timeout 2s").assert_status(75);
        }
        match release_by {
            "input" => holder.close_stdin(),
            signal => holder.signal(signal),
        }
        assert_eq!(holder.finish().status, 0);
        // The lock is already released when the process exits.
        assert_eq!(fixture.zk(&["lock", "/a", "--try", "--", "true"]).status, 0);
    }
}

#[test]
fn lock_stops_waiting_when_signaled() {
    let fixture = Fixture::start();
    let mut holder = fixture.spawn_zk(&["lock", "/a"]);
    expect_acquired(&holder.read_line(), "/a");
    let waiter = fixture.spawn_zk(&["lock", "/a", "--", "true"]);
    let queue_len = || fixture.zk_ok(&["participants", "/a"]).lines().count();
    wait_until("the waiter is queued", || queue_len() == 2);
    waiter.signal("TERM");
    assert_eq!(waiter.finish().status, 75);
    assert_eq!(queue_len(), 1);
}

/// If the command stayed suspended while holding the lock, other clients would wait forever.
#[test]
fn lock_resumes_its_command_after_sigstop() {
    let fixture = Fixture::start();
    let output = fixture.zk(&["lock", "/a", "--", "sh", "-c", "kill -STOP $$; echo on"]);
    output.assert_output(0, "on\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn lock_gives_terminal_to_its_command_and_takes_it_back() {
    let fixture = Fixture::start();
    let script = "\"$0\" lock /a -- sh -c 'read line; echo one-$line'; read line; echo two-$line";
    let mut terminal = Terminal::start(&fixture.sh(script));
    for (prompt, keys) in [("acquired /a", "a\r"), ("one-a", "b\r")] {
        terminal.wait_for_text(prompt);
        terminal.send_keys(keys);
    }
    terminal.wait_for_text("two-b");
    assert_eq!(terminal.wait(), 0);
}

#[test]
fn signals_are_forwarded_to_children_of_command() {
    let fixture = Fixture::start();
    // The inner shell is a child of the command, and the command waits for it.
    let script =
        "sh -c 'trap \"echo child; exit\" TERM; echo ready; while :; do sleep 0.01; done'; exit 3";
    let script = format!("trap 'true' TERM; {script}");
    let mut holder = fixture.spawn_zk(&["lock", "/a", "--", "sh", "-c", &script]);
    holder.expect_line("ready");
    holder.signal("TERM");
    let output = holder.finish();
    output.assert_output(3, "child\n");
}

/// Simulates running under `nohup`.
#[cfg(target_os = "linux")]
#[test]
fn command_survives_sighup_if_it_was_ignored_at_startup() {
    let fixture = Fixture::start();
    let script = "trap '' HUP; exec \"$0\" lock /a -- sh -c 'echo ready; read line; exit 3'";
    let mut holder = Process::spawn(fixture.sh(script));
    holder.expect_line("ready");
    holder.signal("HUP");
    holder.write_stdin(b"on\n");
    assert_eq!(holder.finish().status, 3);
}

#[test]
fn deleting_lock_node_kills_command_and_its_children() {
    let fixture = Fixture::start();
    let script = "trap '' TERM; sh -c 'echo $$; while :; do sleep 0.01; done'; true";
    let mut holder = fixture.spawn_zk(&["lock", "/a", "--", "sh", "-c", script]);
    let child_pid = holder.read_line();
    expect_acquired(&holder.read_stderr_line(), "/a");
    fixture.zk_ok(&["deleteall", "/a"]);
    let output = holder.finish();
    output.assert_exit(76, "zk: /a: ownership lost because its node was deleted; the command was stopped and must be rerun\n");
    assert!(!is_running(&child_pid));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn partitioned_holder_kills_command_before_another_client_gets_lock() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    // The command traps SIGTERM and keeps running, so only SIGKILL can stop it.
    let script = "trap 'echo trapped' TERM; echo $$; while :; do sleep 0.01; done";
    let args = with_script("--session-timeout 12s lock /a", script);
    let mut holder = Process::spawn(zk(proxy.addr(), &args));
    let command_pid = holder.read_line();
    expect_acquired(&holder.read_stderr_line(), "/a");

    let other = fixture.client().await;
    let other = InterProcessMutex::new(&other, "/a").unwrap();
    let waiter = tests::recipe::spawn_queued(&other).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let guard = with_timeout(waiter).await.unwrap().unwrap();
    assert!(
        !is_running(&command_pid),
        "the old holder's command is still running"
    );
    let output = holder.finish();
    output.assert_output(76, "trapped\n");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brief_disconnect_does_not_interrupt_command() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    let args = with_script("lock /a", "echo ready; read line; echo $line");
    let mut holder = Process::spawn(zk(proxy.addr(), &args));
    holder.expect_line("ready");
    let handshakes = proxy.handshakes();
    proxy.disconnect_all();
    wait_until("the client reconnects", || proxy.handshakes() > handshakes);
    holder.write_stdin(b"done\n");
    let output = holder.finish();
    output.assert_output(0, "done\n");
}

#[test]
fn read_lock_admits_readers_and_excludes_writers() {
    let fixture = Fixture::start();
    let mut reader = fixture.spawn_zk(&["lock", "/a", "--read"]);
    expect_acquired(&reader.read_line(), "/a");
    fixture.run("lock /a --read --try -- true").assert_status(0);
    fixture
        .run("lock /a --write --try -- true")
        .assert_status(75);
    reader.close_stdin();
    assert_eq!(reader.finish().status, 0);
    fixture
        .run("lock /a --write --try -- true")
        .assert_status(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_fails_if_incompatible_recipe_uses_same_path() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let mutex = InterProcessMutex::new(&client, "/a").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let rejected = fixture.zk(&["lock", "/a", "--read", "--", "true"]);
    rejected.assert_exit(75, "zk: /a: not acquired because the path is in use by a mutex, which is incompatible with a read-write lock; choose another path, or use `lock` or `elect`\n");
    guard.release().await.unwrap();

    let lock = InterProcessReadWriteLock::new(&client, "/a").unwrap();
    let _guard = lock.read_lock().acquire().await.unwrap();
    assert_eq!(fixture.zk(&["lock", "/a", "--", "true"]).status, 75);
}

#[test]
fn semaphore_enforces_lease_limit() {
    let fixture = Fixture::start();
    let try_once = |count: &str| {
        let line = format!("semaphore /a --leases 3 --count {count} --try -- true");
        fixture.run(&line).status
    };
    let mut two = fixture.spawn_zk(&["semaphore", "/a", "--leases", "3", "--count", "2"]);
    expect_acquired(&two.read_line(), "/a");
    assert_eq!((try_once("1"), try_once("2")), (0, 75));
    let mut one = fixture.spawn_zk(&["semaphore", "/a", "--leases", "3"]);
    expect_acquired(&one.read_line(), "/a");
    assert_eq!(try_once("1"), 75);

    // Queue two waiters, one after the other.
    let states = || {
        let rows = fixture.zk_ok(&["participants", "/a"]);
        let states = rows
            .lines()
            .map(|row| row.split('\t').next().unwrap_or_default().to_owned());
        states.collect::<Vec<_>>().join(" ")
    };
    let waiter_args = ["semaphore", "/a", "--leases", "3", "--", "true"];
    let first = fixture.spawn_zk(&waiter_args);
    wait_until("one waiter is queued", || {
        states() == "holds holds holds waits"
    });
    let second = fixture.spawn_zk(&waiter_args);
    wait_until("two waiters are queued", || {
        states() == "holds holds holds waits waits"
    });
    let explanation = fixture.zk_ok(&["explain", "/a"]);
    assert!(explanation.starts_with("/a: semaphore\n"), "{explanation}");
    let waiters: Vec<_> = explanation
        .lines()
        .skip(4)
        .map(|line| line.split(' ').collect::<Vec<_>>())
        .collect();
    // Lines have the form "  3. NODE waits for NODE, …". The second waiter waits for the first.
    assert_eq!(
        waiters[1][6].trim_end_matches(','),
        waiters[0][3],
        "{explanation}"
    );
    let rejected = fixture.zk(&["lock", "/a", "--", "true"]);
    rejected.assert_error(75, "in use by a semaphore");

    two.close_stdin();
    for process in [two, first, second] {
        assert_eq!(process.finish().status, 0);
    }
    assert_eq!(fixture.zk(&["semaphore", "/a", "--leases", "0"]).status, 2);
    fixture
        .run("semaphore /a --leases 1 --count 2")
        .assert_status(1);
}

#[test]
fn semaphore_mutex_admits_one_holder() {
    let fixture = Fixture::start();
    let mut holder = fixture.spawn_zk(&["semaphore-mutex", "/a"]);
    expect_acquired(&holder.read_line(), "/a");
    fixture
        .run("semaphore-mutex /a --try -- true")
        .assert_status(75);
    holder.close_stdin();
    assert_eq!(holder.finish().status, 0);
    fixture
        .run("semaphore-mutex /a --try -- true")
        .assert_status(0);
    // The empty nodes that the semaphore leaves behind do not conflict with a lock.
    assert_eq!(fixture.zk(&["lock", "/a", "--try", "--", "true"]).status, 0);
}

#[test]
fn multilock_acquires_all_locks_or_none() {
    let fixture = Fixture::start();
    let is_free = |path: &str| fixture.zk(&["lock", path, "--try", "--", "true"]).status == 0;
    let mut both = fixture.spawn_zk(&["multilock", "/b", "/a"]);
    expect_acquired(&both.read_line(), "/a /b");
    assert!(!is_free("/a") && !is_free("/b"));
    let rejected = fixture.zk(&["multilock", "/0", "/a", "--try", "--", "true"]);
    rejected.assert_status(75);
    assert!(
        is_free("/0"),
        "/0 was not released after /a could not be acquired"
    );
    both.close_stdin();
    assert_eq!(both.finish().status, 0);
    assert!(is_free("/a") && is_free("/b"));

    let script =
        r#"echo "$ZK_FENCING_TOKENS" | while read -r token path; do echo "$path: $token"; done"#;
    let output = fixture.zk(&["multilock", "/b", "/a b", "--", "sh", "-c", script]);
    let tokens: Vec<_> = output.stderr.trim_end().split("token=").collect();
    let stdout = output.stdout_text();
    let lines: Vec<_> = stdout.lines().collect();
    assert_eq!(lines[1], format!("/b: {}", tokens[1]), "{output:?}");
    let first = lines[0].strip_prefix("/a b: ").unwrap();
    let (first, last): (u64, u64) = (first.parse().unwrap(), tokens[1].parse().unwrap());
    assert!(
        first < last,
        "each lock must have its own token: {output:?}"
    );
    // Locking the same path twice would deadlock.
    fixture.run("multilock /a /a -- true").assert_status(1);
}
