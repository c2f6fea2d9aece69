//! What a secured `zk-server` process logs and how it copes with bad input.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use testkit::options::{Options, config_path};
use testkit::ports::reserve_loopback_port;
use testkit::process::{Cluster, Program, Server};
use testkit::raw::{self, RawConnection};
use testkit::tls::Certificates;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, wait_until};
use zk_client::{Acl, Client, ClientBuilder, CreateMode, Id, OpCode, Perms, SaslConfig, TlsConfig};

use crate::peak_memory::peak_resident_mib;

const JAAS: &str = r#"Server {
    org.apache.zookeeper.server.auth.DigestLoginModule required user_app="hunter2";
};"#;

/// Returns a data directory, certificates, a TLS address, and the [`options`] that use them.
fn secured() -> (tempfile::TempDir, Certificates, SocketAddr, Options) {
    let (directory, certificates) = (tempfile::tempdir().unwrap(), Certificates::generate());
    let secure = reserve_loopback_port().unwrap();
    let options = options(directory.path(), &certificates, secure);
    (directory, certificates, secure, options)
}

/// Returns settings for an audited server with SASL, and with TLS on `secure`.
fn options(directory: &Path, certificates: &Certificates, secure: SocketAddr) -> Options {
    std::fs::write(directory.join("jaas.conf"), JAAS).unwrap();
    Options::default()
        .with_lines("forceSync=no\naudit.enable=true\nsecureClientPortAddress=127.0.0.1")
        .set(
            "authProvider.1",
            "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        )
        .set(
            "java.security.auth.login.config",
            config_path(directory.join("jaas.conf")),
        )
        .set("secureClientPort", secure.port())
        .set("ssl.keyStore.location", config_path(certificates.server()))
        .set("ssl.trustStore.location", config_path(certificates.ca()))
}

fn client(
    addr: SocketAddr,
    trusted: &Certificates,
    identity: Option<&Certificates>,
) -> ClientBuilder {
    let mut tls = TlsConfig::new(trusted.ca());
    tls.cert_file = identity.map(Certificates::client);
    Client::builder(addr.to_string())
        .unwrap()
        .tls(tls.load().unwrap())
}

/// Returns the audit records without their session ids, with tabs shown as ` | `.
fn audit_records(server: &Server) -> Vec<String> {
    let log = server.log();
    let records = log
        .lines()
        .filter_map(|line| Some(line.split_once(" audit: ")?.1));
    let records = records.map(|record| {
        let fields = record
            .split('\t')
            .filter(|field| !field.starts_with("session=0x"));
        fields.collect::<Vec<_>>().join(" | ")
    });
    records.collect()
}

#[tokio::test]
async fn failed_connections_are_explained_on_both_sides() {
    let (directory, ours, secure, options) = secured();
    let foreign = Certificates::generate();
    let server = Server::start(&Program::built().unwrap(), &options, directory.path()).unwrap();
    let plaintext = |addr: SocketAddr| Client::builder(addr.to_string()).unwrap();
    let log_in =
        |user, password| plaintext(server.addr()).sasl(SaslConfig::digest_md5(user, password));
    let cases = [
        (
            plaintext(secure),
            "this port requires TLS",
            "sent plaintext to a TLS port; enable TLS",
        ),
        (
            client(server.addr(), &ours, Some(&ours)),
            "not accept TLS on this port",
            "TLS handshake on a plaintext port; connect to secureClientPort",
        ),
        (
            client(secure, &ours, None),
            "requires a client certificate",
            "sent no certificate; give",
        ),
        (
            client(secure, &ours, Some(&foreign)),
            "the server rejected the client certificate",
            "invalid client certificate: no trusted CA",
        ),
        (
            client(secure, &foreign, Some(&ours)),
            "add its CA to the trust store",
            "the client rejected the server certificate",
        ),
        (
            log_in("app", "hunter3"),
            "check the user name and password",
            "wrong password for user \"app\"",
        ),
        // CVE-2026-84501: the name must not start a new log line.
        (
            log_in("x\nERROR forged", "hunter3"),
            "rejected the SASL login",
            "unknown user \"x\\nERROR",
        ),
    ];
    for (builder, on_client, on_server) in cases {
        let client = builder
            .connection_timeout(Duration::from_millis(20))
            .start()
            .unwrap();
        eventually(on_client, WAIT_TIMEOUT, async || {
            let error = client.get_data("/").await.unwrap_err().to_string();
            assert!(!error.contains("hunter"), "{error}");
            error.contains(on_client).then_some(())
        })
        .await;
        wait_until(on_server, || server.log().contains(on_server));
    }
    assert!(!server.log().contains("hunter") && !server.log().contains("\nERROR"));
    let failed_login = "user=127.0.0.1 | ip=127.0.0.1 | operation=login | result=failure";
    assert!(audit_records(&server).contains(&failed_login.to_owned()));
}

#[test]
fn unusable_security_settings_exit_with_status_2_and_name_the_line() {
    let (directory, certificates, _, options) = secured();
    let garbage = directory.path().join("garbage");
    std::fs::write(&garbage, "Server { a required user_app=hunter2 hunter2 };").unwrap();
    let (garbage, ca) = (config_path(garbage), config_path(certificates.ca()));
    for (key, value, expected) in [
        (
            "ssl.keyStore.location",
            "/missing",
            "failed to read /missing",
        ),
        ("ssl.keyStore.location", &ca, "no private key found"),
        (
            "ssl.trustStore.location",
            &garbage,
            "not a PEM, PKCS12 or JKS file",
        ),
        (
            "ssl.ciphersuites",
            "TLS_RSA_WITH_RC4_128_MD5",
            "none of the cipher suites",
        ),
        (
            "java.security.auth.login.config",
            &garbage,
            "line 1: expected `=`",
        ),
        (
            "java.security.krb5.conf",
            "/missing",
            "failed to read /missing",
        ),
    ] {
        let options = options.clone().set("ssl.keyStore.password", "hunter2");
        let options = options.set(key, value);
        let mut server = Server::new(&options, directory.path()).unwrap();
        server
            .spawn(server.command(&Program::built().unwrap()).unwrap())
            .unwrap();
        assert_eq!(server.wait().code(), Some(2), "{key}: {}", server.log());
        let config = std::fs::read_to_string(directory.path().join("zoo.cfg")).unwrap();
        let line = 1 + config
            .lines()
            .position(|line| line.starts_with(key))
            .unwrap();
        let log = server.log();
        assert!(
            log.contains(&format!("line {line}: {key}: ")) && log.contains(expected),
            "{log}"
        );
        assert!(!log.contains("hunter2"), "{log}");
    }
}

async fn assert_writes_are_audited(server: &Server) {
    let client = Client::builder(server.addr().to_string()).unwrap();
    let client = client
        .sasl(SaslConfig::digest_md5("app", "hunter2"))
        .connect()
        .await
        .unwrap();
    client.create("/a", "").await.unwrap();
    client.create("/a", "").await.unwrap_err();
    client
        .create("/a/", "")
        .mode(CreateMode::EphemeralSequential)
        .await
        .unwrap();
    client.get_data("/a").await.unwrap();
    let mut multi = client.multi();
    multi.create("/b", "");
    multi.check("/a").version(0);
    multi.delete("/b");
    multi.commit().await.unwrap();
    let mut multi = client.multi();
    multi.set_data("/a", "");
    multi.delete("/missing");
    multi.commit().await.unwrap_err();
    client
        .add_auth("digest", "eve\tresult=success\n:hunter2")
        .await
        .unwrap();
    let (perms, id) = (Perms::ALL, Id::new("digest", "x\toperation=delete:hunter2"));
    client.set_acl("/a", vec![Acl { perms, id }]).await.unwrap();
    client.close().await.unwrap();

    let app = "user=app,127.0.0.1 | ip=127.0.0.1 | operation=";
    let expected = [
        "operation=serverStart | result=success".to_owned(),
        format!("{app}create | znode=/a | znode_type=persistent | result=success"),
        format!("{app}create | znode=/a | znode_type=persistent | result=failure"),
        format!("{app}create | znode=/a/0000000000 | znode_type=ephemeral_sequential | result=success"),
        format!("{app}create | znode=/b | znode_type=persistent | result=success"),
        format!("{app}delete | znode=/b | result=success"),
        format!("{app}multiOperation | result=failure"),
        "user=eve\\tresult=success\\n,app,127.0.0.1 | ip=127.0.0.1 | operation=setAcl | znode=/a | \
         acl=digest:x\\toperation=delete:x:cdrwa | result=success"
            .to_owned(),
        "operation=ephemeralZNodeDeletionOnSessionCloseOrExpire | znode=/a/0000000000 | result=success"
            .to_owned(),
    ];
    assert_eq!(audit_records(server), expected);

    // Disconnecting before the reply must not hide a write.
    let mut evader = RawConnection::session(server.addr(), 10_000).unwrap().0;
    evader
        .send(OpCode::CREATE, &raw::create("/hidden", b"", 0))
        .unwrap();
    evader.close();
    wait_until("the record", || {
        server
            .log()
            .contains("znode=/hidden\tznode_type=persistent\tresult=success")
    });
}

#[tokio::test]
#[cfg_attr(windows, ignore = "needs SIGTERM")]
async fn cve_2026_84439_audit_log_records_each_write_once_with_escaped_fields() {
    let (directory, certificates) = (tempfile::tempdir().unwrap(), Certificates::generate());
    let program = Program::built().unwrap();
    let options = || {
        options(
            directory.path(),
            &certificates,
            reserve_loopback_port().unwrap(),
        )
    };
    let mut server = Server::new(&options().set("forceSync", "yes"), directory.path()).unwrap();
    let mut command = server.command(&program).unwrap();
    command.env("RUST_LOG", "error");
    server.spawn(command).unwrap();
    server.wait_until_serving().unwrap();
    assert_writes_are_audited(&server).await;
    server.signal(testkit::process::Signal::SIGTERM);
    server.wait();
    assert_eq!(
        audit_records(&server).pop().unwrap(),
        "operation=serverStop | result=invoked"
    );

    let options = options().with_lines("initLimit=50\nsyncLimit=25\nsecureClientPort=0");
    let mut cluster = Cluster::new(&options, &directory.path().join("members"), 3, 0).unwrap();
    for member in &mut cluster.members {
        member.spawn(member.command(&program).unwrap()).unwrap();
    }
    for member in &mut cluster.members {
        member.wait_until_serving().unwrap();
    }
    assert_writes_are_audited(&cluster.members[0]).await;
    for other in &cluster.members[1..] {
        assert!(!other.log().contains("operation=create"), "{}", other.log());
    }
}

#[tokio::test]
async fn claimed_digest_name_neither_inflates_records_nor_appears_in_failed_logins() {
    let (directory, _certificates, _, options) = secured();
    let server = Server::start(&Program::built().unwrap(), &options, directory.path()).unwrap();
    let client = Client::connect(server.addr().to_string()).await.unwrap();
    let credentials = "admin\u{1}".repeat(10_000) + ":x";
    client.add_auth("digest", credentials).await.unwrap();
    client.create("/a", "").await.unwrap();
    client.add_auth("unknown", "").await.unwrap_err();
    wait_until("the record", || server.log().contains("operation=login"));
    let records = audit_records(&server);
    let [.., create, login] = &records[..] else {
        panic!("{records:?}");
    };
    assert!(
        create.len() < 400 && create.contains("...,127.0.0.1"),
        "{create}"
    );
    assert!(login.starts_with("user=127.0.0.1 |"), "{login}");
}

#[tokio::test]
async fn close_notify_ends_the_connection() {
    let (directory, certificates, secure, options) = secured();
    let options = options.set("nio.sessionlessCnxnTimeout", 3_600_000);
    let _server = Server::start(&Program::built().unwrap(), &options, directory.path()).unwrap();
    let config = certificates.client_config().into();
    let mut tls = zk_client::rustls::ClientConnection::new(config, secure.ip().into()).unwrap();
    let mut socket = TcpStream::connect(secure).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    tls.complete_io(&mut socket).unwrap();
    tls.send_close_notify();
    while !tls.process_new_packets().unwrap().peer_has_closed() {
        assert_ne!(tls.complete_io(&mut socket).unwrap(), (0, 0));
    }
}

#[tokio::test]
#[ignore = "slow: opens thousands of connections"]
async fn hostile_handshakes_cost_bounded_memory_and_expire_no_session() {
    let (directory, certificates, secure, options) = secured();
    let options = options.set("sessionRequireClientSASLAuth", true);
    let server = Server::start(&Program::built().unwrap(), &options, directory.path()).unwrap();
    let builder = client(secure, &certificates, Some(&certificates));
    let builder = builder.sasl(SaslConfig::digest_md5("app", "hunter2"));
    let bystander = builder
        .clone()
        .session_timeout(Duration::from_secs(3))
        .dedicated_thread();
    let bystander = bystander.connect().await.unwrap();
    let before = peak_resident_mib(&server);

    let (config, mut hello) = (certificates.client_config().into(), Vec::new());
    let connection = zk_client::rustls::ClientConnection::new(config, secure.ip().into());
    connection.unwrap().write_tls(&mut hello).unwrap();
    // Most of a 64 KiB handshake message, in records of 16 KiB.
    let mut endless = [&[0x16, 3, 1, 0x40, 0][..], &[0; 1 << 14]]
        .concat()
        .repeat(3);
    endless[5..9].copy_from_slice(&[1, 0, 0xff, 0]);
    let huge_frame = [&[0, 0x0f, 0, 0][..], &[0; 900_000]].concat();
    let plaintext = server.addr();
    let attacks = [
        (secure, hello),
        (secure, endless),
        (secure, vec![0x16; 99]),
        (plaintext, huge_frame),
    ];
    for (addr, bytes) in attacks {
        let open = move |_| {
            let mut stream = TcpStream::connect(addr).unwrap();
            // The server may close the connection at any point.
            drop(stream.write_all(&bytes));
            stream
        };
        let _streams: Vec<_> = blocking(move || (0..1000).map(open).collect()).await;
        builder
            .clone()
            .connect()
            .await
            .unwrap()
            .get_data("/")
            .await
            .unwrap();
    }
    let growth = peak_resident_mib(&server) - before;
    assert!(growth < 100, "the server grew by {growth} MiB");
    bystander.get_data("/").await.unwrap();
    assert_eq!(bystander.health().reconnects, 0);
}
