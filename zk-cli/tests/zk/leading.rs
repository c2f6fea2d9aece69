//! Commands that take part in the election of a leader, also beside Java programs.

use testkit::curator::{Curator, Recipe};
use testkit::wait::{WAIT_TIMEOUT, wait_until};

use crate::support::{Fixture, Running};

const COMMANDS: [&str; 2] = ["latch", "elect"];
/// With Curator's class, and a command that does not exclude it.
const BESIDE_JAVA: [(&str, Recipe, &str); 2] = [
    ("latch", Recipe::LeaderLatch, "elect"),
    ("elect", Recipe::LeaderSelector, "latch"),
];

/// Waits for the line that says so, and returns the token.
fn leads(line: &str, id: &str) -> u64 {
    let token = line.strip_prefix(&format!("leader /a id={id} token="));
    let token = token.unwrap_or_else(|| panic!("{id} does not lead: {line}"));
    token.parse().expect("a number")
}

fn until_queued(world: &Fixture, count: usize) {
    wait_until("all are in the queue", || {
        world.text(&["participants", "/a"]).lines().count() == count
    });
}

/// Deletes the leader's node, and none that comes after it.
fn end_term(world: &Fixture) {
    let rows = world.text(&["participants", "/a"]);
    let leader = rows.split('\t').nth(1).expect("somebody leads");
    world.text(&["delete", &format!("/a/{leader}")]);
}

#[test]
fn a_command_runs_while_it_leads_and_gives_its_status() {
    let world = Fixture::start();
    let script = "cat; echo $ZK_FENCING_TOKEN; exit 7";
    for command in COMMANDS {
        let words = [command, "/a", "--id", "one", "--", "sh", "-c", script];
        let ran = world.zk_with(b"input ", &words);
        let token = leads(ran.err.trim_end(), "one");
        assert_eq!((ran.status, ran.out()), (7, format!("input {token}\n")));
        // The leadership is given back, and not only about to be.
        let next = world.zk(&[command, "/a", "--id", "two", "--try", "--", "true"]);
        assert!(leads(next.err.trim_end(), "two") > token);
        assert_eq!(next.status, 0);
    }
}

#[test]
fn without_a_command_one_leads_until_input_ends_or_a_signal_comes() {
    let world = Fixture::start();
    for command in COMMANDS {
        for end in ["input", "TERM"] {
            let mut leader = world.running(&[command, "/a", "--id", "one"]);
            leads(&leader.line(), "one");
            // The timeout is real, so the quick run waits for it only once per command.
            let waits = [&["--try"][..], &["--timeout", "2s"]];
            for wait in waits.into_iter().take(if end == "input" {
                2
            } else {
                testkit::scaled(1, 2)
            }) {
                let refused = world.zk(&[&[command, "/a", "--id", "two"], wait].concat());
                assert_eq!(refused.status, 75, "{}", refused.err);
            }
            let mut next = world.running(&[command, "/a", "--id", "two", "-o", "json"]);
            until_queued(&world, 2);
            match end {
                "input" => leader.end_input(),
                signal => leader.signal(signal),
            }
            assert_eq!(leader.ended().status, 0);
            let line = next.line();
            let start = r#"{"event":"leader","id":"two","path":"/a","token":"#;
            assert!(line.starts_with(start), "{line}");
            next.end_input();
            assert_eq!(next.ended().status, 0);
        }
    }
}

#[test]
fn an_operator_chooses_who_leads_next() {
    let world = Fixture::start();
    for command in COMMANDS {
        let start = |id: &str| world.running(&[command, "/a", "--id", id]);
        let mut one = start("one");
        leads(&one.line(), "one");
        let mut two = start("two");
        until_queued(&world, 2);
        let mut three = start("three");
        until_queued(&world, 3);

        let refused = world.zk(&["leader", "/a", "--next", "nobody"]);
        assert_eq!(refused.status, 1);
        let why = "has the id \"nobody\"";
        assert!(refused.err.contains(why), "{}", refused.err);
        world.text(&["leader", "/a", "--next", "three"]);
        leads(world.text(&["leader", "/a"]).trim_end(), "one");
        // The one that was ahead queues again.
        until_queued(&world, 3);
        one.signal("TERM");
        assert_eq!(one.ended().status, 0);
        for (id, leader) in [("three", &mut three), ("two", &mut two)] {
            leads(&leader.line(), id);
            leader.signal("TERM");
        }
        for ended in [two, three] {
            assert_eq!(ended.ended().status, 0);
        }
    }
}

#[test]
fn after_a_leader_that_is_killed_the_next_one_leads() {
    let world = Fixture::start();
    for command in COMMANDS {
        let start = |id: &str| -> Running {
            world.running(&["--session-timeout", "3s", command, "/a", "--id", id])
        };
        let mut leader = start("one");
        let token = leads(&leader.line(), "one");
        let mut next = start("two");
        until_queued(&world, 2);
        leader.signal("KILL");
        assert!(leads(&next.line(), "two") > token);
        next.end_input();
        assert_eq!(next.ended().status, 0);
    }
}

#[test]
fn a_leader_whose_node_is_deleted_is_told_and_its_command_is_stopped() {
    let world = Fixture::start();
    for command in COMMANDS {
        let words = [command, "/a", "--id", "one"];
        let script = ["--", "sh", "-c", "echo ready; read line"];
        let mut alone = world.running(&words);
        leads(&alone.line(), "one");
        world.text(&["deleteall", "/a"]);
        assert_eq!(alone.line(), "lost /a reason=node-deleted");
        assert_eq!(alone.ended().status, 76);

        let mut with_command = world.running(&[&words[..], &script].concat());
        assert_eq!(with_command.line(), "ready");
        leads(&with_command.error_line(), "one");
        world.text(&["deleteall", "/a"]);
        // To wait for its end would end its input, and so the command.
        wait_until("it has ended", || with_command.has_ended());
        let ran = with_command.ended();
        let text = "lost /a reason=node-deleted\n\
                    zk: /a: lost, because its node was deleted; the command was stopped, run it again\n";
        assert_eq!((ran.status, ran.err.as_str()), (76, text));
    }
}

