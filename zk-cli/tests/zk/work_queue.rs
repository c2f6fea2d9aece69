//! Queues of work: what is put is taken once, whatever happens to the one who takes it.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use testkit::proxy::{Direction, Proxy};
use testkit::wait::wait_until;
use zk_client::OpCode;

use crate::support::{Fixture, Ran, Running, zk};

/// More than a pipe takes: whoever prints it waits for a reader.
const LONG: usize = 1 << 18;

#[track_caller]
fn failed(ran: &Ran, status: i32, text: &str) {
    assert_eq!((ran.err.as_str(), ran.status), (text, status));
}

#[test]
fn items_are_taken_in_the_order_in_which_they_were_put() {
    let world = Fixture::start();
    assert_eq!(world.text(&["queue", "/a/b", "put", "one"]), "");
    // No UTF-8. The last line needs no end, and an empty one is an item, too.
    let ran = world.zk_with(b"two\n\xff\0\n\n\tthree", &["queue", "/a/b", "put"]);
    failed(&ran, 0, "");
    for _ in 0..2 {
        assert_eq!(world.text(&["queue", "/a/b", "peek"]), "one\n");
    }
    let ran = world.zk(&["queue", "/a/b", "peek", "--count", "2"]);
    assert_eq!(ran.bytes, b"one\ntwo\n", "{}", ran.err);
    let ran = world.zk(&["queue", "/a/b", "peek", "--count", "9"]);
    assert_eq!(ran.bytes, b"one\ntwo\n\xff\0\n\n\tthree\n", "{}", ran.err);
    assert_eq!(world.text(&["queue", "/a/b", "take"]), "one\n");
    let ran = world.zk(&["queue", "/a/b", "take", "--count", "4"]);
    assert_eq!(ran.bytes, b"two\n\xff\0\n\n\tthree\n", "{}", ran.err);
    let text = "zk: /a/b: there is no item; take waits for one\n";
    failed(&world.zk(&["queue", "/a/b", "peek"]), 1, text);

    let words = ["queue", "/a/b", "put"].map(OsStr::new);
    let item = OsStr::from_bytes(b"-\xff");
    let ran = world.zk(&[&words[..], &[OsStr::new("--"), item]].concat());
    failed(&ran, 0, "");
    assert_eq!(world.zk(&["queue", "/a/b", "take"]).bytes, b"-\xff\n");
}

#[test]
fn the_kind_of_a_queue_decides_who_comes_first() {
    let world = Fixture::start();
    let put = |kind: &str, option: &str, items: &[(&str, &str)]| {
        for (item, value) in items {
            let words = ["queue", "/a", "--kind", kind, "put", item, option, value];
            world.text(&words);
        }
    };
    let take = |kind, count| {
        let words = ["queue", "/a", "--kind", kind, "take", "--count", count];
        world.text(&words)
    };
    let items = [("last", "7"), ("first", "-7"), ("second", "0")];
    put("priority", "--priority", &items);
    assert_eq!(take("priority", "3"), "first\nsecond\nlast\n");
    let items = [("last", "1h"), ("first", "0s"), ("second", "5ms")];
    put("delay", "--delay", &items);
    assert_eq!(take("delay", "2"), "first\nsecond\n");
    world.text(&["deleteall", "/a"]);
    let items = [("first", "z"), ("second", "a"), ("last", "z")];
    put("id", "--id", &items);
    assert_eq!(take("id", "3"), "first\nsecond\nlast\n");
}

#[test]
fn a_simple_queue_has_nothing_but_the_bytes_of_its_items() {
    let world = Fixture::start();
    let run = |words: &[&str]| world.zk(&[&["queue", "/a", "--kind", "simple"], words].concat());
    failed(&run(&["put", "one"]), 0, "");
    assert_eq!(world.text(&["get", "/a/qn-0000000000"]), "one");
    let ran = world.zk_with(b"two\nthree", &["queue", "/a", "--kind", "simple", "put"]);
    failed(&ran, 0, "");
    assert_eq!(run(&["peek"]).bytes, b"one\n");
    assert_eq!(run(&["take", "--count", "3"]).bytes, b"one\ntwo\nthree\n");
    let ran = run(&["--lock-path", "/b", "take"]);
    failed(&ran, 2, "zk: a queue of --kind simple has no --lock-path\n");
}

