//! Tests for `zk queue`. They also check that no item is lost when a consumer fails.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use testkit::process::isolate;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::wait_until;
use zk_client::{ErrorCode, OpCode};
use zk_recipes::DistributedQueue;

use crate::support::{Fixture, Process, assert_contains, assert_ends_with, assert_starts_with, zk};

/// An item size that exceeds the pipe capacity. Printing such an item blocks until the test reads
/// the output.
const LARGE_ITEM_BYTES: usize = 1 << 18;

/// Returns a fixture whose queue `/a` has one item of [`LARGE_ITEM_BYTES`].
fn with_large_item() -> Fixture {
    let fixture = Fixture::start();
    let put = fixture.zk_with_input(&vec![b'x'; LARGE_ITEM_BYTES], &["queue", "/a", "put"]);
    put.assert_exit(0, "");
    fixture
}

#[track_caller]
fn assert_takes_large_item(fixture: &Fixture, take: &[&str]) {
    let output = fixture.zk(take);
    assert_eq!(output.assert_status(0).stdout.len(), LARGE_ITEM_BYTES + 1);
}

#[test]
fn items_are_taken_in_fifo_order() {
    let fixture = Fixture::start();
    fixture.assert_prints("queue /a/b put one", "");
    // Items may be empty or invalid UTF-8, and the last line needs no newline.
    let output = fixture.zk_with_input(b"two\n\xff\0\n\n\tthree", &["queue", "/a/b", "put"]);
    output.assert_exit(0, "");
    for _ in 0..2 {
        fixture.assert_prints("queue /a/b peek", "one\n");
    }
    let output = fixture.zk(&["queue", "/a/b", "peek", "--count", "2"]);
    assert_eq!(output.assert_status(0).stdout, b"one\ntwo\n");
    let output = fixture.zk(&["queue", "/a/b", "peek", "--count", "9"]);
    assert_eq!(
        output.assert_status(0).stdout,
        b"one\ntwo\n\xff\0\n\n\tthree\n"
    );
    fixture.assert_prints("queue /a/b take", "one\n");
    let output = fixture.zk(&["queue", "/a/b", "take", "--count", "4"]);
    assert_eq!(output.assert_status(0).stdout, b"two\n\xff\0\n\n\tthree\n");
    let expected = "zk: /a/b: no items in the queue; use `take` to wait for one\n";
    fixture
        .zk(&["queue", "/a/b", "peek"])
        .assert_exit(1, expected);

    let args = ["queue", "/a/b", "put"].map(OsStr::new);
    let item = OsStr::from_bytes(b"-\xff");
    let output = fixture.zk(&[&args[..], &[OsStr::new("--"), item]].concat());
    output.assert_exit(0, "");
    assert_eq!(fixture.zk(&["queue", "/a/b", "take"]).stdout, b"-\xff\n");
}

#[test]
fn queue_kind_determines_item_order() {
    let fixture = Fixture::start();
    let put = |kind: &str, option: &str, items: &[(&str, &str)]| {
        for (item, value) in items {
            let args = ["queue", "/a", "--kind", kind, "put", item, option, value];
            fixture.zk_ok(&args);
        }
    };
    let take = |kind, count| {
        let args = ["queue", "/a", "--kind", kind, "take", "--count", count];
        fixture.zk_ok(&args)
    };
    let items = [("last", "7"), ("first", "-7"), ("second", "0")];
    put("priority", "--priority", &items);
    assert_eq!(take("priority", "3"), "first\nsecond\nlast\n");
    let items = [("last", "1h"), ("first", "0s"), ("second", "5ms")];
    put("delay", "--delay", &items);
    assert_eq!(take("delay", "2"), "first\nsecond\n");
    fixture.zk_ok(&["deleteall", "/a"]);
    let items = [("first", "z"), ("second", "a"), ("last", "z")];
    put("id", "--id", &items);
    assert_eq!(take("id", "3"), "first\nsecond\nlast\n");
}

