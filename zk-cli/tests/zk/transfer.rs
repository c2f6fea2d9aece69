//! Nodes that are written to a file, and read from it.

use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Stdio};

use zk_client::{Acl, Client, CreateMode, Id, Perms};

use crate::support::{Fixture, Running, zk};

/// Whoever may read `/app/secret`.
fn secret() -> Vec<Acl> {
    let bob = Id::new("digest", "bob:vrzr2hBrh2vvUHVRhzYSOmyo6sI=");
    let (perms, id) = (Perms::READ | Perms::WRITE, bob);
    vec![Acl { perms, id }, Acl::open_unsafe()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_exported_can_be_imported_elsewhere_and_again() {
    let world = Fixture::start();
    let client = Client::connect(world.addr.to_string()).await.unwrap();
    client.create("/app", "top").await.unwrap();
    let binary = vec![0xff, 0, b'\n'];
    client.create("/app/binary", binary.clone()).await.unwrap();
    let create = client.create("/app/secret", "s").acl(secret());
    create.await.unwrap();
    let create = client.create("/app/here", "").mode(CreateMode::Ephemeral);
    create.await.unwrap();
    // More than fit into one batch, and deeper.
    for number in 0..300 {
        client
            .create(format!("/app/binary/{number}"), "")
            .await
            .unwrap();
    }
    let exported = world.text(&["export", "/app"]);
    assert_eq!(exported.lines().count(), 304);
    assert!(exported.starts_with("{\"acl\":[{\"id\":\"anyone\""));

    let import = |more: &[&str]| {
        let words = [&["import", "/x/copy"], more].concat();
        world.zk_with(exported.as_bytes(), &words)
    };
    let first = import(&[]);
    assert_eq!((first.status, &*first.err), (0, ""));
    assert_eq!(first.out(), "303 created, 1 ephemeral and left out\n");
    client.sync("/").await.unwrap();
    assert_eq!(client.get_data("/x/copy").await.unwrap().data, "top");
    let node = client.get_data("/x/copy/binary").await.unwrap();
    assert_eq!((&node.data[..], node.stat.num_children), (&binary[..], 300));
    assert_eq!(
        client.get_acl("/x/copy/secret").await.unwrap().acl,
        secret()
    );
    assert_eq!(client.exists("/x/copy/here").await.unwrap(), None);
    let again = import(&["-o", "json"]);
    assert_eq!(
        again.out(),
        "{\"created\":0,\"ephemeral\":1,\"overwritten\":0,\"path\":\"/x/copy\",\"unchanged\":303}\n"
    );

    client.set_data("/x/copy", "other").await.unwrap();
    let refused = import(&[]);
    assert_eq!(refused.status, 1);
    assert_eq!(
        refused.err,
        "zk: /x/copy: the node exists with other data or another access list; --overwrite replaces them; \
         nothing was written\n"
    );
    let replaced = import(&["--overwrite"]);
    assert_eq!(
        replaced.out(),
        "302 unchanged, 1 overwritten, 1 ephemeral and left out\n"
    );
    client.sync("/").await.unwrap();
    assert_eq!(client.get_data("/x/copy").await.unwrap().data, "top");
}

#[test]
fn an_export_replaces_a_file_when_it_is_whole() {
    let world = Fixture::start();
    world.text(&["create", "/app", "on"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("app.jsonl");
    let name = file.to_str().unwrap();
    assert_eq!(world.text(&["export", "/", name]), "");
    let written = std::fs::read_to_string(&file).unwrap();
    // Not /zookeeper, which every server has.
    assert_eq!(written.lines().count(), 2, "{written}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    let missing = world.zk(&["export", "/missing", name]);
    assert_eq!(missing.status, 1);
    assert!(missing.err.contains("/missing: the node does not exist"));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);

    world.text(&["delete", "/app"]);
    let imported = world.text(&["import", "/", name]);
    assert_eq!(imported, "1 created, 1 unchanged\n");
    assert_eq!(world.text(&["get", "/app"]), "on");
}

#[test]
fn what_is_no_export_is_refused_by_its_line() {
    let world = Fixture::start();
    let node = r#"{"path":"","data":"x","acl":[{"scheme":"world","id":"anyone","perms":"cdrwa"}]}"#;
    let refused = world.zk_with(format!("{node}\n\n{{\n").as_bytes(), &["import", "/a"]);
    assert_eq!(refused.status, 1);
    assert!(
        refused
            .err
            .starts_with("zk: line 3 is no node of an export: "),
        "{}",
        refused.err
    );
    let missing = world.zk(&["import", "/a", "/no/such/file"]);
    assert_eq!(missing.status, 1);
    assert!(missing.err.contains("/no/such/file cannot be read"));
}

/// With what the server shows instead of the hash, nobody could use the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_the_server_hides_is_not_exported() {
    let world = Fixture::start();
    let client = Client::connect(world.addr.to_string()).await.unwrap();
    let perms = Perms::ALL;
    let id = Id::new("digest", "bob:vrzr2hBrh2vvUHVRhzYSOmyo6sI=");
    let list = vec![Acl { perms, id }, Acl::read_unsafe()];
    client.create("/a", "").acl(list).await.unwrap();
    let refused = world.zk(&["export", "/a"]);
    assert_eq!(refused.status, 1);
    assert!(refused.err.contains("hides who may use"), "{}", refused.err);
    assert_eq!(refused.out(), "");
}

/// Another file cannot take the place of a device or a pipe, and a link or the rights of a file are not the export's to change.
#[test]
fn an_export_leaves_what_it_is_written_to_as_it_is() {
    let world = Fixture::start();
    world.text(&["create", "/app", "on"]);
    let exported = world.text(&["export", "/app"]);
    // As /dev/stdout leads to.
    assert_eq!(world.text(&["export", "/app", "/proc/self/fd/1"]), exported);
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let made = Command::new("mkfifo").arg(&pipe).status();
    assert!(made.unwrap().success());
    let reads = Command::new("cat")
        .arg(&pipe)
        .stdout(Stdio::piped())
        .spawn();
    assert_eq!(world.text(&["export", "/app", pipe.to_str().unwrap()]), "");
    let read = reads.unwrap().wait_with_output().unwrap().stdout;
    assert_eq!(String::from_utf8(read).unwrap(), exported);

    let (file, link) = (dir.path().join("file"), dir.path().join("link"));
    std::fs::write(&file, "before").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    symlink(&file, &link).unwrap();
    assert_eq!(world.text(&["export", "/app", link.to_str().unwrap()]), "");
    assert!(link.is_symlink());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), exported);
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn export_file_is_private_even_if_it_replaces_a_public_one() {
    let (world, dir) = (Fixture::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("export");
    for _ in 0..2 {
        world.text(&["export", "/", file.to_str().unwrap()]);
        let mode = std::fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    }
}

#[test]
fn behind_a_chroot_no_node_is_the_servers_own() {
    let world = Fixture::start();
    world.text(&["create", "-p", "/app/zookeeper/hosts", "a,b"]);
    let servers = format!("{}/app", world.addr);
    let exported = world.text(&["-s", &servers, "export", "/"]);
    assert_eq!(exported.lines().count(), 3, "{exported}");
}

/// Servers show the hash of a password only to those who may change the list.
#[test]
fn an_import_again_says_if_it_cannot_see_whether_the_access_list_is_the_same() {
    let world = Fixture::start();
    let node = r#"{"path":"","data":"x","acl":[{"scheme":"digest","id":"bob:fyVmFCwVbTJYrznoSu1koqYEYF0=","perms":"cdrwa"},{"scheme":"world","id":"anyone","perms":"rw"}]}"#;
    let import =
        |more: &[&str]| world.zk_with(node.as_bytes(), &[&["import", "/a"], more].concat());
    assert_eq!(import(&[]).out(), "1 created\n");
    for more in [&[][..], &["--overwrite"]] {
        let refused = import(more);
        let text = "zk: /a: the node exists, and the server hides whether its access list is the same; \
             name a user with --auth who may change that list; nothing was written\n";
        assert_eq!((refused.status, &*refused.err), (1, text));
    }
    let seen = import(&["--auth", "digest:bob:secret"]);
    assert_eq!((&*seen.err, &*seen.out()), ("", "1 unchanged\n"));
}

#[test]
fn an_import_of_nothing_says_so() {
    assert_eq!(Fixture::start().text(&["import", "/a"]), "0 created\n");
}

/// Neither a file of the user nor one that another export writes at the same time.
#[test]
fn an_export_touches_no_other_file_and_leaves_none() {
    let world = Fixture::start();
    let dir = tempfile::tempdir().unwrap();
    let (file, part) = (dir.path().join("app"), dir.path().join("app.part"));
    std::fs::write(&part, "mine").unwrap();
    world.text(&["export", "/", file.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(&part).unwrap(), "mine");
    let files = || std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(files(), 2);

    // One that waits for its server, and is ended.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let words = ["export", "/", file.to_str().unwrap()];
    let export = Running::start(zk(silent.local_addr().unwrap(), &words));
    let (_connection, _) = silent.accept().unwrap();
    assert_eq!(files(), 3);
    export.signal("INT");
    let ended = export.ended();
    let text = format!(
        "zk: SIGINT came before all was there; {} is as it was\n",
        file.display()
    );
    assert_eq!((ended.status, ended.err), (130, text));
    assert_eq!(files(), 2);
}

/// What is read ahead is limited by its bytes, not only by its lines.
#[cfg(target_os = "linux")]
#[test]
fn an_import_of_large_nodes_takes_little_memory() {
    let world = Fixture::start();
    let data = "x".repeat(1_000_000);
    let list = r#"[{"scheme":"world","id":"anyone","perms":"cdrwa"}]"#;
    let node = format!("{{\"path\":\"\",\"data\":\"{data}\",\"acl\":{list}}}\n");
    // From a file, which is read faster than the server answers.
    let mut file = tempfile::NamedTempFile::new().unwrap();
    for _ in 0..150 {
        file.write_all(node.as_bytes()).unwrap();
    }
    let limited = "ulimit -d 131072 && exec \"$0\" import /a \"$1\"";
    let mut import = Command::new("sh");
    import.args(["-c", limited, env!("CARGO_BIN_EXE_zk")]);
    import.arg(file.path());
    let ended = import.env("ZK_SERVERS", world.addr.to_string()).output();
    let ended = ended.unwrap();
    let (out, err) = (ended.stdout, String::from_utf8_lossy(&ended.stderr));
    let out = String::from_utf8_lossy(&out);
    assert_eq!(out, "1 created, 149 unchanged\n", "{err}");
}
