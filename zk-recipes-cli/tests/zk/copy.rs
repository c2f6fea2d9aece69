//! Tests for `zk cp`, within one ensemble and between ensembles.

use testkit::proxy::Proxy;
use zk_client::{Acl, CreateMode, Id, OpCode, Perms};

use crate::support::{Fixture, Process, zk};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cp_preserves_acls_and_skips_ephemeral_nodes() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    client.create("/app", "top").await.unwrap();
    client.create("/app/binary", vec![0xff, 0]).await.unwrap();
    let (perms, id) = (Perms::ALL, Id::new("ip", "127.0.0.1"));
    let acl = vec![Acl { perms, id }];
    let create = client.create("/app/local", "").acl(acl.clone());
    create.await.unwrap();
    let create = client.create("/app/here", "").mode(CreateMode::Ephemeral);
    create.await.unwrap();

    fixture.assert_prints("cp /app /one", "1 created\n");
    fixture.assert_prints("ls /one", "");
    let copy = ["cp", "-r", "/app", "/x/copy"];
    let first = fixture.zk_ok(&copy);
    assert_eq!(first, "3 created, 1 ephemeral skipped\n");
    let again = fixture.zk_ok(&copy);
    assert_eq!(again, "3 unchanged, 1 ephemeral skipped\n");
    client.sync("/").await.unwrap();
    let binary = client.get_data("/x/copy/binary").await.unwrap();
    assert_eq!(binary.data, vec![0xff, 0]);
    let copied = client.get_acl("/x/copy/local").await.unwrap();
    assert_eq!(copied.acl, acl);

    client.set_data("/x/copy/binary", "other").await.unwrap();
    let rejected = fixture.zk(&copy);
    rejected.assert_exit(1, "zk: /x/copy/binary: node already exists with different data or a different ACL; use --overwrite to replace them; nothing was written\n");
    fixture.assert_prints(
        "cp -r --overwrite /app /x/copy -o json",
        "{\"created\":0,\"ephemeral\":1,\"overwritten\":1,\"path\":\"/x/copy\",\"unchanged\":2}\n",
    );
}

#[test]
fn cp_copies_tree_to_another_ensemble() {
    let (source, target) = (Fixture::start(), Fixture::start());
    source.zk_ok(&["create", "-p", "/app/a/b", "x"]);
    let to = target.addr.to_string();
    assert_eq!(
        source.zk_ok(&["cp", "-r", "/app", "--to", &to]),
        "3 created\n"
    );
    target.assert_prints("get /app/a/b", "x");

    let chrooted = format!("{to}/app");
    let copy = ["cp", "-r", "/", "/all", "--to", &chrooted];
    assert_eq!(source.zk_ok(&copy), "4 created\n");
    target.assert_prints("ls /app/all", "app\n");

    // Errors from the target ensemble refer to `--to`.
    let missing = source.zk(&["cp", "/app", "--to", &format!("{to}/no")]);
    let expected = format!(
        "zk: the chroot in --to does not exist (NoNode); connect without the chroot to create it, for example with `zk -s {to} create -p /no`\n"
    );
    missing.assert_exit(1, expected);
}

#[test]
fn cp_rejects_destination_inside_source() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "-p", "/app/a/b", "x"]);
    for to in ["/app", "/app/a/copy"] {
        let rejected = fixture.zk(&["cp", "-r", "/app", to]);
        let expected = format!(
            "zk: {to}: cannot copy a node onto itself or into its own subtree; choose another destination; nothing was written\n"
        );
        rejected.assert_exit(1, expected);
    }
    fixture.assert_prints("cp /app/a/b /app/c", "1 created\n");
    // A sibling that shares a name prefix is not part of the subtree.
    fixture.assert_prints("cp -r /app /app2", "4 created\n");

    // The overlap is also detected if the destination uses another host name or a chroot.
    let alias = format!("localhost:{}", fixture.addr.port());
    let chrooted = format!("{alias}/app/a");
    for copy in [
        ["cp", "-r", "/app", "/app/a/b/copy", "--to", &alias],
        ["cp", "-r", "/app", "/b/copy", "--to", &chrooted],
    ] {
        let rejected = fixture.zk(&copy);
        let expected = format!(
            "zk: {}: cannot copy a node onto itself or into its own subtree; choose another destination; nothing was written\n",
            copy[3]
        );
        rejected.assert_exit(1, expected);
    }
    // The temporary node that detected the overlap has been removed.
    fixture.assert_prints("ls /", "app\napp2\nzookeeper\n");
}

