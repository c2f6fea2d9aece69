//! Tests for `zk export` and `zk import`.

use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::{Command, Stdio};

use testkit::saved;
use zk_client::{Acl, CreateMode, Id, Perms};

use crate::support::{Fixture, Process, zk};

/// Returns the ACL of `/app/secret`.
fn secret_acl() -> Vec<Acl> {
    let bob = Id::new("digest", "bob:vrzr2hBrh2vvUHVRhzYSOmyo6sI=");
    let (perms, id) = (Perms::READ | Perms::WRITE, bob);
    vec![Acl { perms, id }, Acl::open_unsafe()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_restores_exported_tree_and_is_idempotent() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    client.create("/app", "top").await.unwrap();
    let binary = vec![0xff, 0, b'\n'];
    client.create("/app/binary", binary.clone()).await.unwrap();
    let create = client.create("/app/secret", "s").acl(secret_acl());
    create.await.unwrap();
    let create = client.create("/app/here", "").mode(CreateMode::Ephemeral);
    create.await.unwrap();
    // Add a deeper level with more nodes than fit in one batch.
    for number in 0..300 {
        let path = format!("/app/binary/{number}");
        client.create(path, "").await.unwrap();
    }
    let exported = fixture.zk_ok(&["export", "/app"]);
    assert_eq!(exported.lines().count(), 304);
    assert!(exported.starts_with("{\"acl\":[{\"id\":\"anyone\""));

    let import = |extra_args: &[&str]| {
        let args = [&["import", "/x/copy"], extra_args].concat();
        fixture.zk_with_input(exported.as_bytes(), &args)
    };
    let first = import(&[]);
    first.assert_exit(0, "");
    assert_eq!(first.stdout_text(), "303 created, 1 ephemeral skipped\n");
    client.sync("/").await.unwrap();
    assert_eq!(client.get_data("/x/copy").await.unwrap().data, "top");
    let node = client.get_data("/x/copy/binary").await.unwrap();
    assert_eq!((&node.data[..], node.stat.num_children), (&binary[..], 300));
    assert_eq!(
        client.get_acl("/x/copy/secret").await.unwrap().acl,
        secret_acl()
    );
    assert_eq!(client.exists("/x/copy/here").await.unwrap(), None);
    let again = import(&["-o", "json"]);
    assert_eq!(
        again.stdout_text(),
        "{\"created\":0,\"ephemeral\":1,\"overwritten\":0,\"path\":\"/x/copy\",\"unchanged\":303}\n"
    );

    client.set_data("/x/copy", "other").await.unwrap();
    let rejected = import(&[]);
    rejected.assert_exit(1, "zk: /x/copy: node already exists with different data or a different ACL; use --overwrite to replace them; nothing was written\n");
    let replaced = import(&["--overwrite"]);
    assert_eq!(
        replaced.stdout_text(),
        "302 unchanged, 1 overwritten, 1 ephemeral skipped\n"
    );
    client.sync("/").await.unwrap();
    assert_eq!(client.get_data("/x/copy").await.unwrap().data, "top");
}

#[test]
fn export_replaces_file_only_on_success() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/app", "on"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("app.jsonl");
    let name = file.to_str().unwrap();
    assert_eq!(fixture.zk_ok(&["export", "/", name]), "");
    let written = std::fs::read_to_string(&file).unwrap();
    // The /zookeeper system subtree is not exported.
    assert_eq!(written.lines().count(), 2, "{written}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    let missing = fixture.zk(&["export", "/missing", name]);
    missing.assert_error(1, "/missing: the node does not exist");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);

    fixture.zk_ok(&["delete", "/app"]);
    let imported = fixture.zk_ok(&["import", "/", name]);
    assert_eq!(imported, "1 created, 1 unchanged\n");
    fixture.assert_prints("get /app", "on");
}

#[test]
fn import_reports_line_number_of_invalid_record() {
    let fixture = Fixture::start();
    let node = r#"{"path":"","data":"x","acl":[{"scheme":"world","id":"anyone","perms":"cdrwa"}]}"#;
    let rejected = fixture.zk_with_input(format!("{node}\n\n{{\n").as_bytes(), &["import", "/a"]);
    rejected.assert_status(1);
    rejected.assert_stderr_starts("zk: line 3 is not a valid export record: ");
    let missing = fixture.zk(&["import", "/a", "/no/such/file"]);
    missing.assert_error(1, "failed to read /no/such/file");
}