#[test]
fn json_says_all_that_is_known_of_an_item() {
    let world = Fixture::start();
    let run = |words: &[&str]| world.text(&[&["-o", "json", "queue", "/a"], words].concat());
    let node = r#""node":"queue-"#;
    assert_eq!(run(&["put", "one"]), "{\"items\":1,\"path\":\"/a\"}\n");
    let expected = format!("{{\"data\":\"one\",{node}0000000000\",\"path\":\"/a\"}}\n");
    assert_eq!(run(&["peek"]), expected);
    assert_eq!(run(&["take"]), expected);
    for (kind, option, value, said) in [
        ("priority", "--priority", "-1", r#""priority":-1}"#),
        ("id", "--id", "x/y", r#""path":"/a"}"#),
        ("delay", "--delay", "0s", r#""path":"/a"}"#),
    ] {
        run(&["--kind", kind, "put", "x", option, value]);
        let line = run(&["--kind", kind, "take"]);
        assert!(line.trim_end().ends_with(said), "{line}");
        let (id, due) = (
            line.contains(r#""id":"x_y""#),
            line.contains(r#""due":"20"#),
        );
        assert_eq!((id, due), (kind == "id", kind == "delay"), "{line}");
    }
}

#[test]
fn options_of_another_kind_are_refused() {
    let world = Fixture::start();
    for (words, text) in [
        (
            &["put", "x", "--priority", "1"][..],
            "--priority is for queues of another kind; write --kind priority",
        ),
        (
            &["--kind", "delay", "put", "--id", "x", "--delay", "1s"],
            "--id is for queues of another kind; write --kind id",
        ),
        (
            &["put", "x", "--delay", "1s"],
            "--delay is for queues of another kind; write --kind delay",
        ),
        (
            &["put", "x", "--kind", "id"],
            "each item of such a queue needs --id; write it behind put",
        ),
    ] {
        let ran = world.zk(&[&["queue", "/a"], words].concat());
        failed(&ran, 2, &format!("zk: {text}\n"));
    }
    for words in [&["take", "--count", "0"][..], &["take", "--priority", "1"]] {
        let ran = world.zk(&[&["queue", "/a"], words].concat());
        assert_eq!(ran.status, 2, "{}", ran.err);
    }
    assert_eq!(world.zk(&["stat", "/a"]).status, 1, "something was put");
}

#[test]
fn lines_of_standard_input_share_transactions_and_keep_their_order() {
    let world = Fixture::start();
    // 256 of them are too long for one transaction.
    let long = "x".repeat(50_000);
    let lines = (0..1_000).map(|line| match line % 10 {
        0 => format!("{line}{long}\n"),
        _ => format!("{line}\n"),
    });
    let lines = lines.collect::<Vec<_>>().concat();
    let ran = world.zk_with(lines.as_bytes(), &["queue", "/a", "put"]);
    failed(&ran, 0, "");
    let created = (500..520).map(|number| {
        let stat = world.text(&["stat", &format!("/a/queue-{number:010}")]);
        stat.lines().next().unwrap().to_owned()
    });
    let transactions = created.collect::<BTreeSet<_>>().len();
    assert!(transactions < 10, "{transactions} for 20 lines");
    let taken = world.text(&["queue", "/a", "take", "--count", "1000"]);
    assert!(taken == lines, "another order, or other lines");
}

#[test]
fn whoever_cannot_put_all_lines_says_where_to_go_on() {
    let world = Fixture::start();
    let long = [&b"1\n2\n3\n"[..], &vec![b'x'; 1 << 20], b"\n5\n"].concat();
    let ran = world.zk_with(&long, &["queue", "/a", "put"]);
    assert_eq!(ran.status, 1);
    let end = "; the first 3 lines are in the queue; go on with line 4\n";
    assert!(ran.err.ends_with(end), "{}", ran.err);
    assert_eq!(
        world.text(&["queue", "/a", "take", "--count", "3"]),
        "1\n2\n3\n"
    );

    let mut put = world.running(&["queue", "/a", "put"]);
    put.write(b"1\nhalf a li");
    wait_until("it does not wait for more lines", || {
        world.text(&["ls", "/a"]).lines().count() == 1
    });
    put.signal("INT");
    wait_until("the signal has ended it", || put.has_ended());
    let text = "zk: /a: SIGINT came before the end of standard input; the first line is in the queue; go on with line 2\n";
    failed(&put.ended(), 75, text);
    assert_eq!(world.text(&["queue", "/a", "take"]), "1\n");
    let text = "zk: /a: the time is up; 0 of 1 items were taken\n";
    let ran = world.zk(&["queue", "/a", "take", "--timeout", "2s"]);
    failed(&ran, 75, text);
}

#[test]
fn whoever_takes_waits_for_items_until_a_signal_comes_or_the_time_is_up() {
    let world = Fixture::start();
    let take = ["queue", "/a", "take", "--count", "2"];
    let mut taker = world.running(&take);
    for item in ["1", "2"] {
        world.text(&["queue", "/a", "put", item]);
        assert_eq!(taker.line(), item);
    }
    failed(&taker.ended(), 0, "");

    world.text(&["queue", "/a", "put", "3"]);
    let ran = world.zk(&[&take[..], &["--timeout", "3s"]].concat());
    assert_eq!(ran.out(), "3\n");
    failed(
        &ran,
        75,
        "zk: /a: the time is up; 1 of 2 items were taken\n",
    );

    world.text(&["queue", "/a", "put", "4"]);
    let mut taker = world.running(&take);
    assert_eq!(taker.line(), "4");
    taker.signal("INT");
    failed(
        &taker.ended(),
        75,
        "zk: /a: SIGINT came; 1 of 2 items were taken\n",
    );
    assert_eq!(world.text(&["ls", "/a"]), "");
}

#[test]
fn an_item_that_nobody_reads_stays_in_the_queue() {
    let world = Fixture::start();
    let mut taker = world.running(&["queue", "/a", "take", "--count", "2"]);
    world.text(&["queue", "/a", "put", "1"]);
    assert_eq!(taker.line(), "1");
    taker.close_output();
    world.text(&["queue", "/a", "put", "2"]);
    failed(&taker.ended(), 141, "");
    assert_eq!(world.text(&["queue", "/a", "take"]), "2\n");
}

/// A process that has an item, and waits for somebody to read the rest of it.
fn printing(mut command: Running) -> Running {
    command.until_it_prints();
    command
}

#[test]
fn a_signal_gives_back_what_was_not_printed() {
    let world = Fixture::start();
    let item = vec![b'x'; LONG];
    failed(&world.zk_with(&item, &["queue", "/a", "put"]), 0, "");
    let take = ["queue", "/a", "take", "--lock-path", "/claims/a"];
    let mut taker = printing(world.running(&take));
    taker.signal("TERM");
    // Nobody reads what it prints.
    wait_until("the signal has ended it", || taker.has_ended());
    let ran = taker.ended();
    let text = "zk: /a: a signal came before queue-0000000000 was out of the queue; it may have been printed, and others may get it, too\n";
    failed(&ran, 76, text);
    let ran = world.zk(&take);
    assert_eq!((ran.status, ran.bytes.len()), (0, LONG + 1), "{}", ran.err);
}

#[test]
fn a_signal_that_comes_while_an_item_is_printed_ends_the_wait_for_more() {
    let world = Fixture::start();
    let item = vec![b'x'; LONG];
    failed(&world.zk_with(&item, &["queue", "/a", "put"]), 0, "");
    let taker = printing(world.running(&["queue", "/a", "take", "--count", "2"]));
    taker.signal("INT");
    let ran = taker.ended();
    assert_eq!(ran.bytes.len(), LONG + 1);
    failed(&ran, 75, "zk: /a: SIGINT came; 1 of 2 items were taken\n");
    assert_eq!(world.text(&["ls", "/a"]), "");
}

#[test]
fn an_item_that_somebody_deletes_while_it_is_printed_is_told() {
    let world = Fixture::start();
    let item = vec![b'x'; LONG];
    failed(&world.zk_with(&item, &["queue", "/a", "put"]), 0, "");
    let taker = printing(world.running(&["queue", "/a", "take"]));
    world.text(&["delete", "/a/queue-0000000000"]);
    let ran = taker.ended();
    assert_eq!(ran.bytes.len(), LONG + 1);
    let text = "zk: /a: queue-0000000000 could not be taken out of the queue, because its node was deleted; it may have been printed, and \
                others may get it, too\n";
    failed(&ran, 76, text);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_item_goes_to_others_when_no_server_answers_its_taker() {
    let world = Fixture::start();
    let proxy = Proxy::start(world.addr).await.unwrap();
    let item = vec![b'x'; LONG];
    failed(&world.zk_with(&item, &["queue", "/a", "put"]), 0, "");
    let words = ["queue", "/a", "take", "--session-timeout", "3s"];
    let mut taker = printing(Running::start(zk(proxy.addr(), &words)));
    for direction in [Direction::ToServer, Direction::ToClient] {
        proxy.stall(direction, true);
    }
    wait_until("it gives up", || taker.has_ended());
    let ran = taker.ended();
    assert_eq!(ran.status, 76, "{}", ran.err);
    assert!(
        ran.err
            .contains("could not be taken out of the queue, because "),
        "{}",
        ran.err
    );
    let ran = world.zk(&["queue", "/a", "take"]);
    assert_eq!((ran.status, ran.bytes.len()), (0, LONG + 1), "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signal_during_the_delete_of_a_simple_item_does_not_lose_it() {
    let world = Fixture::start();
    let proxy = Proxy::start(world.addr).await.unwrap();
    world.text(&["queue", "/a", "--kind", "simple", "put", "one"]);
    proxy.stall_at_request(&[OpCode::MULTI]);
    let take = ["queue", "/a", "--kind", "simple", "take"];
    let taker = Running::start(zk(proxy.addr(), &take));
    wait_until("the delete", || proxy.requests().contains(&OpCode::MULTI));
    taker.signal("TERM");
    proxy.heal();
    let ran = taker.ended();
    // The reply may overtake the signal. The item is then printed instead of put back.
    let left = world.zk(&["queue", "/a", "--kind", "simple", "peek"]);
    assert_eq!(ran.out() + &left.out(), "one\n", "{}", ran.err);
}
