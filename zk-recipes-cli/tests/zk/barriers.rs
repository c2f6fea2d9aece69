//! Tests for `zk barrier` and `zk double-barrier`.

use testkit::curator::{Curator, Recipe};
use testkit::wait::{WAIT_TIMEOUT, wait_until};

use crate::support::{Fixture, Process, with_script};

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
            "zk: /a: not all members arrived in time; use `group /a members` to list those present; {hint}\n"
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
        let expected = "entered /a\nzk: /a: the other members did not wait for this member because its node was deleted; rerun all members\n";
        assert_eq!(output.stderr, expected);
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
