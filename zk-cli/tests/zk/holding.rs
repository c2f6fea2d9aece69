//! Commands that hold something: when it is granted, how it ends, and what becomes of the work at a loss.

use std::process::{Command, Stdio};

use testkit::proxy::{Direction, Proxy};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use zk_client::Client;
use zk_recipes::{InterProcessMutex, InterProcessReadWriteLock};

use crate::support::{Fixture, Running, acquired, is_running, zk};
use crate::terminal::Terminal;

#[test]
fn a_command_runs_under_the_lock_and_gives_its_status() {
    let world = Fixture::start();
    let script = "cat; echo $ZK_FENCING_TOKEN; exit 7";
    let ran = world.zk_with(b"input ", &["lock", "/a", "--", "sh", "-c", script]);
    let token = acquired(ran.err.trim_end(), "/a");
    assert_eq!((ran.status, ran.out()), (7, format!("input {token}\n")));

    let later = world.zk(&["lock", "/a", "--", "sh", "-c", "kill -9 $$"]);
    assert!(acquired(later.err.trim_end(), "/a") > token);
    assert_eq!(later.status, 128 + 9);
    assert_eq!(
        world.zk(&["lock", "/a", "--", "/no/such/program"]).status,
        127
    );
    assert_eq!(world.text(&["participants", "/a"]), "");
}

#[test]
fn without_a_command_the_lock_is_held_until_input_ends_or_a_signal_comes() {
    let world = Fixture::start();
    for end in ["input", "TERM"] {
        let mut holder = world.running(&["lock", "/a"]);
        acquired(&holder.line(), "/a");
        let refused = world.zk(&["lock", "/a", "--try", "--", "true"]);
        assert_eq!(refused.status, 75, "{}", refused.err);
        let refused = world.zk(&["lock", "/a", "--timeout", "2s"]);
        assert_eq!(refused.status, 75, "{}", refused.err);
        match end {
            "input" => holder.end_input(),
            signal => holder.signal(signal),
        }
        assert_eq!(holder.ended().status, 0);
        // Released, and not only about to be.
        assert_eq!(world.zk(&["lock", "/a", "--try", "--", "true"]).status, 0);
    }
}

#[test]
fn a_signal_ends_the_wait_for_the_lock() {
    let world = Fixture::start();
    let mut holder = world.running(&["lock", "/a"]);
    acquired(&holder.line(), "/a");
    let waiter = world.running(&["lock", "/a", "--", "true"]);
    let queue = || world.text(&["participants", "/a"]).lines().count();
    wait_until("the second one queues", || queue() == 2);
    waiter.signal("TERM");
    assert_eq!(waiter.ended().status, 75);
    assert_eq!(queue(), 1);
}

/// Others wait for the lock: nobody may stop its holder for long.
#[test]
fn a_command_that_is_stopped_is_continued() {
    let world = Fixture::start();
    let ran = world.zk(&["lock", "/a", "--", "sh", "-c", "kill -STOP $$; echo on"]);
    assert_eq!((ran.status, ran.out().as_str()), (0, "on\n"), "{}", ran.err);
}

#[test]
fn a_command_that_reads_the_terminal_gets_it_and_gives_it_back() {
    let world = Fixture::start();
    let script = "\"$0\" lock /a -- sh -c 'read line; echo one-$line'; read line; echo two-$line";
    let mut command = Command::new("sh");
    command
        .args(["-c", script, env!("CARGO_BIN_EXE_zk")])
        .env("ZK_SERVERS", world.addr.to_string());
    let mut terminal = Terminal::start(&command);
    for (shown, typed) in [("acquired /a", "a\r"), ("one-a", "b\r")] {
        terminal.shows(shown);
        terminal.press(typed);
    }
    terminal.shows("two-b");
    assert_eq!(terminal.ended(), 0);
}

#[test]
fn signals_reach_the_children_of_the_command() {
    let world = Fixture::start();
    // The inner shell is a child of the command, which waits for it.
    let script =
        "sh -c 'trap \"echo child; exit\" TERM; echo ready; while :; do sleep 0.01; done'; exit 3";
    let script = format!("trap 'true' TERM; {script}");
    let mut holder = world.running(&["lock", "/a", "--", "sh", "-c", &script]);
    assert_eq!(holder.line(), "ready");
    holder.signal("TERM");
    let ran = holder.ended();
    assert_eq!((ran.status, ran.out().as_str()), (3, "child\n"));
}