/// The server replaces the password hash with a placeholder for clients without ADMIN permission.
/// Importing an ACL with that placeholder would make the node inaccessible.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_fails_if_server_masks_acl() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let perms = Perms::ALL;
    let id = Id::new("digest", "bob:vrzr2hBrh2vvUHVRhzYSOmyo6sI=");
    let acl = vec![Acl { perms, id }, Acl::read_unsafe()];
    client.create("/a", "").acl(acl).await.unwrap();
    let rejected = fixture.zk(&["export", "/a"]);
    rejected.assert_error(1, "masks the node's ACL");
    assert_eq!(rejected.stdout_text(), "");
}

/// Devices and FIFOs must be written in place, because a rename would replace them. For a symlink,
/// the export must keep the link and must not loosen the permissions of its target.
#[test]
fn export_supports_devices_fifos_and_symlinks() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/app", "on"]);
    let exported = fixture.zk_ok(&["export", "/app"]);
    // `/dev/fd/1` is the target of `/dev/stdout`.
    assert_eq!(fixture.run_ok("export /app /dev/fd/1"), exported);
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let mkfifo_status = Command::new("mkfifo").arg(&pipe).status();
    assert!(mkfifo_status.unwrap().success());
    let reader = Command::new("cat")
        .arg(&pipe)
        .stdout(Stdio::piped())
        .spawn();
    assert_eq!(
        fixture.zk_ok(&["export", "/app", pipe.to_str().unwrap()]),
        ""
    );
    let received = reader.unwrap().wait_with_output().unwrap().stdout;
    assert_eq!(String::from_utf8(received).unwrap(), exported);

    let (file, link) = (dir.path().join("file"), dir.path().join("link"));
    std::fs::write(&file, "before").unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    symlink(&file, &link).unwrap();
    assert_eq!(
        fixture.zk_ok(&["export", "/app", link.to_str().unwrap()]),
        ""
    );
    assert!(link.is_symlink());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), exported);
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn exported_file_is_private_even_if_it_replaces_readable_file() {
    let (fixture, dir) = (Fixture::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("export");
    for _ in 0..2 {
        fixture.zk_ok(&["export", "/", file.to_str().unwrap()]);
        let mode = std::fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    }
}

#[test]
fn export_under_chroot_includes_node_named_zookeeper() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "-p", "/app/zookeeper/hosts", "a,b"]);
    let servers = format!("{}/app", fixture.addr);
    let exported = fixture.zk_ok(&["-s", &servers, "export", "/"]);
    assert_eq!(exported.lines().count(), 3, "{exported}");
}

/// Servers reveal password hashes only to clients with ADMIN permission.
#[test]
fn import_fails_if_server_hides_password_hashes_in_existing_acl() {
    let fixture = Fixture::start();
    let node = r#"{"path":"","data":"x","acl":[{"scheme":"digest","id":"bob:fyVmFCwVbTJYrznoSu1koqYEYF0=","perms":"cdrwa"},{"scheme":"world","id":"anyone","perms":"rw"}]}"#;
    let import = |extra_args: &[&str]| {
        fixture.zk_with_input(node.as_bytes(), &[&["import", "/a"], extra_args].concat())
    };
    assert_eq!(import(&[]).stdout_text(), "1 created\n");
    for extra_args in [&[][..], &["--overwrite"]] {
        let rejected = import(extra_args);
        let expected = "zk: /a: node already exists and the server masks its ACL, so it cannot be compared; authenticate with --auth as a user who has ADMIN permission on the node; it was left as it is\n";
        rejected.assert_exit(1, expected);
    }
    let as_admin = import(&["--auth", "digest:bob:secret"]);
    as_admin
        .assert_exit(0, "")
        .assert_output(0, "1 unchanged\n");
}

#[test]
fn empty_input_is_refused() {
    let fixture = Fixture::start();
    for input in ["", "\r\n", "\u{feff}"] {
        let output = fixture.zk_with_input(input.as_bytes(), &["import", "/a"]);
        output.assert_error(1, "the input is empty");
    }
}