/// Nodes created in one transaction share a czxid and ctime. The overlap check must not treat them
/// as the same node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cp_distinguishes_nodes_created_in_same_transaction() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let mut multi = client.multi();
    for path in ["/one", "/one/a", "/two"] {
        multi.create(path, "");
    }
    multi.commit().await.unwrap();
    let copied = "1 created, 1 unchanged\n";
    assert_eq!(fixture.zk_ok(&["cp", "-r", "/one", "/two"]), copied);
    let alias = format!("localhost:{}", fixture.addr.port());
    let copy = ["cp", "-r", "/one", "/two", "--to", &alias];
    assert_eq!(fixture.zk_ok(&copy), "2 unchanged\n");
}

#[test]
fn cp_writes_nothing_if_it_would_overwrite_source() {
    let fixture = Fixture::start();
    for (path, data) in [("/v", "v"), ("/v/b", "b"), ("/v/b/b", "bb")] {
        fixture.zk_ok(&["create", path, data]);
    }
    let alias = format!("localhost:{}", fixture.addr.port());
    let copy = ["cp", "-r", "--overwrite", "/v/b", "/v"];
    for extra_args in [&[][..], &["--to", &alias]] {
        let rejected = fixture.zk(&[&copy, extra_args].concat());
        let expected = "zk: /v: the copy of /v/b/b would overwrite the source node /v/b; choose another destination; nothing was written\n";
        rejected.assert_exit(1, expected);
        fixture.assert_prints("get /v", "v");
        fixture.assert_prints("get /v/b", "b");
    }
    // Without the conflicting node, copying onto an ancestor succeeds.
    fixture.zk_ok(&["deleteall", "/v/b/b"]);
    fixture.zk_ok(&["create", "/v/b/c"]);
    assert_eq!(fixture.zk_ok(&copy), "1 created, 1 overwritten\n");
    fixture.assert_prints("ls /v", "b\nc\n");
}

/// The new data must never be readable under the old ACL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cp_overwrite_replaces_both_data_and_acl_or_neither() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let make_acl = |perms, id| vec![Acl { perms, id }];
    let restricted = make_acl(Perms::ALL, Id::new("ip", "127.0.0.1"));
    let create = client.create("/secret", "s").acl(restricted.clone());
    create.await.unwrap();
    let copy = |to: &str| fixture.zk(&["cp", "--overwrite", "/secret", to]);
    let anyone = |perms| make_acl(perms, Id::anyone());
    // The first node's ACL cannot be changed, and the second node's data cannot be changed.
    for (path, perms) in [
        ("/no-acl", Perms::READ | Perms::WRITE),
        ("/no-data", Perms::READ | Perms::ADMIN),
    ] {
        let create = client.create(path, "old").acl(anyone(perms));
        create.await.unwrap();
        let rejected = copy(path);
        let expected = format!(
            "zk: {path}: permission denied (NoAuth); see `getAcl` and `whoami`, or use --auth SCHEME:CREDENTIALS; nothing was written\n"
        );
        rejected.assert_exit(1, expected);
        client.sync("/").await.unwrap();
        assert_eq!(client.get_data(path).await.unwrap().data, "old");
        assert_eq!(client.get_acl(path).await.unwrap().acl, anyone(perms));
    }
    // Simulate the state that an interrupted overwrite leaves behind.
    let interim_acl = anyone(Perms::WRITE | Perms::ADMIN);
    let create = client.create("/between", "old").acl(interim_acl);
    create.await.unwrap();
    let completed = copy("/between");
    completed
        .assert_exit(0, "")
        .assert_output(0, "1 overwritten\n");
    client.sync("/").await.unwrap();
    assert_eq!(client.get_data("/between").await.unwrap().data, "s");
    assert_eq!(client.get_acl("/between").await.unwrap().acl, restricted);
}

#[test]
fn cp_rejects_ephemeral_destination() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/app"]);
    let mut owner = fixture.spawn_zk(&["create", "-e", "/held"]);
    owner.expect_line("/held");
    for extra_args in [&[][..], &["--overwrite"]] {
        let rejected = fixture.zk(&[&["cp", "/app", "/held"], extra_args].concat());
        rejected.assert_status(1);
        let expected = "zk: /held: node already exists and is ephemeral";
        rejected.assert_stderr_starts(expected);
    }
}

