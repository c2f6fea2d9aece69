//! Barriers: who waits for whom, and when.

use testkit::curator::{Curator, Recipe};
use testkit::wait::{WAIT_TIMEOUT, wait_until};

use crate::support::{Fixture, Running};

#[test]
fn a_barrier_holds_up_whoever_waits_until_it_is_removed() {
    let world = Fixture::start();
    let wait = ["barrier", "/a/b", "wait"];
    assert_eq!(world.text(&wait), "");
    for _ in 0..2 {
        assert_eq!(world.text(&["barrier", "/a/b", "set"]), "");
    }
    let refused = world.zk(&[&wait[..], &["--timeout", "2s"]].concat());
    let text = "zk: /a/b: not removed in time; a longer --timeout waits longer\n";
    assert_eq!((refused.status, refused.err.as_str()), (75, text));
    let limited = [&wait[..], &["--timeout", "1m"]].concat();
    let waits = [world.running(&wait), world.running(&limited)];
    for _ in 0..2 {
        assert_eq!(world.text(&["barrier", "/a/b", "remove"]), "");
    }
    for ended in waits {
        assert_eq!(ended.ended().status, 0);
    }
}

fn until_inside(world: &Fixture, count: usize) {
    wait_until("so many members are there", || {
        let nodes = world.zk(&["ls", "/a"]).out();
        nodes.lines().filter(|node| *node != "ready").count() == count
    });
}

fn member(world: &Fixture) -> Running {
    let script = "echo $$; read line; exit 3";
    world.running(&[
        "double-barrier",
        "/a",
        "--members",
        "2",
        "--",
        "sh",
        "-c",
        script,
    ])
}

#[test]
fn commands_begin_together_and_end_together() {
    let world = Fixture::start();
    for (wait, remedy) in [
        (&["--try"][..], "without --try this waits"),
        (&["--timeout", "2s"], "a longer --timeout waits longer"),
    ] {
        let alone = world.zk(&[&["double-barrier", "/a", "--members", "2"], wait].concat());
        let text = format!(
            "zk: /a: not all members came in time; group /a members lists who is there, {remedy}\n"
        );
        assert_eq!((alone.status, alone.err), (75, text));
    }
    let mut first = member(&world);
    until_inside(&world, 1);
    let script = "echo 0; read line; \"$0\" create /done; exit 3";
    let words = [
        "double-barrier",
        "/a",
        "--members",
        "2",
        "--",
        "sh",
        "-c",
        script,
    ];
    let mut second = world.running(&[&words[..], &[env!("CARGO_BIN_EXE_zk")]].concat());
    for member in [&mut first, &mut second] {
        assert_ne!(member.line(), "");
        assert_eq!(member.error_line(), "entered /a");
    }
    first.write(b"\n");
    second.write(b"\n");
    let ran = first.ended();
    assert_eq!((ran.status, ran.err.as_str()), (3, ""));
    assert_eq!(
        world.zk(&["stat", "/done"]).status,
        0,
        "it did not wait for the other one"
    );
    assert_eq!(second.ended().status, 3);
    until_inside(&world, 0);
}

#[test]
fn a_signal_ends_the_wait_for_the_others() {
    let world = Fixture::start();
    let words = ["double-barrier", "/a", "--members", "2", "-o", "json"];
    let mut members = [world.running(&words), world.running(&words)];
    for member in &mut members {
        assert_eq!(member.line(), r#"{"event":"entered","path":"/a"}"#);
    }
    let [first, mut second] = members;
    first.signal("TERM");
    let ran = first.ended();
    let text =
        "zk: /a: SIGTERM came before all others had ended; they do not wait for this member\n";
    assert_eq!((ran.status, ran.err.as_str()), (128 + 15, text));
    second.end_input();
    assert_eq!(second.ended().status, 0);
}

#[test]
fn a_member_whose_node_is_deleted_is_told_that_nobody_waited() {
    let world = Fixture::start();
    let mut members = [member(&world), member(&world)];
    for member in &mut members {
        assert_ne!(member.line(), "");
    }
    world.text(&["deleteall", "/a"]);
    for mut member in members {
        member.write(b"\n");
        let ran = member.ended();
        assert_eq!(ran.status, 76);
        let text = "entered /a\nzk: /a: the others did not wait for this member, because its node was deleted; run all of them again\n";
        assert_eq!(ran.err, text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn java_programs_are_members_of_a_double_barrier() {
    let curator = Curator::shared().unwrap();
    let world = Fixture::start();
    let theirs = curator.connect(world.addr).await;
    let recipe = Recipe::DoubleBarrier(2);
    let mut ours = member(&world);
    theirs
        .acquire(recipe, "/a", WAIT_TIMEOUT)
        .await
        .expect("both are there");
    assert_ne!(ours.line(), "");
    ours.write(b"\n");
    theirs.release(recipe, "/a").await;
    assert_eq!(ours.ended().status, 3);
}
