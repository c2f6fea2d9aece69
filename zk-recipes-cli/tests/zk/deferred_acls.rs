//! Tests of restoring and copying trees whose ACLs would deny that work.

use serde_json::json;
use testkit::proxy::{Proxy, RequestFate};
use zk_client::{Acl, ErrorCode, OpCode};

use crate::support::{Fixture, Process, ProcessOutput, assert_contains, words, zk};

pub(crate) const AS_BOB: &str = "--auth digest:bob:secret";

/// Returns a line of an export, with the permissions `perms` for anyone.
pub(crate) fn record(path: &str, perms: &str, next_sequence: Option<u32>) -> String {
    let acl = json!([{ "scheme": "world", "id": "anyone", "perms": perms }]);
    let record = json!({ "path": path, "data": "x", "acl": acl, "next_sequence": next_sequence });
    format!("{record}\n")
}

/// Returns an export of two nested parents with `perms`. The inner one has had ten children.
pub(crate) fn tree(perms: &str) -> String {
    record("", perms, None) + &record("/a", perms, Some(10)) + &record("/a/b", perms, None)
}

pub(crate) fn import(fixture: &Fixture, export: &str, line: &str) -> ProcessOutput {
    fixture.zk_with_input(export.as_bytes(), &words(line))
}

/// Asserts that the tree at `root` is the one that [`tree`] describes.
#[track_caller]
pub(crate) fn assert_restored(fixture: &Fixture, root: &str, perms: &str) {
    let exported = fixture.run_ok(&format!("export {root}"));
    let acl = format!(r#"{{"acl":[{{"id":"anyone","perms":"{perms}","scheme":"world"}}],"#);
    let has_acl = |line: &&str| line.starts_with(&acl);
    assert_eq!(exported.lines().filter(has_acl).count(), 3, "{exported}");
    assert_contains(&exported, r#""next_sequence":10,"path":"/a""#);
}

#[test]
fn read_only_parents_are_restored_and_copied() {
    for (perms, options) in [
        ("ra", "--quiet"),
        ("ra", AS_BOB),
        ("r", AS_BOB),
        ("r", "--auth digest:no-colon"),
    ] {
        let fixture = Fixture::start();
        let line = format!("{options} import /p");
        import(&fixture, &tree(perms), &line).assert_exit(0, "");
        assert_restored(&fixture, "/p", perms);
        fixture.run_ok(&format!("{options} cp -r /p /copy"));
        assert_restored(&fixture, "/copy", perms);

        let before = fixture.run_ok("stat /p/a");
        import(&fixture, &tree(perms), &line).assert_exit(0, "");
        assert_eq!(fixture.run_ok("stat /p/a"), before, "a rerun sets no ACL");
    }
}

#[test]
fn parent_is_not_opened_to_anyone_unless_anyone_may_change_its_acl() {
    let fixture = Fixture::start();
    let output = import(&fixture, &tree("r"), "import /p");
    output.assert_error(1, "/p/a: permission denied (NoAuth)");
    let remedy = "if /p is an incomplete copy, delete it, and rerun the command with any \
                  digest credentials in --auth";
    output.assert_stderr_has(remedy);
    assert_contains(&fixture.run_ok("stat /p"), "aclVersion = 0");

    let line = format!("{AS_BOB} import /p");
    import(&fixture, &tree("r"), &line).assert_error(1, remedy);
    fixture.run_ok("delete /p");
    import(&fixture, &tree("r"), &line).assert_exit(0, "");
    assert_restored(&fixture, "/p", "r");
}

#[test]
fn one_run_names_every_incomplete_node() {
    const BRANCHES: [&str; 3] = ["/a", "/b", "/c"];
    // With the second, the server hides the nodes from a rerun.
    for perms in ["r", "w"] {
        let fixture = Fixture::start();
        let mut export = record("", "cdrwa", None);
        for branch in BRANCHES {
            export += &record(branch, perms, None);
            export += &record(&format!("{branch}/child"), "r", None);
        }
        // These are complete, although they deny a part of the work too.
        export += &(record("/leaf", "r", None) + &record("/open", "cr", None));
        export += &record("/open/child", "cdrwa", None);
        let output = import(&fixture, &export, "import /p");
        output.assert_error(
            1,
            "if /p/a, /p/b and /p/c are incomplete copies, delete them",
        );
        output.assert_stderr_has("or as the superuser");

        for branch in BRANCHES {
            fixture.run_ok(&format!("delete /p{branch}"));
        }
        import(&fixture, &export, &format!("{AS_BOB} import /p")).assert_exit(0, "");
    }
}

#[test]
fn new_parent_is_named_although_the_run_stops_before_its_children() {
    let fixture = Fixture::start();
    let export = [("", "cdrwa"), ("/a", "r"), ("/a/child", "r"), ("/b", "r")];
    let export = export.map(|(path, perms)| record(path, perms, None));
    let mut run = fixture.spawn_zk(&words("import /p"));
    run.write_stdin(export.concat().as_bytes());
    let output = run.finish();
    output.assert_error(1, "if /p/a and /p/b are incomplete copies");
}

#[test]
fn parent_that_a_rerun_can_open_is_not_named() {
    let fixture = Fixture::start();
    fixture.run_ok("create /p x");
    fixture.run_ok("create /p/b x world:anyone:ra");
    let export = [
        ("", "cdrwa"),
        ("/a", "r"),
        ("/a/child", "r"),
        ("/b", "ra"),
        ("/b/child", "cdrwa"),
    ];
    let export = export.map(|(path, perms)| record(path, perms, None));
    let output = import(&fixture, &export.concat(), "import /p");
    output.assert_error(1, "if /p/a is an incomplete copy");
}

#[test]
fn existing_read_only_parent_is_opened_for_what_it_lacks() {
    let fixture = Fixture::start();
    fixture.run_ok("create /p x world:anyone:ra");
    let output = import(&fixture, &tree("ra"), "import /p");
    output.assert_output(0, "2 created, 1 unchanged\n");
    assert_restored(&fixture, "/p", "ra");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rerun_finishes_the_nodes_that_a_failure_left_open_to_its_user() {
    let fixture = Fixture::start();
    let line = format!("{AS_BOB} import /p");
    let truncated = tree("r").replacen('{', r#"{"export_start":true,"#, 1);
    let output = import(&fixture, &truncated, &line);
    output.assert_error(1, "zk: /p and 2 more: the ACL still has an entry");
    let client = fixture.client().await;
    let acl = client.get_acl("/p").await.unwrap().acl;
    assert_eq!((acl.len(), &acl[0]), (2, &Acl::read_unsafe()));
    assert!(acl[1].id.id.starts_with("bob:"), "{acl:?}");

    let as_eve = import(&fixture, &tree("r"), "--auth digest:eve:other import /p");
    as_eve.assert_error(1, "/p: node already exists");
    import(&fixture, &tree("r"), &line).assert_output(0, "3 unchanged\n");
    assert_restored(&fixture, "/p", "r");
}

#[test]
fn failure_leaves_no_node_open_to_anyone() {
    let fixture = Fixture::start();
    let truncated = tree("ra").replacen('{', r#"{"export_start":true,"#, 1);
    import(&fixture, &truncated, "import /p").assert_error(1, "incomplete");
    assert_restored(&fixture, "/p", "ra");
}

#[test]
fn entry_of_an_owner_or_of_another_user_is_not_taken_for_unfinished_work() {
    for entry in [
        "digest:eve:aGFzaA==:cdra",
        "digest:bob:aGFzaA==:cdra",
        "auth::cdrwa",
    ] {
        let fixture = Fixture::start();
        fixture.run_ok(&format!("{AS_BOB} create /p x world:anyone:ra,{entry}"));
        let output = import(&fixture, &tree("ra"), &format!("{AS_BOB} import /p"));
        output.assert_error(
            1,
            "/p: node already exists with different data or a different ACL",
        );
    }
}

#[test]
fn rerun_finishes_the_tree_although_it_may_not_read_what_it_has_written() {
    // The server masks the first ACL for Bob, and hides the node with the second.
    for perms in ["r", ""] {
        let fixture = Fixture::start();
        let eve = r#""acl":[{"id":"eve:aGFzaA==","perms":"cdrwa","scheme":"digest"},"#;
        let export =
            record("", "r", Some(9)) + &record("/a", perms, None).replace(r#""acl":["#, eve);
        let line = format!("{AS_BOB} import /p");
        let truncated = (export.clone() + &record("/b", "r", None)).replacen(
            '{',
            r#"{"export_start":true,"#,
            1,
        );
        import(&fixture, &truncated, &line).assert_error(1, "the ACL still has an entry");

        let export = export + &record("/b", "r", None) + &record("/c", "r", None);
        let rerun = import(&fixture, &export, &line);
        rerun.assert_output(1, "1 created, 2 unchanged\n");
        rerun.assert_stderr_has("zk: /p/a: node already exists and");
        for path in ["/p", "/p/b", "/p/c"] {
            fixture.assert_prints(&format!("getAcl {path}"), "world:anyone:r\n");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn final_acl_is_set_despite_a_lost_request_or_reply() {
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let fixture = Fixture::start();
        let proxy = Proxy::start(fixture.addr);
        proxy.disconnect_at_request(OpCode::SET_ACL, 1, fate);
        let line = format!("{AS_BOB} import /p");
        let mut import = Process::spawn(zk(proxy.addr(), &words(&line)));
        import.write_stdin(tree("r").as_bytes());
        import.finish().assert_exit(0, "");
        assert_restored(&fixture, "/p", "r");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_that_is_denied_the_final_acl_fails_and_names_the_node() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    proxy.reject(OpCode::SET_ACL, ErrorCode::NO_AUTH);
    let line = format!("{AS_BOB} import /p");
    let mut import = Process::spawn(zk(proxy.addr(), &words(&line)));
    import.write_stdin(tree("r").as_bytes());
    let output = import.finish();
    output.assert_error(1, "zk: /p and 2 more: the ACL still has an entry");
    output.assert_stderr_has("as the superuser with --overwrite");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_node_is_named_although_the_summary_cannot_be_printed() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    proxy.reject(OpCode::SET_ACL, ErrorCode::NO_AUTH);
    let mut command = fixture.sh(&format!(r#""$0" {AS_BOB} import /p >/dev/full"#));
    command.env("ZK_SERVERS", proxy.addr().to_string());
    let mut import = Process::spawn(command);
    import.write_stdin(record("", "r", Some(1)).as_bytes());
    let output = import.finish();
    output.assert_error(1, "zk: /p: the ACL still has an entry");
}

#[test]
fn conflict_at_a_node_that_is_still_open_names_its_entry() {
    let fixture = Fixture::start();
    fixture.run_ok(&format!(
        "{AS_BOB} create /p other world:anyone:r,auth::cdra"
    ));
    let before = fixture.run_ok("stat /p");
    let line = format!("{AS_BOB} import /p");
    let output = import(&fixture, &record("", "r", None), &line);
    output.assert_error(1, "zk: /p: the ACL still has an entry");
    output.assert_stderr_has("/p: node already exists with different data");
    assert_eq!(fixture.run_ok("stat /p"), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_whose_create_has_an_unknown_outcome_is_named() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    let line = format!("{AS_BOB} import /p");
    let mut command = zk(proxy.addr(), &words(&line));
    command.env("ZK_CONNECTION_TIMEOUT", "1s");
    let mut import = Process::spawn(command);
    let lose_server = async {
        proxy.refuse(true);
        proxy.disconnect_all();
    };
    let start = async { import.write_stdin(record("", "r", Some(1)).as_bytes()) };
    tokio::join!(biased; proxy.before_request(OpCode::CREATE2, 1, lose_server), start);
    let output = import.finish();
    output.assert_error(69, "zk: /p: the ACL may still have an entry");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrite_reads_again_if_another_client_changes_the_acl() {
    let fixture = Fixture::start();
    fixture.run_ok("create /p old");
    let (client, proxy) = (fixture.client().await, Proxy::start(fixture.addr));
    let mut import = Process::spawn(zk(proxy.addr(), &words("import --overwrite /p")));
    let change = client.set_acl("/p", [Acl::open_unsafe()]).send();
    let start = async {
        import.write_stdin(record("", "cdrw", None).as_bytes());
        import.close_stdin();
    };
    let (changed, ()) =
        tokio::join!(biased; proxy.before_request(OpCode::SET_ACL, 1, change), start);
    changed.unwrap();
    import.finish().assert_output(0, "1 overwritten\n");
    fixture.assert_prints("get /p", "x");
}
