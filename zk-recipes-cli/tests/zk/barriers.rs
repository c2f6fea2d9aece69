//! Tests for `zk barrier` and `zk double-barrier`.

use testkit::curator::{Curator, Recipe};
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, wait_until, with_timeout};
use zk_client::{CreateMode, OpCode};

use crate::support::{
    Fixture, Process, assert_contains, assert_starts_with, with_script, words, zk,
};

#[test]
fn barrier_blocks_waiters_until_removed() {
    let fixture = Fixture::start();
    let wait = ["barrier", "/a/b", "wait"];
    assert_eq!(fixture.zk_ok(&wait), "");
    for _ in 0..2 {
        fixture.assert_prints("barrier /a/b set", "");
    }
    let timed_out = fixture.zk(&[&wait[..], &["--timeout", "2s"]].concat());
    let expected = "zk: /a/b: timed out waiting for the barrier to be removed; increase --timeout to wait longer\n";
    timed_out.assert_exit(75, expected);
    let with_timeout = [&wait[..], &["--timeout", "1m"]].concat();
    let waiters = [fixture.spawn_zk(&wait), fixture.spawn_zk(&with_timeout)];
    for _ in 0..2 {
        fixture.assert_prints("barrier /a/b remove", "");
    }
    for waiter in waiters {
        assert_eq!(waiter.finish().status, 0);
    }
}

fn wait_for_members(fixture: &Fixture, count: usize) {
    wait_until("the expected number of members is present", || {
        let nodes = fixture.zk(&["ls", "/a"]).stdout_text();
        nodes.lines().filter(|node| *node != "ready").count() == count
    });
}

fn spawn_member(fixture: &Fixture) -> Process {
    let script = "echo $$; read line; exit 3";
    fixture.spawn_zk(&with_script("double-barrier /a --members 2", script))
}

#[test]
fn double_barrier_members_enter_and_leave_together() {
    let fixture = Fixture::start();
    for (wait, hint) in [
        (&["--try"][..], "omit --try to wait"),
        (&["--timeout", "2s"], "increase --timeout to wait longer"),
    ] {
        let alone = fixture.zk(&[&["double-barrier", "/a", "--members", "2"], wait].concat());
        let expected = format!(
            "zk: /a: not all members arrived in time; use `explain /a` to list those present; {hint}\n"
        );
        alone.assert_exit(75, expected);
    }
    let mut first = spawn_member(&fixture);
    wait_for_members(&fixture, 1);
    let script = "echo 0; read line; \"$0\" create /done; exit 3";
    let args = with_script("double-barrier /a --members 2", script);
    let mut second = fixture.spawn_zk(&[&args[..], &[env!("CARGO_BIN_EXE_zk")]].concat());
    for member in [&mut first, &mut second] {
        assert_ne!(member.read_line(), "");
        assert_eq!(member.read_stderr_line(), "entered /a");
    }
    first.write_stdin(b"\n");
    second.write_stdin(b"\n");
    let output = first.finish();
    output.assert_exit(3, "");
    assert_eq!(
        fixture.zk(&["stat", "/done"]).status,
        0,
        "the first member exited before the second finished"
    );
    assert_eq!(second.finish().status, 3);
    wait_for_members(&fixture, 0);
}