#[test]
fn whoever_queues_again_leads_again_after_its_command_and_after_a_loss() {
    let world = Fixture::start();
    let one = ["elect", "/a", "--id", "one", "--auto-requeue"];
    let script = "echo ready; read line; echo $line; test $line = done";
    let script = ["--", "sh", "-c", script];
    let mut again = world.running(&[&one[..], &script].concat());
    let first = leads(&again.error_line(), "one");
    // Others have their turn in between.
    let mut other = world.running(&["elect", "/a", "--id", "two"]);
    until_queued(&world, 2);
    again.write(b"done\n");
    assert_eq!([again.line(), again.line()], ["ready", "done"]);
    let between = leads(&other.line(), "two");
    until_queued(&world, 2);
    other.end_input();
    assert_eq!(other.ended().status, 0);
    let second = leads(&again.error_line(), "one");
    assert!(first < between && between < second);
    again.write(b"failed\n");
    assert_eq!([again.line(), again.line()], ["ready", "failed"]);
    let third = leads(&again.error_line(), "one");
    assert!(second < third);
    assert_eq!(again.line(), "ready");
    end_term(&world);
    assert_eq!(again.error_line(), "lost /a reason=node-deleted");
    assert!(leads(&again.error_line(), "one") > third);
    assert_eq!(again.line(), "ready");
    again.signal("TERM");
    // To wait for its end would end its input, too.
    wait_until("it has ended", || again.has_ended());
    let ran = again.ended();
    assert_eq!(ran.status, 128 + 15, "{}", ran.err);

    let mut without_command = world.running(&one);
    let first = leads(&without_command.line(), "one");
    end_term(&world);
    assert_eq!(without_command.line(), "lost /a reason=node-deleted");
    assert!(leads(&without_command.line(), "one") > first);
    without_command.end_input();
    assert_eq!(without_command.ended().status, 0);
}

#[test]
fn a_signal_ends_the_wait_of_whoever_queues_again() {
    let world = Fixture::start();
    let mut leader = world.running(&["elect", "/a", "--id", "one"]);
    leads(&leader.line(), "one");
    for (option, status) in [(&["--auto-requeue"][..], 0), (&[], 75)] {
        let waits = [&["elect", "/a", "--id", "two"], option].concat();
        let waits = world.running(&waits);
        until_queued(&world, 2);
        waits.signal("TERM");
        assert_eq!(waits.ended().status, status);
        until_queued(&world, 1);
    }
}

#[test]
fn who_leads_is_told_to_those_who_take_no_part() {
    let world = Fixture::start();
    let nobody = world.zk(&["leader", "/a"]);
    let text = "zk: /a: nobody leads; with --watch this waits for a leader\n";
    assert_eq!((nobody.status, nobody.err.as_str()), (1, text));
    let mut text = world.running(&["leader", "/a", "--watch"]);
    let mut json = world.running(&["leader", "/a", "--watch", "-o", "json"]);
    assert_eq!(text.line(), "no-leader /a");
    assert_eq!(json.line(), r#"{"event":"no-leader","path":"/a"}"#);
    for command in COMMANDS {
        let mut leader = world.running(&[command, "/a", "--id", "one\ttwo"]);
        let token = leads(&leader.line(), r"one\ttwo");
        assert_eq!(leads(&text.line(), r"one\ttwo"), token);
        let expected =
            format!(r#"{{"event":"leader","id":"one\ttwo","path":"/a","token":{token}}}"#);
        assert_eq!(json.line(), expected);
        leader.end_input();
        assert_eq!(leader.ended().status, 0);
        assert_eq!(text.line(), "no-leader /a");
        assert_eq!(json.line(), r#"{"event":"no-leader","path":"/a"}"#);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn java_programs_take_part() {
    let curator = Curator::shared().unwrap();
    for &(command, recipe, other) in &BESIDE_JAVA {
        let world = Fixture::start();
        let theirs = curator.connect(world.addr).await;
        let held = theirs.acquire(recipe, "/a", WAIT_TIMEOUT).await;
        let last = held.expect("nobody else leads").czxid.unsigned_abs();
        let observed = world.text(&["leader", "/a"]);
        assert_eq!(leads(observed.trim_end(), theirs.name()), last);
        let mut ours = world.running(&[command, "/a", "--id", "ours"]);
        until_queued(&world, 2);
        let ids = theirs.participants(recipe, "/a").await;
        assert_eq!(ids, [theirs.name(), "ours"]);
        theirs.release(recipe, "/a").await;
        assert!(leads(&ours.line(), "ours") > last);
        let observed = world.text(&["leader", "/a"]);
        assert!(leads(observed.trim_end(), "ours") > last);
        let refused = world.zk(&[other, "/a", "--id", "other", "--", "true"]);
        assert_eq!(refused.status, 75, "{}", refused.err);

        let (led, ()) = tokio::join!(theirs.acquire(recipe, "/a", WAIT_TIMEOUT), async {
            tokio::task::block_in_place(|| {
                until_queued(&world, 2);
                ours.end_input();
                assert_eq!(ours.ended().status, 0);
            });
        });
        led.expect("ours is gone");
        theirs.release(recipe, "/a").await;
    }
}