#[test]
fn simple_queue_stores_raw_item_bytes() {
    let fixture = Fixture::start();
    let run = |args: &[&str]| fixture.zk(&[&["queue", "/a", "--kind", "simple"], args].concat());
    run(&["put", "one"]).assert_exit(0, "");
    fixture.assert_prints("get /a/qn-0000000000", "one");
    let output = fixture.zk_with_input(b"two\nthree", &["queue", "/a", "--kind", "simple", "put"]);
    output.assert_exit(0, "");
    assert_eq!(run(&["peek"]).stdout, b"one\n");
    assert_eq!(run(&["take", "--count", "3"]).stdout, b"one\ntwo\nthree\n");
    let output = run(&["--lock-path", "/b", "take"]);
    output.assert_exit(2, "zk: --lock-path cannot be used with --kind simple\n");
}

#[test]
fn json_output_includes_item_metadata() {
    let fixture = Fixture::start();
    let run = |args: &[&str]| fixture.zk_ok(&[&["-o", "json", "queue", "/a"], args].concat());
    let node = r#""node":"queue-"#;
    assert_eq!(run(&["put", "one"]), "{\"items\":1,\"path\":\"/a\"}\n");
    let expected = format!("{{\"data\":\"one\",{node}0000000000\",\"path\":\"/a\"}}\n");
    assert_eq!(run(&["peek"]), expected);
    assert_eq!(run(&["take"]), expected);
    for (kind, option, value, suffix) in [
        ("priority", "--priority", "-1", r#""priority":-1}"#),
        ("id", "--id", "x_y", r#""path":"/a"}"#),
        ("delay", "--delay", "0s", r#""path":"/a"}"#),
    ] {
        run(&["--kind", kind, "put", "x", option, value]);
        let line = run(&["--kind", kind, "take"]);
        assert!(line.trim_end().ends_with(suffix), "{line}");
        let (id, due) = (
            line.contains(r#""id":"x_y""#),
            line.contains(r#""due":"20"#),
        );
        assert_eq!((id, due), (kind == "id", kind == "delay"), "{line}");
    }
}

#[test]
fn options_for_other_queue_kinds_are_rejected() {
    let fixture = Fixture::start();
    for (args, expected) in [
        ("put x --priority 1", "--priority requires --kind priority"),
        (
            "--kind delay put --id x --delay 1s",
            "--id requires --kind id",
        ),
        ("put x --delay 1s", "--delay requires --kind delay"),
        (
            "put x --kind id",
            "--kind id requires --id; add it after `put`",
        ),
    ] {
        let output = fixture.run(&format!("queue /a {args}"));
        output.assert_exit(2, format!("zk: {expected}\n"));
    }
    for args in [&["take", "--count", "0"][..], &["take", "--priority", "1"]] {
        let output = fixture.zk(&[&["queue", "/a"], args].concat());
        output.assert_status(2);
    }
    assert_eq!(
        fixture.zk(&["stat", "/a"]).status,
        1,
        "a rejected command created the queue"
    );
}

#[test]
fn put_enqueues_stdin_lines_in_batches_and_in_order() {
    let fixture = Fixture::start();
    // A batch of 256 lines exceeds the size limit of one transaction.
    let padding = "x".repeat(50_000);
    let lines = (0..1_000).map(|line| match line % 10 {
        0 => format!("{line}{padding}\n"),
        _ => format!("{line}\n"),
    });
    let lines = lines.collect::<Vec<_>>().concat();
    let output = fixture.zk_with_input(lines.as_bytes(), &["queue", "/a", "put"]);
    output.assert_exit(0, "");
    let created = (500..520).map(|number| {
        let stat = fixture.zk_ok(&["stat", &format!("/a/queue-{number:010}")]);
        stat.lines().next().unwrap().to_owned()
    });
    let transactions = created.collect::<BTreeSet<_>>().len();
    assert!(
        transactions < 10,
        "20 lines took {transactions} transactions"
    );
    let taken = fixture.zk_ok(&["queue", "/a", "take", "--count", "1000"]);
    assert!(
        taken == lines,
        "the items differ from the input in content or order"
    );
}

#[test]
fn put_reports_where_to_resume_after_partial_failure() {
    let fixture = Fixture::start();
    let input = [&b"1\n2\n3\n"[..], &vec![b'x'; 1 << 20], b"\n5\n"].concat();
    let output = fixture.zk_with_input(&input, &["queue", "/a", "put"]);
    output.assert_status(1);
    let suffix = "; the first 3 lines were enqueued; resume from line 4\n";
    output.assert_stderr_ends(suffix);
    fixture.assert_prints("queue /a take --count 3", "1\n2\n3\n");

    let mut producer = fixture.spawn_zk(&["queue", "/a", "put"]);
    producer.write_stdin(b"1\nhalf a li");
    wait_until("the first line is enqueued before EOF", || {
        fixture.zk_ok(&["ls", "/a"]).lines().count() == 1
    });
    producer.signal("INT");
    let expected = "zk: /a: interrupted by SIGINT before the end of standard input; the first line was enqueued; resume from line 2\n";
    producer.wait_for_exit().assert_exit(75, expected);
    fixture.assert_prints("queue /a take", "1\n");
    let expected = "zk: /a: timed out; took 0 of 1 items\n";
    let output = fixture.zk(&["queue", "/a", "take", "--timeout", "2s"]);
    output.assert_exit(75, expected);
}

#[test]
fn take_waits_for_items_until_signal_or_timeout() {
    let fixture = Fixture::start();
    let take = ["queue", "/a", "take", "--count", "2"];
    let mut consumer = fixture.spawn_zk(&take);
    for item in ["1", "2"] {
        fixture.zk_ok(&["queue", "/a", "put", item]);
        assert_eq!(consumer.read_line(), item);
    }
    consumer.finish().assert_exit(0, "");

    fixture.zk_ok(&["queue", "/a", "put", "3"]);
    let output = fixture.zk(&[&take[..], &["--timeout", "3s"]].concat());
    assert_eq!(output.stdout_text(), "3\n");
    output.assert_exit(75, "zk: /a: timed out; took 1 of 2 items\n");

    fixture.zk_ok(&["queue", "/a", "put", "4"]);
    let mut consumer = fixture.spawn_zk(&take);
    consumer.expect_line("4");
    consumer.signal("INT");
    consumer
        .finish()
        .assert_exit(75, "zk: /a: interrupted by SIGINT; took 1 of 2 items\n");
    fixture.assert_prints("ls /a", "");
}

#[test]
fn item_stays_queued_when_stdout_is_closed() {
    if !isolate(None) {
        return;
    }
    let fixture = Fixture::start();
    let mut consumer = fixture.spawn_zk(&["queue", "/a", "take", "--count", "2"]);
    fixture.zk_ok(&["queue", "/a", "put", "1"]);
    consumer.expect_line("1");
    consumer.close_stdout();
    fixture.zk_ok(&["queue", "/a", "put", "2"]);
    consumer.finish().assert_exit(141, "");
    // A failed attempt would be recorded in the item's node.
    assert_contains(
        &fixture.run_ok("stat /a/queue-0000000001 -o json"),
        r#""dataVersion":0"#,
    );
    fixture.assert_prints("queue /a take", "2\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_shows_length_and_claims_of_queue() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, "/a").unwrap();
    queue.put_all(["job"; 20]).await.unwrap();
    let text = fixture.run_ok("explain /a");
    assert_starts_with(
        &text,
        "/a: queue, 20 items\n  claims unknown: /a-locks is missing",
    );

    let mut consumer = queue.consume();
    let mut jobs = Vec::new();
    for _ in 0..5 {
        jobs.push(consumer.next().await.unwrap().unwrap());
    }
    let text = fixture.run_ok("explain /a");
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(lines[0], "/a: queue, 20 items, 5 claimed under /a-locks");
    assert_eq!(lines.len(), 1 + jobs.len(), "{text}");
    for (line, job) in lines[1..].iter().zip(&jobs) {
        assert_starts_with(line, &format!("  {}, age ", job.node()));
        assert_contains(line, &format!("session {}", client.session_id()));
    }
    let json = fixture.run_ok("explain /a -o json");
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["length"], 20);
    assert_eq!(
        json["claims"][4]["session"],
        client.session_id().to_string()
    );

    client.create("/a/README", "").await.unwrap();
    assert_ends_with(
        &fixture.run_ok("explain /a"),
        "  ignored: 1 child that is not an item\n",
    );
    // Claims are named like items.
    assert_starts_with(
        &fixture.run_ok("explain /a-locks"),
        "/a-locks: the claims of a queue; use `explain /a`",
    );
}

/// Waits until the consumer has claimed an item and started to print it.
fn wait_until_printing(mut consumer: Process) -> Process {
    consumer.wait_for_output();
    consumer
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn item_stays_queued_if_signal_interrupts_blocked_write() {
    let fixture = with_large_item();
    let take = ["queue", "/a", "take", "--lock-path", "/claims/a"];
    let consumer = wait_until_printing(fixture.spawn_zk(&take));
    consumer.signal("TERM");
    // Leave stdout unread, so that the consumer stays blocked on the write.
    let output = consumer.wait_for_exit();
    let expected = "zk: /a: interrupted by a signal before queue-0000000000 was removed from the queue; the item may have been printed and may also be delivered to another consumer\n";
    output.assert_exit(76, expected);
    assert_takes_large_item(&fixture, &take);
}

#[test]
fn take_finishes_printing_current_item_when_signaled() {
    let fixture = with_large_item();
    let consumer = wait_until_printing(fixture.spawn_zk(&["queue", "/a", "take", "--count", "2"]));
    consumer.signal("INT");
    let output = consumer.finish();
    assert_eq!(output.stdout.len(), LARGE_ITEM_BYTES + 1);
    output.assert_exit(75, "zk: /a: interrupted by SIGINT; took 1 of 2 items\n");
    fixture.assert_prints("ls /a", "");
}

#[test]
fn take_fails_if_item_is_deleted_while_being_printed() {
    let fixture = with_large_item();
    let consumer = wait_until_printing(fixture.spawn_zk(&["queue", "/a", "take"]));
    fixture.zk_ok(&["delete", "/a/queue-0000000000"]);
    let output = consumer.finish();
    assert_eq!(output.stdout.len(), LARGE_ITEM_BYTES + 1);
    let expected = "zk: /a: failed to remove queue-0000000000 from the queue: its node was deleted; the item may have been printed and may also be delivered to another consumer\n";
    output.assert_exit(76, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn item_is_redelivered_when_consumer_is_partitioned() {
    let fixture = with_large_item();
    let proxy = Proxy::start(fixture.addr);
    let args = ["queue", "/a", "take", "--session-timeout", "3s"];
    let consumer = wait_until_printing(Process::spawn(zk(proxy.addr(), &args)));
    for direction in [Direction::ToServer, Direction::ToClient] {
        proxy.stall(direction, true);
    }
    let output = consumer.wait_for_exit();
    output.assert_error(76, "failed to remove queue-0000000000 from the queue: ");
    assert_takes_large_item(&fixture, &["queue", "/a", "take"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn take_suggests_another_lock_path_if_a_quota_is_full() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    fixture.zk_ok(&["queue", "/a", "put", "one"]);
    proxy.reject(OpCode::MULTI, ErrorCode::QUOTA_EXCEEDED);
    let output = Process::spawn(zk(proxy.addr(), &["queue", "/a", "take"])).finish();
    output.assert_error(1, "--lock-path outside the quota");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simple_queue_item_is_not_lost_if_signal_arrives_during_delete() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    fixture.zk_ok(&["queue", "/a", "--kind", "simple", "put", "one"]);
    proxy.stall_at_request(&[OpCode::MULTI]);
    let take = ["queue", "/a", "--kind", "simple", "take"];
    let consumer = Process::spawn(zk(proxy.addr(), &take));
    wait_until("the consumer sends the delete", || {
        proxy.requests().contains(&OpCode::MULTI)
    });
    consumer.signal("TERM");
    proxy.heal();
    let output = consumer.finish();
    // The reply may arrive before the signal, in which case the item is printed instead of
    // requeued.
    let remaining = fixture.zk(&["queue", "/a", "--kind", "simple", "peek"]);
    assert_eq!(
        output.stdout_text() + &remaining.stdout_text(),
        "one\n",
        "{}",
        output.stderr
    );
}

#[test]
fn put_reads_lines_however_they_were_saved_but_create_keeps_every_byte() {
    let fixture = Fixture::start();
    for input in testkit::saved::on_windows("job-1\nZürich\n") {
        let put = fixture.zk_with_input(&input, &["queue", "/a", "put"]);
        put.assert_exit(0, "");
        fixture.assert_prints("queue /a take --count 2", "job-1\nZürich\n");
        fixture.assert_prints("ls /a", "");
        let create = fixture.zk_with_input(&input, &["create", "/b", "--file", "-"]);
        create.assert_exit(0, "");
        assert_eq!(fixture.run("get /b").stdout, input);
        fixture.run_ok("delete /b");
    }
}