#[test]
fn failed_cp_reports_number_of_nodes_written() {
    let fixture = Fixture::start();
    for path in ["/app", "/app/a", "/app/b", "/app/c"] {
        fixture.zk_ok(&["create", path, "new"]);
    }
    fixture.zk_ok(&["create", "-p", "/copy/b", "old"]);
    fixture.zk_ok(&["set", "/copy", "new"]);
    let rejected = fixture.zk(&["cp", "-r", "/app", "/copy"]);
    rejected.assert_status(1);
    let expected = "use --overwrite to replace them; 2 nodes were written\n";
    rejected.assert_stderr_ends(expected);
    fixture.assert_prints("ls /copy", "a\nb\nc\n");

    // The count is also reported when reading the source fails.
    fixture.zk_ok(&["setAcl", "/app/b", "world:anyone:cdwa"]);
    let rejected = fixture.zk(&["cp", "-r", "/app", "/other"]);
    rejected.assert_status(1);
    let expected = "/app/b: permission denied (NoAuth); see `getAcl` and `whoami`, or use --auth SCHEME:CREDENTIALS; 1 node was written\n";
    rejected.assert_stderr_ends(expected);
}

#[test]
fn cp_accepts_separate_credentials_for_target_ensemble() {
    let (source, target) = (Fixture::start(), Fixture::start());
    source.zk_ok(&["create", "/app", "x"]);
    target.zk_ok(&["create", "/eve"]);
    target.zk_ok(&[
        "setAcl",
        "/eve",
        "digest:eve:EdwV5NjKeVoXuRpvkwO//SvEK2w=:cdrwa",
    ]);
    let to = target.addr.to_string();
    let copy = ["cp", "/app", "/eve/app", "--to", &to];
    let rejected = source.zk(&[&copy[..], &["--to-auth", "digest:bob:secret"]].concat());
    let expected = "zk: /eve/app: permission denied (NoAuth); use --to-auth SCHEME:CREDENTIALS to authenticate as another user; nothing was written\n";
    rejected.assert_exit(1, expected);
    let eve = "digest:eve:other";
    let copied = source.zk_ok(&[&copy[..], &["--to-auth", eve]].concat());
    assert_eq!(copied, "1 created\n");
    let diff = ["diff", "/app", "/eve", "--to", &to];
    let differs = source.zk(&[&diff[..], &["--to-auth", eve]].concat());
    differs.assert_exit(1, "");
    // Unlike arguments, environment variables are hidden from other users on the host.
    let mut command = zk(source.addr, &copy);
    let copied = command.env("ZK_TO_AUTH", eve).output().unwrap();
    assert_eq!(String::from_utf8(copied.stdout).unwrap(), "1 unchanged\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_of_first_ensemble_never_reach_the_second() {
    let (source, target) = (Fixture::start(), Fixture::start());
    source.run_ok("create /app x");
    let proxy = Proxy::start(target.addr);
    let to = proxy.addr().to_string();
    let run = |name: &str, option: &[&str], variable: Option<&str>| {
        let mut command = zk(
            source.addr,
            &[&[name, "/app", "--to", &to], option].concat(),
        );
        command.env("ZK_AUTH", "digest:bob:secret");
        command.envs(variable.map(|value| ("ZK_TO_AUTH", value)));
        Process::spawn(command).finish()
    };
    for name in ["cp", "diff"] {
        run(name, &[], None).assert_error(2, "pass theirs in ZK_TO_AUTH or --to-auth");
        run(name, &["--to-auth", ""], None).assert_exit(0, "");
        run(name, &[], Some("")).assert_exit(0, "");
        run(name, &[], Some("\r")).assert_exit(0, "");
    }
    assert_eq!(proxy.request_count(OpCode::AUTH), 0);
    run("diff", &[], Some("digest:eve:other")).assert_exit(0, "");
    assert_eq!(proxy.request_count(OpCode::AUTH), 1);
}

#[test]
fn cp_rejects_destination_with_trailing_slash() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "x"]);
    fixture.zk_ok(&["create", "/old", "y"]);
    let rejected = fixture.zk(&["cp", "--overwrite", "/a", "/old/"]);
    rejected.assert_error(2, "the full path of the copy");
    fixture.assert_prints("get /old", "y");
    let other = Fixture::start();
    let missing = fixture.zk(&["diff", "/a", "--to", &other.addr.to_string()]);
    missing.assert_stderr_has("does not exist on the --to servers");
}