#[test]
fn double_barrier_member_stops_waiting_to_leave_when_signaled() {
    let fixture = Fixture::start();
    let args = ["double-barrier", "/a", "--members", "2", "-o", "json"];
    let mut members = [fixture.spawn_zk(&args), fixture.spawn_zk(&args)];
    for member in &mut members {
        member.expect_line(r#"{"event":"entered","path":"/a"}"#);
    }
    let [first, mut second] = members;
    first.signal("TERM");
    let output = first.finish();
    let expected = "zk: /a: interrupted by SIGTERM before all members finished; the others will not wait for this member\n";
    output.assert_exit(128 + 15, expected);
    second.close_stdin();
    assert_eq!(second.finish().status, 0);
}

#[test]
fn double_barrier_member_fails_when_its_node_is_deleted() {
    let fixture = Fixture::start();
    let mut members = [spawn_member(&fixture), spawn_member(&fixture)];
    for member in &mut members {
        assert_ne!(member.read_line(), "");
    }
    fixture.zk_ok(&["deleteall", "/a"]);
    for mut member in members {
        member.write_stdin(b"\n");
        let output = member.finish();
        output.assert_status(76);
        let expected = "entered /a\nzk: /a: the other members did not wait for this member because its node was deleted; rerun all members on a new path\n";
        assert_eq!(output.stderr, expected);
    }
}

#[test]
fn double_barrier_member_fails_when_its_node_is_deleted_while_it_waits() {
    let fixture = Fixture::start();
    let member = fixture.spawn_zk(&["double-barrier", "/a", "--members", "2"]);
    wait_for_members(&fixture, 1);
    fixture.zk_ok(&["deleteall", "/a"]);
    let output = member.wait_for_exit();
    output.assert_error(76, "did not enter because its node was deleted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn double_barrier_member_that_times_out_in_outage_may_have_been_counted() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    let args = words("double-barrier /a --members 2 --timeout 5s");
    let member = Process::spawn(zk(proxy.addr(), &args));
    wait_for_members(&fixture, 1);
    proxy.refuse(true);
    proxy.disconnect_all();
    member
        .wait_for_exit()
        .assert_error(76, "rerun all members on a new path");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn barrier_set_whose_reply_is_lost_in_outage_may_have_been_applied() {
    let fixture = Fixture::start();
    // Otherwise the first transaction would create this node.
    fixture.run_ok("create /a-commits");
    let proxy = Proxy::start(fixture.addr);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let args = words("barrier /a set");
    let refuse = proxy.before_request(OpCode::MULTI, 1, async { proxy.refuse(true) });
    let run = async { Process::spawn(zk(proxy.addr(), &args)) };
    let ((), process) = tokio::join!(biased; with_timeout(refuse), run);
    let output = process.wait_for_exit();
    output.assert_error(69, "the change may have been applied");
    assert_contains(&fixture.run_ok("explain /a -o json"), r#""exists":true"#);
}

#[test]
fn explain_shows_whether_barrier_is_set() {
    let fixture = Fixture::start();
    assert_contains(&fixture.run_ok("explain /a -o json"), r#""exists":false"#);
    fixture.run_ok("barrier /a set");
    let expected = "/a: the node exists and has no children\n  a barrier here is set, a lock is free, and a queue is empty\n";
    fixture.assert_prints("explain /a", expected);
    assert_contains(&fixture.run_ok("explain /a -o json"), r#""exists":true"#);
}

#[test]
fn explain_shows_members_and_round_of_double_barrier() {
    let fixture = Fixture::start();
    let join = || fixture.spawn_zk(&["double-barrier", "/a", "--members", "5"]);
    let mut members: Vec<_> = (0..4).map(|_| join()).collect();
    wait_for_members(&fixture, 4);
    let text = fixture.run_ok("explain /a");
    assert_starts_with(
        &text,
        "/a: double barrier, 4 members, the round is not open\n",
    );
    for name in fixture.run_ok("ls /a").lines() {
        assert_contains(&text, &format!("\n  {name}, age "));
    }
    assert_eq!(text.matches(", session 0x").count(), 4, "{text}");

    members.push(join());
    members[0].expect_line("entered /a");
    let text = fixture.run_ok("explain /a");
    assert_starts_with(&text, "/a: double barrier, 5 members, the round is open\n");
    assert_contains(&fixture.run_ok("explain /a -o json"), r#""is_open":true"#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_tells_double_barriers_from_similar_nodes() {
    const UUID: &str = "870f69b4-5e3c-4dcb-94b0-278556d7761f";
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let kazoo_name = UUID.replace('-', "");
    client
        .create("/stale/ready", "")
        .with_parents()
        .await
        .unwrap();
    for (parent, name, mode, data, expected) in [
        (
            "/kazoo",
            &*kazoo_name,
            CreateMode::Ephemeral,
            "",
            "double barrier, 1 member, the round is not open",
        ),
        (
            "/stale",
            UUID,
            CreateMode::Ephemeral,
            "",
            "double barrier, 1 member, the round may be over",
        ),
        (
            "/orders",
            UUID,
            CreateMode::Persistent,
            "",
            "no participants",
        ),
        (
            "/service",
            UUID,
            CreateMode::Ephemeral,
            r#"{"registrationTimeUTC":1}"#,
            "no participants",
        ),
        (
            "/app",
            "ready",
            CreateMode::Persistent,
            "",
            "no participants",
        ),
    ] {
        let create = client.create(format!("{parent}/{name}"), data);
        create.mode(mode).with_parents().await.unwrap();
        assert_starts_with(
            &fixture.zk_ok(&["explain", parent]),
            &format!("{parent}: {expected}\n"),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn double_barrier_interoperates_with_curator() {
    let curator = Curator::shared().unwrap();
    let fixture = Fixture::start();
    let java = curator.connect(fixture.addr).await;
    let recipe = Recipe::DoubleBarrier(2);
    let mut cli = spawn_member(&fixture);
    java.acquire(recipe, "/a", WAIT_TIMEOUT)
        .await
        .expect("both members have arrived");
    assert_ne!(cli.read_line(), "");
    cli.write_stdin(b"\n");
    java.release(recipe, "/a").await;
    assert_eq!(cli.finish().status, 3);
}