#[test]
fn truncated_file_writes_nothing_and_truncated_pipe_says_what_it_wrote() {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /app/a/b");
    let exported = fixture.run_ok("export /app");
    let two_lines: String = exported.split_inclusive('\n').take(2).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    for (text, error) in [
        (two_lines.clone(), "its last record is missing"),
        (two_lines.clone() + &exported, "its last record is missing"),
        (exported[..exported.len() - 9].into(), "probably truncated"),
    ] {
        std::fs::write(&file, text).unwrap();
        for input in ["", "<"] {
            let script = format!("exec \"$0\" import /copy {input} {}", file.path().display());
            let output = Process::spawn(fixture.sh(&script)).finish();
            output.assert_error(1, error);
            output.assert_stderr_ends("; nothing was written\n");
        }
    }
    fixture.assert_prints("ls /", "app\nzookeeper\n");

    let import = |text: &str| fixture.zk_with_input(text.as_bytes(), &["import", "/copy"]);
    let advice = "set \"export_start\" to false in line 1; 2 nodes were written\n";
    import(&two_lines).assert_error(1, advice);
    let edited = two_lines.replace("\"export_start\":true", "\"export_start\":false");
    import(&edited).assert_output(0, "2 unchanged\n");
}

#[test]
fn export_is_imported_however_it_was_saved() {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /app/city Zürich");
    let file = tempfile::NamedTempFile::new().unwrap();
    for bytes in saved::on_windows(&fixture.run_ok("export /app")) {
        std::fs::write(&file, bytes).unwrap();
        let script = format!("exec \"$0\" import /copy < {}", file.path().display());
        let output = Process::spawn(fixture.sh(&script)).finish();
        output.assert_output(0, "2 created\n");
        fixture.assert_prints("get /copy/city", "Zürich");
        fixture.run_ok("deleteall /copy");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn file_under_dev_is_replaced_but_a_descriptor_is_appended_to() {
    let fixture = Fixture::start();
    let exported = fixture.run_ok("export /");
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let (file, link) = (dir.path().join("export"), dir.path().join("link"));
    for _ in 0..2 {
        fixture.zk_ok(&["export", "/", file.to_str().unwrap()]);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), exported);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    }
    symlink("/dev/stdout", &link).unwrap();
    let link = link.to_str().unwrap();
    for stream in [
        "/dev/stdout",
        "/dev/stderr",
        "/dev/fd/1",
        "/proc/self/fd/1",
        link,
    ] {
        std::fs::write(&file, "before\n").unwrap();
        let script = format!("exec \"$0\" export / {stream} >> {} 2>&1", file.display());
        Process::spawn(fixture.sh(&script))
            .finish()
            .assert_status(0);
        let written = std::fs::read_to_string(&file).unwrap();
        assert_eq!(written, format!("before\n{exported}"), "{stream}");
    }
}

/// The export's temporary file must not overwrite an existing file, including the temporary file of
/// a concurrent export.
#[test]
fn export_uses_unique_temp_file_and_removes_it() {
    let fixture = Fixture::start();
    let dir = tempfile::tempdir().unwrap();
    let (file, part) = (dir.path().join("app"), dir.path().join("app.part"));
    std::fs::write(&part, "mine").unwrap();
    fixture.zk_ok(&["export", "/", file.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(&part).unwrap(), "mine");
    let file_count = || std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(file_count(), 2);

    // Interrupt an export that is waiting for an unresponsive server.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let args = ["export", "/", file.to_str().unwrap()];
    let export = Process::spawn(zk(silent.local_addr().unwrap(), &args));
    let (_connection, _) = silent.accept().unwrap();
    assert_eq!(file_count(), 3);
    export.signal("INT");
    let output = export.finish();
    let expected = format!(
        "zk: export interrupted by SIGINT; {} was not modified\n",
        file.display()
    );
    output.assert_exit(130, expected);
    assert_eq!(file_count(), 2);
}

/// The import must limit how many bytes it reads ahead, not just how many lines.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow: transfers large nodes"]
fn import_of_large_nodes_uses_bounded_memory() {
    let fixture = Fixture::start();
    let data = "x".repeat(1_000_000);
    let acl = r#"[{"scheme":"world","id":"anyone","perms":"cdrwa"}]"#;
    let node = format!("{{\"path\":\"\",\"data\":\"{data}\",\"acl\":{acl}}}\n");
    // Import from a file, which can be read faster than the server replies.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, node.repeat(150)).unwrap();
    let script = "ulimit -d 131072 && exec \"$0\" import /a \"$1\"";
    let mut import = Command::new("sh");
    import.args(["-c", script, env!("CARGO_BIN_EXE_zk")]);
    import.arg(file.path());
    let output = import.env("ZK_SERVERS", fixture.addr.to_string()).output();
    let output = output.unwrap();
    let (stdout, stderr) = (output.stdout, String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8_lossy(&stdout);
    assert_eq!(stdout, "1 created, 149 unchanged\n", "{stderr}");
}
