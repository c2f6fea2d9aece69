//! Tests of the sequence counters that `zk import` and `zk cp` leave behind.

use testkit::proxy::{Proxy, RequestFate};
use zk_client::OpCode;

use crate::support::{Fixture, Process, ProcessOutput, words, zk};

/// Returns a line of an export that has no counters, with the permissions `perms` for anyone.
fn record(path: &str, perms: &str) -> String {
    let acl = format!(r#"[{{"scheme":"world","id":"anyone","perms":"{perms}"}}]"#);
    format!("{{\"path\":\"{path}\",\"data\":\"\",\"acl\":{acl}}}\n")
}

fn export_of(paths: &[&str]) -> String {
    paths.iter().map(|path| record(path, "cdrwa")).collect()
}

fn import(fixture: &Fixture, export: &str) -> ProcessOutput {
    fixture.zk_with_input(export.as_bytes(), &["import", "/p"])
}

#[track_caller]
fn assert_next_number(fixture: &Fixture, parent: &str, number: u32) {
    let expected = format!("{parent}/n-{number:010}\n");
    fixture.assert_prints(&format!("create -s {parent}/n-"), &expected);
}

#[test]
fn restored_and_copied_queues_keep_their_order() {
    let fixture = Fixture::start();
    let put = fixture.zk_with_input(b"a\nb\nc\nd\ne\n", &words("queue /app/q put"));
    put.assert_exit(0, "");
    fixture.assert_prints("queue /app/q take --count 3", "a\nb\nc\n");
    import(&fixture, &fixture.run_ok("export /app")).assert_exit(0, "");
    fixture.run_ok("cp -r /app /copy");
    for queue in ["/p/q", "/copy/q"] {
        for item in ["f", "g", "h"] {
            fixture.run_ok(&format!("queue {queue} put {item}"));
        }
        let take = format!("queue {queue} take --count 5");
        fixture.assert_prints(&take, "d\ne\nf\ng\nh\n");
    }
}

#[test]
fn copy_of_one_sequential_node_advances_its_new_parent() {
    let fixture = Fixture::start();
    for _ in 0..3 {
        fixture.run_ok("create -p -s /from/n-");
    }
    fixture.run_ok("cp /from/n-0000000002 /to/n-0000000002");
    fixture.run_ok("cp -r /from /to/saved-1700000000");
    assert_next_number(&fixture, "/to", 4);
}

#[test]
fn rerun_advances_no_further() {
    let fixture = Fixture::start();
    let export = export_of(&["", "/item-0000000002", "/item-0000001234"]);
    import(&fixture, &export).assert_output(0, "3 created\n");
    import(&fixture, &export).assert_output(0, "3 unchanged\n");
    fixture.assert_prints("ls /p", "item-0000000002\nitem-0000001234\n");
    assert_next_number(&fixture, "/p", 1235);
}

#[test]
fn counter_follows_the_source_and_not_a_timestamp() {
    let fixture = Fixture::start();
    let script = "create /a\ncreate /a/saved-1700000000\ncreate /a/x\ndelete /a/x\n\
                  create -e -s /a/lock-\ncp -r /a /copy\nexport /a\n";
    let output = fixture.zk_with_input(script.as_bytes(), &["shell"]);
    let printed = output.assert_exit(0, "").stdout_text();
    let export = &printed[printed.find('{').unwrap()..];
    import(&fixture, export).assert_output(0, "2 created, 1 ephemeral skipped\n");
    assert_next_number(&fixture, "/p", 3);
    assert_next_number(&fixture, "/copy", 3);
}

#[test]
fn numbers_of_deleted_children_are_not_issued_again() {
    let fixture = Fixture::start();
    let mut script = "create -p -s /a/ids/id-\n".repeat(5) + "create -p -s /a/empty/id-\n";
    for name in [
        "ids/id-0000000002",
        "ids/id-0000000003",
        "ids/id-0000000004",
    ] {
        script += &format!("delete /a/{name}\n");
    }
    script += "delete /a/empty/id-0000000000\n";
    let output = fixture.zk_with_input(script.as_bytes(), &["shell"]);
    output.assert_exit(0, "");
    import(&fixture, &fixture.run_ok("export /a")).assert_exit(0, "");
    fixture.run_ok("cp -r /a /copy");
    for root in ["/p", "/copy"] {
        assert_next_number(&fixture, &format!("{root}/ids"), 5);
        assert_next_number(&fixture, &format!("{root}/empty"), 1);
    }
    fixture.run_ok("cp -r --minimal-counters /a /minimal");
    assert_next_number(&fixture, "/minimal/ids", 2);
    fixture.run_ok("cp /a/ids /alone");
    assert_next_number(&fixture, "/alone", 0);
}

#[test]
fn counter_beyond_the_budget_is_advanced_only_past_its_children() {
    let fixture = Fixture::start();
    let parent = |path, counter: u32| {
        record(path, "cdrwa").replacen('{', &format!("{{\"next_sequence\":{counter},"), 1)
    };
    // The shortfall of `/lock` alone would fit.
    let export = parent("", 2)
        + &parent("/lock", 1_000_004)
        + &export_of(&["/lock/0000000003"])
        + &parent("/small", 7);
    let output = import(&fixture, &export);
    output.assert_output(1, "4 created\n");
    output.assert_stderr_starts("zk: /p/lock: its sequence counter is below the source's 1000004");
    output.assert_stderr_ends("pass --minimal-counters\n");
    assert_eq!(output.stderr.lines().count(), 1);
    let rerun = fixture.zk_with_input(export.as_bytes(), &words("import --minimal-counters /p"));
    rerun.assert_exit(0, "");
    assert_next_number(&fixture, "/p/lock", 4);
    assert_next_number(&fixture, "/p/small", 7);
}

#[test]
fn counters_that_cannot_be_advanced_are_named_and_everything_is_imported() {
    let fixture = Fixture::start();
    let export = export_of(&["", "/far", "/far/0001000001"])
        + &record("/locked", "cr")
        + &export_of(&["/locked/0000000009", "/ok", "/ok/0000000009"]);
    let output = import(&fixture, &export);
    output.assert_output(1, "7 created\n");
    let errors: Vec<_> = output.stderr.lines().collect();
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors[0].starts_with("zk: /p/far: ") && errors[0].contains("short by 1000001"));
    assert!(errors[1].starts_with("zk: /p/locked: ") && errors[1].contains("NoAuth"));
    assert_next_number(&fixture, "/p/ok", 10);
}

#[test]
fn import_that_fails_later_still_advances_the_counters() {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /p/z differs");
    let export = export_of(&["", "/q", "/q/0000000009", "/z"]);
    import(&fixture, &export).assert_error(1, "/p/z: node already exists");
    assert_next_number(&fixture, "/p/q", 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_batch_is_neither_skipped_nor_repeated() {
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let fixture = Fixture::start();
        let proxy = Proxy::start(fixture.addr);
        proxy.disconnect_at_request(OpCode::MULTI, 2, fate);
        let mut import = Process::spawn(zk(proxy.addr(), &["import", "/p"]));
        import.write_stdin(export_of(&["", "/0000001999"]).as_bytes());
        import.finish().assert_exit(0, "");
        assert_eq!(proxy.handshakes(), 2);
        assert!(proxy.request_count(OpCode::MULTI) <= 21);
        assert_next_number(&fixture, "/p", 2000);
    }
}