/// As with `nohup`.
#[cfg(target_os = "linux")]
#[test]
fn a_signal_that_was_to_be_ignored_does_not_end_the_command() {
    let world = Fixture::start();
    let mut ignoring = Command::new("sh");
    let script = "trap '' HUP; exec \"$0\" lock /a -- sh -c 'echo ready; read line; exit 3'";
    ignoring
        .args(["-c", script, env!("CARGO_BIN_EXE_zk")])
        .env("ZK_SERVERS", world.addr.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut holder = Running::start(ignoring);
    assert_eq!(holder.line(), "ready");
    holder.signal("HUP");
    holder.write(b"on\n");
    assert_eq!(holder.ended().status, 3);
}

#[test]
fn a_lock_that_somebody_breaks_ends_the_command_and_its_children() {
    let world = Fixture::start();
    let script = "trap '' TERM; sh -c 'echo $$; while :; do sleep 0.01; done'; true";
    let mut holder = world.running(&["lock", "/a", "--", "sh", "-c", script]);
    let child = holder.line();
    acquired(&holder.error_line(), "/a");
    world.text(&["deleteall", "/a"]);
    let ran = holder.ended();
    assert_eq!(ran.status, 76);
    assert_eq!(
        ran.err,
        "zk: /a: lost, because its node was deleted; the command was stopped, run it again\n"
    );
    assert!(!is_running(&child));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn a_command_is_over_before_somebody_else_has_the_lock() {
    const TIMEOUT: &str = "12s";
    let world = Fixture::start();
    let proxy = Proxy::start(world.addr).await.unwrap();
    // The command takes note of SIGTERM and goes on: only SIGKILL ends it.
    let script = "trap 'echo asked' TERM; echo $$; while :; do sleep 0.01; done";
    let words = [
        "--session-timeout",
        TIMEOUT,
        "lock",
        "/a",
        "--",
        "sh",
        "-c",
        script,
    ];
    let mut holder = Running::start(zk(proxy.addr(), &words));
    let command = holder.line();
    acquired(&holder.error_line(), "/a");

    let other = Client::connect(world.addr.to_string()).await.unwrap();
    let other = InterProcessMutex::new(&other, "/a").unwrap();
    let mut waiting = other.enter().await.unwrap();
    assert_eq!(waiting.position(), 1);
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let guard = tokio::time::timeout(WAIT_TIMEOUT, waiting.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(!is_running(&command), "two at work at the same time");
    let ran = holder.ended();
    assert_eq!(
        (ran.status, ran.out().as_str()),
        (76, "asked\n"),
        "{}",
        ran.err
    );
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_loss_of_the_connection_does_not_disturb_the_command() {
    let world = Fixture::start();
    let proxy = Proxy::start(world.addr).await.unwrap();
    let words = [
        "lock",
        "/a",
        "--",
        "sh",
        "-c",
        "echo ready; read line; echo $line",
    ];
    let mut holder = Running::start(zk(proxy.addr(), &words));
    assert_eq!(holder.line(), "ready");
    let connections = proxy.accepted();
    proxy.disconnect_all();
    wait_until("it is connected again", || proxy.accepted() > connections);
    holder.write(b"done\n");
    let ran = holder.ended();
    assert_eq!(
        (ran.status, ran.out().as_str()),
        (0, "done\n"),
        "{}",
        ran.err
    );
}

#[test]
fn readers_share_a_lock_and_writers_do_not() {
    let world = Fixture::start();
    let mut reader = world.running(&["lock", "/a", "--read"]);
    acquired(&reader.line(), "/a");
    assert_eq!(
        world
            .zk(&["lock", "/a", "--read", "--try", "--", "true"])
            .status,
        0
    );
    assert_eq!(
        world
            .zk(&["lock", "/a", "--write", "--try", "--", "true"])
            .status,
        75
    );
    reader.end_input();
    assert_eq!(reader.ended().status, 0);
    assert_eq!(
        world
            .zk(&["lock", "/a", "--write", "--try", "--", "true"])
            .status,
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_is_not_locked_in_two_ways_that_do_not_exclude_each_other() {
    let world = Fixture::start();
    let client = Client::connect(world.addr.to_string()).await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/a").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let refused = world.zk(&["lock", "/a", "--read", "--", "true"]);
    assert_eq!(refused.status, 75);
    assert_eq!(
        refused.err,
        "zk: /a: not granted, because the path is used by a mutex, which a read-write lock does not exclude; take another \
         path, or use lock or elect\n"
    );
    guard.release().await.unwrap();

    let lock = InterProcessReadWriteLock::new(&client, "/a").unwrap();
    let _guard = lock.read_lock().acquire().await.unwrap();
    assert_eq!(world.zk(&["lock", "/a", "--", "true"]).status, 75);
}

#[test]
fn a_semaphore_has_as_many_leases_as_it_is_told() {
    let world = Fixture::start();
    let try_once = |count: &str| {
        let words = [
            "semaphore",
            "/a",
            "--leases",
            "3",
            "--count",
            count,
            "--try",
            "--",
            "true",
        ];
        world.zk(&words).status
    };
    let mut two = world.running(&["semaphore", "/a", "--leases", "3", "--count", "2"]);
    acquired(&two.line(), "/a");
    assert_eq!((try_once("1"), try_once("2")), (0, 75));
    let mut one = world.running(&["semaphore", "/a", "--leases", "3"]);
    acquired(&one.line(), "/a");
    assert_eq!(try_once("1"), 75);

    // Somebody waits for a lease, and somebody else behind him.
    let states = || {
        let rows = world.text(&["participants", "/a"]);
        let states = rows
            .lines()
            .map(|row| row.split('\t').next().unwrap_or_default().to_owned());
        states.collect::<Vec<_>>().join(" ")
    };
    let waiting = ["semaphore", "/a", "--leases", "3", "--", "true"];
    let first = world.running(&waiting);
    wait_until("one waits", || states() == "holds holds holds waits");
    let second = world.running(&waiting);
    wait_until("two wait", || states() == "holds holds holds waits waits");
    let text = world.text(&["explain", "/a"]);
    assert!(text.starts_with("/a: semaphore\n"), "{text}");
    let last: Vec<_> = text
        .lines()
        .skip(4)
        .map(|line| line.split(' ').collect::<Vec<_>>())
        .collect();
    // "  3. NODE waits for NODE, …": the last one waits for the one before it.
    assert_eq!(last[1][6].trim_end_matches(','), last[0][3], "{text}");
    let refused = world.zk(&["lock", "/a", "--", "true"]);
    assert_eq!(refused.status, 75);
    assert!(
        refused.err.contains("used by a semaphore"),
        "{}",
        refused.err
    );

    two.end_input();
    for ended in [two, first, second] {
        assert_eq!(ended.ended().status, 0);
    }
    assert_eq!(world.zk(&["semaphore", "/a", "--leases", "0"]).status, 2);
    assert_eq!(
        world
            .zk(&["semaphore", "/a", "--leases", "1", "--count", "2"])
            .status,
        1
    );
}

#[test]
fn a_semaphore_mutex_has_one_holder() {
    let world = Fixture::start();
    let mut holder = world.running(&["semaphore-mutex", "/a"]);
    acquired(&holder.line(), "/a");
    assert_eq!(
        world
            .zk(&["semaphore-mutex", "/a", "--try", "--", "true"])
            .status,
        75
    );
    holder.end_input();
    assert_eq!(holder.ended().status, 0);
    assert_eq!(
        world
            .zk(&["semaphore-mutex", "/a", "--try", "--", "true"])
            .status,
        0
    );
    // What the semaphore leaves behind are empty nodes, which are in nobody's way.
    assert_eq!(world.zk(&["lock", "/a", "--try", "--", "true"]).status, 0);
}

#[test]
fn several_locks_are_held_together_or_not_at_all() {
    let world = Fixture::start();
    let free = |path: &str| world.zk(&["lock", path, "--try", "--", "true"]).status == 0;
    let mut both = world.running(&["multilock", "/b", "/a"]);
    acquired(&both.line(), "/a /b");
    assert!(!free("/a") && !free("/b"));
    let refused = world.zk(&["multilock", "/0", "/a", "--try", "--", "true"]);
    assert_eq!(refused.status, 75);
    assert!(free("/0"), "the first was kept, and the second not granted");
    both.end_input();
    assert_eq!(both.ended().status, 0);
    assert!(free("/a") && free("/b"));

    let script =
        r#"echo "$ZK_FENCING_TOKENS" | while read -r token path; do echo "$path: $token"; done"#;
    let ran = world.zk(&["multilock", "/b", "/a b", "--", "sh", "-c", script]);
    let tokens: Vec<_> = ran.err.trim_end().split("token=").collect();
    let out = ran.out();
    let lines: Vec<_> = out.lines().collect();
    assert_eq!(lines[1], format!("/b: {}", tokens[1]), "{ran:?}");
    let first = lines[0].strip_prefix("/a b: ").unwrap();
    let (first, last): (u64, u64) = (first.parse().unwrap(), tokens[1].parse().unwrap());
    assert!(first < last, "the token of the first is its own: {ran:?}");
    // It would wait for itself.
    assert_eq!(world.zk(&["multilock", "/a", "/a", "--", "true"]).status, 1);
}
