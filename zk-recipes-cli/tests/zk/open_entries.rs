//! Tests of whom `import` and `cp -r` let into a node until it gets its final ACL.

use std::net::SocketAddr;

use testkit::dump::{SUPER_DIGEST, SUPER_PASSWORD};
use testkit::options::{Options, config_path};
use testkit::ports::reserve_loopback_port;
use testkit::proxy::Proxy;
use testkit::tls::Certificates;
use testkit::wait::wait_until;
use tests::server::{Kind, TestServer};
use zk_client::{ErrorCode, OpCode, digest_id};
use zk_server_lite::ZkServer;

use crate::deferred_acls::{AS_BOB, assert_restored, import, record, tree};
use crate::support::{Fixture, Process, ProcessOutput, assert_contains, words, zk};

const NEEDS_DIGEST: &str = "rerun the command with any digest credentials in --auth";

/// Returns a read-only tree whose import fails after it has written every node.
fn truncated_tree() -> String {
    tree("r").replacen('{', r#"{"export_start":true,"#, 1)
}

/// Returns what `getAcl` prints for a read-only node that is open to Bob.
fn open_to_bob() -> String {
    let bob = digest_id("bob", "secret").id;
    format!("world:anyone:r\ndigest:{bob}:cdra\n")
}

fn with_superuser() -> Options {
    Options::default().set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
}

fn as_superuser() -> String {
    format!("--auth digest:super:{SUPER_PASSWORD}")
}

fn run(server: SocketAddr, vars: &[(&str, &str)], line: &str, input: &str) -> ProcessOutput {
    let mut command = zk(server, &words(line));
    command.envs(vars.iter().copied());
    let mut process = Process::spawn(command);
    if !input.is_empty() {
        process.write_stdin(input.as_bytes());
    }
    process.finish()
}

/// Checks that the identity which the variables `login` give a client never gets an entry.
fn assert_login_opens_nothing(server: SocketAddr, login: &[(&str, &str)]) {
    let run = |line: &str, input: &str| run(server, login, line, input);
    run("import /alone", &tree("r")).assert_error(1, NEEDS_DIGEST);
    run("getAcl /alone", "").assert_output(0, "world:anyone:r\n");

    run(&format!("{AS_BOB} import /p"), &truncated_tree()).assert_status(1);
    run(&format!("{AS_BOB} getAcl /p"), "").assert_output(0, open_to_bob());
    run("create /p/intruder", "").assert_error(1, "NoAuth");

    // Earlier releases gave an entry to each identity.
    let create = format!("{AS_BOB} create /earlier x world:anyone:r,auth::cdra");
    run(&create, "").assert_status(0);
    run(&format!("{AS_BOB} import /earlier"), &tree("r")).assert_exit(0, "");
    run("getAcl /earlier", "").assert_output(0, "world:anyone:r\n");
}

#[test]
fn client_certificate_opens_nothing() {
    let certificates = Certificates::generate();
    let secure = reserve_loopback_port().unwrap();
    let options = Options::default()
        .set("secureClientPort", secure.port())
        .set("ssl.keyStore.location", config_path(certificates.server()))
        .set("ssl.trustStore.location", config_path(certificates.ca()));
    let directory = tempfile::tempdir().unwrap();
    let _server = TestServer::start_in(Kind::Embedded, options, directory.path()).unwrap();
    let (ca, cert) = (certificates.ca(), certificates.client());
    let login = [
        ("ZK_TLS_CA_FILE", ca.to_str().unwrap()),
        ("ZK_TLS_CERT_FILE", cert.to_str().unwrap()),
    ];
    assert_login_opens_nothing(secure, &login);
}

#[test]
fn sasl_login_opens_nothing() {
    let server = ZkServer::builder().sasl_user("app", "hunter2");
    let server = server.start_blocking().unwrap();
    let login = [("ZK_SASL_USER", "app"), ("ZK_SASL_PASSWORD", "hunter2")];
    assert_login_opens_nothing(server.addr().unwrap(), &login);
}

#[test]
fn superuser_opens_nothing() {
    let fixture = Fixture::with_options(with_superuser());
    for (root, auth) in [
        ("/p", as_superuser()),
        ("/q", format!("{AS_BOB} {}", as_superuser())),
    ] {
        let line = format!("{auth} import {root}");
        import(&fixture, &truncated_tree(), &line).assert_error(1, "incomplete");
        assert_restored(&fixture, root, "r");
        assert_contains(&fixture.run_ok(&format!("stat {root}")), "aclVersion = 0");
    }
}

#[test]
fn superuser_removes_its_entry_of_an_earlier_release_even_if_the_run_fails() {
    let fixture = Fixture::with_options(with_superuser());
    let auth = as_superuser();
    fixture.run_ok(&format!("{auth} create /p x world:anyone:r,auth::cdra"));
    let line = format!("{auth} import /p");
    import(&fixture, &truncated_tree(), &line).assert_error(1, "incomplete");
    assert_restored(&fixture, "/p", "r");
}

#[test]
fn interrupted_run_leaves_an_entry_only_for_the_first_digest() {
    let fixture = Fixture::start();
    let line = format!("{AS_BOB} --auth digest:eve:other import /p");
    let mut interrupted = fixture.spawn_zk(&words(&line));
    interrupted.write_stdin(tree("r").as_bytes());
    wait_until("the last node exists", || {
        fixture.run("stat /p/a/b").status == 0
    });
    drop(interrupted);
    fixture.assert_prints(&format!("{AS_BOB} getAcl /p"), &open_to_bob());

    import(&fixture, &tree("r"), &line).assert_output(0, "3 unchanged\n");
    assert_restored(&fixture, "/p", "r");
}

#[test]
fn entry_for_the_same_user_with_another_password_does_not_count_as_access() {
    let fixture = Fixture::start();
    let namesake = r#""acl":[{"id":"bob:aGFzaA==","perms":"cdrwa","scheme":"digest"},"#;
    let export = tree("r").replace(r#""acl":["#, namesake);
    let output = import(&fixture, &export, &format!("{AS_BOB} import /p"));
    output.assert_output(0, "3 created\n");
}

#[test]
fn digest_opens_a_node_although_no_ancestor_accepts_a_child() {
    let fixture = Fixture::start();
    let bob = digest_id("bob", "secret").id;
    fixture.run_ok(&format!("create /p x digest:{bob}:ra"));
    fixture.run_ok("setAcl / world:anyone:r");
    let export = fixture.run_ok(&format!("{AS_BOB} export /p")) + &record("/a", "r", None);
    let output = import(&fixture, &export, &format!("{AS_BOB} import /p"));
    output.assert_output(0, "1 created, 1 unchanged\n");
    fixture.assert_prints(
        &format!("{AS_BOB} getAcl /p"),
        &format!("digest:{bob}:ra\n"),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_cannot_confirm_the_digest_gets_only_the_entry_for_anyone() {
    for (op, code) in [
        (OpCode::WHO_AM_I, ErrorCode::UNIMPLEMENTED),
        (OpCode::MULTI, ErrorCode::INVALID_ACL),
    ] {
        let fixture = Fixture::start();
        let proxy = Proxy::start(fixture.addr);
        proxy.reject(op, code);
        let import = |root: &str, perms: &str| {
            let export = record("", perms, None) + &record("/a", perms, None);
            let line = format!("{AS_BOB} import {root}");
            run(proxy.addr(), &[], &line, &export)
        };
        import("/refused", "r").assert_error(1, "rerun the command as the superuser");
        fixture.assert_prints("getAcl /refused", "world:anyone:r\n");
        import("/p", "ra").assert_output(0, "2 created\n");
        fixture.assert_prints("getAcl /p", "world:anyone:ra\n");
    }
}

#[test]
fn digest_from_addauth_opens_nodes_in_the_shell() {
    let fixture = Fixture::start();
    import(&fixture, &tree("r"), &format!("{AS_BOB} import /p")).assert_exit(0, "");
    let refused = run(fixture.addr, &[], "shell", "cp -r /p /refused\n");
    refused.assert_stderr_has("with any digest credentials from `addauth`");

    let script = "addauth digest bob:secret\ncp -r /p /copy\n";
    run(fixture.addr, &[], "shell", script).assert_exit(0, "");
    assert_restored(&fixture, "/copy", "r");
}

#[test]
fn copy_to_another_ensemble_opens_nodes_with_its_credentials() {
    let (source, target) = (Fixture::start(), Fixture::start());
    import(&source, &tree("r"), &format!("{AS_BOB} import /p")).assert_exit(0, "");
    let copy = |to: &str, auth: &str| {
        let servers = target.addr;
        source.run(&format!(
            "{AS_BOB} cp -r /p {to} --to {servers} --to-auth={auth}"
        ))
    };
    copy("/refused", "").assert_error(1, "with any digest credentials in --to-auth");
    copy("/copy", "digest:eve:other").assert_exit(0, "");
    assert_restored(&target, "/copy", "r");
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn digest_opens_nothing_on_a_server_with_another_algorithm() {
    let options = Options::default().set("DigestAuthenticationProvider.digestAlg", "SHA3-256");
    let directory = tempfile::tempdir().unwrap();
    let target = TestServer::start_in(Kind::Apache, options, directory.path()).unwrap();
    let addr = target.addr();
    let fixture = Fixture { target, addr };

    let refused = import(&fixture, &tree("r"), &format!("{AS_BOB} import /refused"));
    refused.assert_error(1, "rerun the command as the superuser");
    fixture.assert_prints("getAcl /refused", "world:anyone:r\n");

    import(&fixture, &tree("ra"), &format!("{AS_BOB} import /p")).assert_exit(0, "");
    assert_restored(&fixture, "/p", "ra");

    // An earlier release let the server compute the id.
    fixture.run_ok(&format!("{AS_BOB} create /q x world:anyone:ra,auth::cdra"));
    import(&fixture, &tree("ra"), &format!("{AS_BOB} import /q")).assert_exit(0, "");
    assert_restored(&fixture, "/q", "ra");
}
