//! Tests for `zk find`, `zk grep` and `zk du`.

use zk_client::{Acl, Client, CreateMode, Id, Perms};

use crate::support::{Fixture, assert_starts_with, words, zk};
use crate::terminal::Terminal;

/// Creates a small tree under `/app`, including an ephemeral node owned by the returned client.
async fn populated_fixture() -> (Fixture, Client) {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for (path, data) in [
        ("/app", ""),
        ("/app/a", "on\nTimeout = 5\n"),
        ("/app/a/web-1", ""),
        ("/app/a-b", "12345"),
        ("/app/b", "x"),
    ] {
        let created = client.create(path, data).await;
        created.expect("the create succeeds");
    }
    let create = client.create("/app/b/web-2", "here");
    let created = create.mode(CreateMode::Ephemeral).await;
    created.expect("the create succeeds");
    let create = client.create("/app/bin", vec![0xff, b'x']);
    create.await.expect("the create succeeds");
    (fixture, client)
}

/// Makes the node at `path` unreadable for the test's clients.
async fn deny_access(client: &Client, path: &str) {
    let (perms, id) = (Perms::ALL, Id::new("digest", "bob:x="));
    let set = client.set_acl(path, vec![Acl { perms, id }]);
    set.await.expect("the node still has an open ACL");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn find_filters_nodes_by_metadata() {
    let (fixture, client) = populated_fixture().await;
    let find = |options: &[&str]| {
        let found = fixture.zk_ok(&[&["find", "/app"], options].concat());
        found.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    // The traversal is pre-order, with siblings sorted by name.
    let all = "/app /app/a /app/a/web-1 /app/a-b /app/b /app/b/web-2 /app/bin";
    assert_eq!(find(&[]), words(all));
    assert_eq!(find(&["--depth", "0"]), ["/app"]);
    assert_eq!(
        find(&["--depth", "1", "--name", "a*"]),
        ["/app", "/app/a", "/app/a-b"]
    );
    assert_eq!(find(&["--name", "web-?", "--persistent"]), ["/app/a/web-1"]);
    assert_eq!(find(&["--ephemeral"]), ["/app/b/web-2"]);
    assert_eq!(find(&["--empty"]), ["/app/a/web-1"]);
    assert_eq!(find(&["--larger", "5"]), ["/app/a"]);
    assert_eq!(find(&["--older", "1h"]), [""; 0]);
    assert_eq!(find(&["--newer", "1h"]).len(), 7);
    let node = client.exists("/app/b/web-2").await.unwrap().unwrap();
    let session = node.ephemeral_owner.to_string();
    assert_eq!(find(&["--owner", &session]), ["/app/b/web-2"]);
    let json = find(&["--ephemeral", "-o", "json"]).remove(0);
    assert_starts_with(&json, "{\"path\":\"/app/b/web-2\",\"stat\":{");

    let missing = fixture.zk(&["find", "/missing"]);
    missing.assert_error(1, "/missing: the node does not exist");
    let invalid = fixture.zk(&["find", "--larger", "much"]);
    invalid.assert_error(2, "expected a size such as");

    deny_access(&client, "/app/a").await;
    let partial = fixture.zk(&["find", "/app", "--name", "a*"]);
    partial.assert_output(1, "/app\n/app/a-b\n");
    partial.assert_stderr_starts("zk: /app/a: permission denied (NoAuth); ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grep_matches_lines_in_node_data() {
    let (fixture, client) = populated_fixture().await;
    let grep = |args: &[&str]| {
        let output = fixture.zk(&[&["grep"], args].concat());
        assert_eq!(output.stderr, "", "{args:?}");
        (output.status, output.stdout_text())
    };
    for (args, status, stdout) in [
        (&["^o", "/app"][..], 0, "/app/a:on\n"),
        (&["-n", "= .$", "/app"], 0, "/app/a:2:Timeout = 5\n"),
        (&["timeout", "/app"], 1, ""),
        (&["-i", "timeout", "/app/a"], 0, "/app/a:Timeout = 5\n"),
        (&["-F", "= .", "/app"], 1, ""),
        (
            &["-v", "[no]", "/app"],
            0,
            "/app/a-b:12345\n/app/b:x\n/app/b/web-2:here\n/app/bin: binary data matches\n",
        ),
        (
            &["-l", "x|5", "/app"],
            0,
            "/app/a\n/app/a-b\n/app/b\n/app/bin\n",
        ),
        (&["x", "/app/bin"], 0, "/app/bin: binary data matches\n"),
        (&["-a", "x", "/app/bin"], 0, "/app/bin:\u{fffd}x\n"),
        (&["-q", "x", "/app"], 0, ""),
        (
            &["-o", "json", "on", "/app"],
            0,
            "{\"line\":\"on\",\"number\":1,\"path\":\"/app/a\"}\n",
        ),
    ] {
        assert_eq!(grep(args), (status, stdout.to_owned()), "{args:?}");
    }
    let invalid = fixture.zk(&["grep", "("]);
    invalid.assert_status(2);
    let expected = "zk: invalid regular expression \"(\": unclosed group; use -F to search for a literal string\n";
    assert_eq!(invalid.stderr, expected);
    assert_eq!(fixture.zk(&["grep", "x", "/missing"]).status, 2);

    deny_access(&client, "/app/a").await;
    fixture.run("grep o|x /app/").assert_status(2);
    let partial = fixture.zk(&["grep", "o|x", "/app"]);
    partial.assert_output(2, "/app/b:x\n/app/bin: binary data matches\n");
    partial.assert_stderr_starts("zk: /app/a: permission denied (NoAuth); ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_reports_subtree_sizes() {
    let (fixture, _client) = populated_fixture().await;
    fixture.assert_prints(
        "du /app",
        "27\t7\t/app\n15\t2\t/app/a\n5\t2\t/app/b\n5\t1\t/app/a-b\n2\t1\t/app/bin\n",
    );
    fixture.assert_prints("du --depth 0 /app/a", "15\t2\t/app/a\n");
    let json = fixture.zk_ok(&["du", "--depth", "0", "/app/a", "-o", "json"]);
    assert_eq!(json, "{\"bytes\":15,\"nodes\":2,\"path\":\"/app/a\"}\n");
    let all = fixture.zk_ok(&["du"]);
    assert!(
        all.lines().any(|line| line.ends_with("\t/zookeeper")),
        "{all}"
    );
}

/// Uses a tree with several levels. The tree has more nodes than the limit on in-flight requests,
/// and more data than fits in one batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: thousands of nodes"]
async fn large_tree_is_walked_in_order() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    client.create("/many", "").await.unwrap();
    let large = "0123456789\n".repeat(90_000);
    let mut expected = vec!["/many".to_owned()];
    for index in 0..300 {
        let path = format!("/many/{index:03}");
        let data = if index < 10 { &*large } else { "" };
        client.create(&path, data).await.unwrap();
        expected.push(path.clone());
        for child in 0..index % 4 {
            let path = format!("{path}/{child}");
            client.create(&path, "x").await.unwrap();
            expected.push(path);
        }
    }
    let found = fixture.zk_ok(&["find", "/many"]);
    assert!(found.lines().eq(&expected), "{found}");
    let listed = fixture.zk_ok(&["ls", "-R", "/many"]);
    assert_eq!(listed, found);
    let large = fixture.zk_ok(&["grep", "-l", "89$", "/many"]);
    assert_eq!(large.lines().count(), 10);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn output_is_colored_only_on_terminal_and_honors_no_color_variable() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/app", "on"]);
    fixture.assert_prints("grep on /app", "/app:on\n");
    for (no_color, has_colors) in [("", true), ("1", false)] {
        let mut command = zk(fixture.addr, &["grep", "on", "/app"]);
        let terminal = Terminal::start(command.env("NO_COLOR", no_color));
        terminal.wait_for_text("/app:on");
        assert_eq!(terminal.has_colors(), has_colors, "{no_color:?}");
        assert_eq!(terminal.wait(), 0);
    }
}

/// `grep` must not search for every match in a long line, because that takes quadratic time for
/// some patterns.
#[test]
fn grep_stops_at_first_match_in_long_line() {
    let fixture = Fixture::start();
    let line = "x".repeat(500_000);
    fixture.zk_ok(&["create", "/a"]);
    let set = fixture.zk_with_input(line.as_bytes(), &["set", "/a", "--file", "-"]);
    set.assert_status(0);
    assert_eq!(fixture.run_ok("grep [a-z]+=|x /a").len(), line.len() + 4);
    let rejected = fixture.zk(&["grep", "->", "/a"]);
    rejected.assert_stderr_has("put -- before a pattern");
    fixture.zk_ok(&["create", "/-dash"]);
    fixture.assert_prints("find / --name -*", "/-dash\n");
}
