//! Tests for TLS connections that are configured with variables or a Java properties file.
//!
//! The tests run against a TLS proxy and against Apache ZooKeeper's secure client port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::ports::reserve_loopback_port;
use testkit::process::{Program, Server};
use testkit::tls::{Certificates, TlsProxy};

use crate::support::{Fixture, Process, ProcessOutput, words, zk};

/// Writes a client configuration with the standard TLS properties, followed by `extra`.
fn write_config(certificates: &Certificates, extra: &str) -> (TempDir, PathBuf) {
    let directory = TempDir::new().expect("a temporary directory can be created");
    let file = directory.path().join("client.properties");
    let (key, trust) = (certificates.client(), certificates.ca());
    let text = format!(
        "zookeeper.client.secure=true\n\
         zookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty\n\
         zookeeper.ssl.keyStore.location={}\n\
         zookeeper.ssl.trustStore.location={}\n{extra}",
        key.display(),
        trust.display()
    );
    std::fs::write(&file, text).expect("the configuration can be written");
    (directory, file)
}

fn spawn(server: SocketAddr, file: &Path, args: &[&str]) -> Process {
    let mut command = zk(server, args);
    command.env("ZK_CLIENT_CONFIGURATION", file);
    Process::spawn(command)
}

fn run(server: SocketAddr, file: &Path, args: &[&str]) -> ProcessOutput {
    spawn(server, file, args).finish()
}

/// Checks that both sessions and four-letter words work. Leaves the node `/a` with the data "one".
#[track_caller]
fn assert_serves(server: SocketAddr, file: &Path) {
    run(server, file, &["create", "/a", "one"]).assert_exit(0, "");
    let data = run(server, file, &["get", "/a"]);
    data.assert_exit(0, "").assert_output(0, "one");
    let srvr = run(server, file, &["4lw", "srvr"]);
    assert!(srvr.assert_exit(0, "").stdout_text().contains("Mode: "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_four_letter_words_work_over_tls() {
    let certificates = Certificates::generate();
    let fixture = Fixture::start();
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let (_dir, file) = write_config(&certificates, "zookeeper.ssl.protocol=TLSv1.2\n");
    assert_serves(proxy.addr(), &file);
    let top = run(proxy.addr(), &file, &words("top --interval 10ms --count 1"));
    let table = top.assert_exit(0, "").stdout_text();
    assert!(table.contains(&proxy.addr().to_string()), "{table}");
    // The zkCli.sh spelling of the options also works.
    let (file, server) = (file.to_str().unwrap(), proxy.addr().to_string());
    let zkcli_args = [
        "-client-configuration",
        file,
        "-server",
        &server,
        "get",
        "/a",
    ];
    assert_eq!(fixture.zk_without_env(&zkcli_args).stdout_text(), "one");
}

/// The shell runs `lock` in a child process, which must not fall back to plaintext.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shell_subprocess_inherits_tls_settings_and_option_replaces_variables() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let (_dir, file) = write_config(&certificates, "");
    let with_option = ["--client-configuration", file.to_str().unwrap(), "shell"];
    for (args, ca) in [
        (&["shell"][..], Some(certificates.ca())),
        (&with_option, Some("/missing".into())),
        (&with_option, None),
    ] {
        let mut command = zk(proxy.addr(), args);
        if let Some(ca) = ca {
            command.env("ZK_TLS_CA_FILE", ca);
            command.env("ZK_TLS_CERT_FILE", certificates.client());
        }
        let mut shell = Process::spawn(command);
        shell.write_stdin(b"lock /a --timeout 10s -- echo locked\n");
        shell.close_stdin();
        let output = shell.finish();
        assert_eq!(output.stdout_text(), "locked\n", "{}", output.stderr);
    }
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn tls_connection_to_plaintext_port_fails_with_hint() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let (_dir, file) = write_config(&certificates, "zookeeper.ssl.protocol=TLSv1.2\n");
    let file = file.to_str().unwrap();
    let output = fixture.zk(&["--client-configuration", file, "get", "/a"]);
    output.assert_error(69, "not accept TLS on this port");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_four_letter_word_to_tls_port_fails() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let output = Process::spawn(zk(proxy.addr(), &["4lw", "ruok"])).finish();
    output.assert_error(1, "requires TLS");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handshake_fails_without_valid_certificates() {
    let (certificates, untrusted) = (Certificates::generate(), Certificates::generate());
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "one"]);
    let wrong_host = certificates.server_wrong_host();
    let proxy = TlsProxy::start(&certificates, &wrong_host, fixture.addr).await;
    let no_host_check = "zookeeper.ssl.hostnameVerification=false\n";
    let anonymous = format!("{no_host_check}zookeeper.ssl.keyStore.location=\n");
    let cert_rejected = "the server requires a client certificate, but none was sent";
    let mut attempts = Vec::new();
    for (client_certificates, extra, args, expected) in [
        (
            &certificates,
            "",
            ["get", "/a"],
            "must be listed in the certificate's subjectAltName",
        ),
        // The certificate chain is verified even when host name verification is disabled.
        (
            &untrusted,
            no_host_check,
            ["get", "/a"],
            "no trusted CA has signed it",
        ),
        // The server requires a client certificate.
        (&certificates, &anonymous, ["get", "/a"], cert_rejected),
        (&certificates, &anonymous, ["4lw", "srvr"], cert_rejected),
    ] {
        let (dir, file) = write_config(client_certificates, extra);
        attempts.push((dir, spawn(proxy.addr(), &file, &args), expected));
    }
    for (_dir, process, expected) in attempts {
        let output = process.finish();
        assert_ne!(output.status, 0, "{expected}");
        output.assert_stderr_has(expected);
        // Neither the connection timeout nor a hint about other causes applies.
        for text in ["within", "connect string in", "zk status"] {
            assert!(!output.stderr.contains(text), "{output:?}");
        }
    }
    // One server's bad certificate does not hide the others.
    let valid = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let (_dir, file) = write_config(&certificates, "");
    let both = format!("{},{}", proxy.addr(), valid.addr());
    run(proxy.addr(), &file, &["-s", &both, "get", "/a"]).assert_output(0, "one");
    let copy = run(
        valid.addr(),
        &file,
        &["cp", "/a", "--to", &proxy.addr().to_string()],
    );
    assert!(
        copy.stderr.contains("subjectAltName") && !copy.stderr.contains("within"),
        "{copy:?}"
    );
    let status = run(proxy.addr(), &file, &["-s", &both, "status"]);
    assert!(
        status
            .assert_status(0)
            .stdout_text()
            .contains("subjectAltName")
    );
    let (_dir, file) = write_config(&certificates, no_host_check);
    run(proxy.addr(), &file, &["get", "/a"]).assert_output(0, "one");
    // A certificate in the trust store is accepted as the server certificate, even if it is a CA
    // certificate.
    let ca_certificate = certificates.ca_as_server();
    let proxy = TlsProxy::start(&certificates, &ca_certificate, fixture.addr).await;
    let (_dir, file) = write_config(&certificates, no_host_check);
    run(proxy.addr(), &file, &["get", "/a"]).assert_output(0, "one");
}

/// A trust store may contain server certificates. Other certificates signed by them must not be
/// trusted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trusted_server_certificate_cannot_act_as_ca() {
    let certificates = Certificates::generate();
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "one"]);
    let wrong_host = certificates.server_wrong_host();
    let trust = format!(
        "zookeeper.ssl.trustStore.location={}\nzookeeper.ssl.hostnameVerification=false\n",
        wrong_host.display()
    );
    let (_dir, file) = write_config(&certificates, &trust);
    let proxy = TlsProxy::start(&certificates, &wrong_host, fixture.addr).await;
    run(proxy.addr(), &file, &["get", "/a"]).assert_output(0, "one");
    let forged = certificates.server_forged();
    let proxy = TlsProxy::start(&certificates, &forged, fixture.addr).await;
    let output = run(proxy.addr(), &file, &["4lw", "srvr"]);
    output.assert_error(1, "UnknownIssuer");
}

#[test]
#[ignore = "needs openssl"]
fn server_rejects_revoked_certificates_and_those_that_a_pinned_client_signed() {
    let directory = TempDir::new().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let run_script = |script: &str| {
        let mut command = std::process::Command::new("sh");
        command.args(["-ec", script]).current_dir(&directory);
        Process::spawn(command).finish().assert_status(0);
    };
    let ca = "openssl ca -config config -cert ca.pem -keyfile ca.key -md sha256 -crldays 1";
    run_script(&format!(
        r"req='openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        issue() {{
            $req -subj /CN=$1 -keyout $1.key -out csr
            openssl x509 -req -in csr $2 -out $1.pem
            cat $1.key >> $1.pem
        }}
        $req -x509 -subj /CN=ca -keyout ca.key -out ca.pem
        echo subjectAltName=URI:spiffe://example/zk > uri
        issue localhost '-CA ca.pem -CAkey ca.key -extfile uri'
        issue bob '-CA ca.pem -CAkey ca.key -extfile uri'
        issue pinned '-signkey pinned.key'
        issue admin '-CA pinned.pem -extfile uri'
        cat ca.pem pinned.pem > trust.pem
        printf '[ca]\ndefault_ca=ca\ndatabase=index\ncrlnumber=number\n' > config
        touch index; echo 01 > number; {ca} -gencrl -out crl.pem"
    ));
    let secure = reserve_loopback_port().unwrap();
    let options = Options::default()
        .set("secureClientPort", secure.port())
        .set("ssl.keyStore.location", path("localhost.pem"))
        .set("ssl.trustStore.location", path("trust.pem"))
        .set("ssl.crl", true)
        .set("ssl.crl.location", path("crl.pem"))
        .set("client.certReload", true);
    let program = Program::built().unwrap();
    let _server = Server::start(&program, &options, &directory.path().join("zk")).unwrap();
    let connect = |name: &str| {
        let mut command = zk(secure, &["4lw", "srvr"]);
        command.env("ZK_SERVERS", format!("localhost:{}", secure.port()));
        command.env("ZK_TLS_CA_FILE", path("ca.pem"));
        command.env("ZK_TLS_CRL_FILE", path("crl.pem"));
        command.env("ZK_TLS_CERT_FILE", path(name));
        Process::spawn(command).finish()
    };
    connect("pinned.pem").assert_status(0);
    connect("bob.pem").assert_status(0);
    assert_ne!(connect("admin.pem").status, 0);
    run_script(&format!("{ca} -revoke bob.pem; {ca} -gencrl -out crl.pem"));
    assert_ne!(connect("bob.pem").status, 0);
    connect("pinned.pem").assert_status(0);
    run_script(&format!(
        "{ca} -revoke localhost.pem; {ca} -gencrl -out crl.pem"
    ));
    connect("pinned.pem").assert_stderr_has("has been revoked");
}

/// The certificate is valid only for `localhost`. Connecting to `127.0.0.1` must fail, even though
/// a reverse DNS lookup returns `localhost`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_24281_host_name_verification_does_not_use_reverse_dns() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let server_certificate = certificates.server_without_ip();
    let proxy = TlsProxy::start(&certificates, &server_certificate, fixture.addr).await;
    let (_dir, file) = write_config(&certificates, "");
    let output = run(proxy.addr(), &file, &["4lw", "srvr"]);
    output.assert_error(1, "subjectAltName");
    let by_name = format!("localhost:{}", proxy.addr().port());
    let output = run(proxy.addr(), &file, &["-s", &by_name, "4lw", "srvr"]);
    output.assert_status(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_59969_fips_mode_does_not_disable_host_name_verification() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let server_certificate = certificates.server_wrong_host();
    let proxy = TlsProxy::start(&certificates, &server_certificate, fixture.addr).await;
    for (value, status, expected) in [
        (true, 2, "zookeeper.fips-mode"),
        (false, 1, "subjectAltName"),
    ] {
        let line = format!("zookeeper.fips-mode={value}\n");
        let (_dir, file) = write_config(&certificates, &line);
        let output = run(proxy.addr(), &file, &["4lw", "srvr"]);
        output.assert_error(status, expected);
    }
}

#[test]
fn invalid_or_ineffective_properties_are_rejected() {
    let certificates = Certificates::generate();
    let unreachable_addr = reserve_loopback_port().unwrap();
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("client.properties");
    let trust = certificates.ca();
    let no_key = format!("{}: no private key found", trust.display());
    let trust = format!("zookeeper.ssl.trustStore.location={}", trust.display());
    let crl = format!("zookeeper.client.secure=true\n{trust}\nzookeeper.ssl.crl=true");
    let keyless = trust.replace("trustStore", "keyStore");
    let keyless = format!(
        "zookeeper.client.secure=true\n{trust}\n{keyless}\nzookeeper.ssl.keyStore.password=secret"
    );
    for (lines, expected) in [
        (
            "zookeeper.client.secure=yes",
            "line 1: zookeeper.client.secure: expected true or false",
        ),
        (
            "zookeeper.client.secure=true",
            "no trust store configured; set zookeeper.ssl.trustStore.location",
        ),
        (
            &trust,
            "zookeeper.ssl.* properties are set, but TLS is not enabled; add \
             zookeeper.client.secure=true",
        ),
        (
            "\nzookeeper.ssl.ocsp=true",
            "line 2: zookeeper.ssl.ocsp: OCSP is not supported",
        ),
        (&crl, "CRLs are not downloaded"),
        (
            &format!("{crl}\nzookeeper.ssl.crl.location=/missing.crl"),
            "/missing.crl: failed to read the CRL file",
        ),
        (
            "zookeeper.ssl.protocol=TLSv1.1",
            "unsupported protocol; expected TLS, TLSv1.2 or TLSv1.3",
        ),
        (
            "zookeeper.sasl.client=true",
            "SASL needs exactly one kind of credentials",
        ),
        (
            "zookeeper.ssl.keyStore.password=secret",
            "add zookeeper.client.secure=true",
        ),
        (&keyless, no_key.as_str()),
        (
            "zookeeper.client.secure=true\nzookeeper.ssl.trustStore.type=BCFKS",
            "unsupported store type; expected JKS, PKCS12 or PEM",
        ),
        (
            "zookeeper.client.secure=true\nzookeeper.ssl.trustStore.location=/missing.pem",
            "/missing.pem: ",
        ),
    ] {
        std::fs::write(&file, lines).unwrap();
        let output = run(unreachable_addr, &file, &["get", "/a"]);
        println!("{lines}");
        output.assert_error(2, expected);
        assert!(!output.stderr.contains("secret"), "{}", output.stderr);
    }
    let output = run(unreachable_addr, Path::new("/missing"), &["get", "/a"]);
    output.assert_status(2);
    output.assert_stderr_starts("zk: /missing: ");
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn zk_connects_to_secure_client_port_of_apache_server() {
    let apache = Distribution::from_env().unwrap().program();
    let certificates = Certificates::generate();
    let directory = TempDir::new().unwrap();
    let secure = reserve_loopback_port().unwrap();
    let (key, trust) = (certificates.server(), certificates.ca());
    let options = Options::default()
        .set("secureClientPort", secure.port())
        .set(
            "serverCnxnFactory",
            "org.apache.zookeeper.server.NettyServerCnxnFactory",
        )
        .set("ssl.keyStore.location", key.display())
        .set("ssl.trustStore.location", trust.display())
        .set("ssl.clientHostnameVerification", false);
    let _server = Server::start(&apache, &options, directory.path()).unwrap();
    let (_dir, file) = write_config(&certificates, "");
    // The server identifies the client by its certificate.
    let whoami = run(secure, &file, &["whoami"]);
    let identities = whoami.assert_exit(0, "").stdout_text();
    assert!(identities.contains("x509"), "{identities}");
    assert_serves(secure, &file);
}

/// Keys generated by Java must work even though they omit the EC public point, which `ring`
/// requires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs keytool and openssl"]
async fn client_authenticates_with_keys_generated_by_keytool() {
    let certificates = Certificates::generate();
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "one"]);
    for algorithm in [
        "EC -groupname secp256r1",
        "EC -groupname secp384r1",
        "RSA -keysize 2048",
    ] {
        let directory = TempDir::new().unwrap();
        // Convert the Java keystore to PEM, and have the test CA sign the certificate.
        let script = format!(
            "store='-keystore client.p12 -storepass secret -alias client'
             keytool -genkeypair $store -keyalg {algorithm} -dname CN=client
             openssl pkcs12 -in client.p12 -passin pass:secret -nodes -nocerts -out key.pem
             echo basicConstraints=CA:FALSE > extensions
             keytool -certreq $store | openssl x509 -req -CA $0 -extfile extensions -out cert.pem
             cat key.pem cert.pem > client.pem
             cat key.pem $1 > mismatched.pem"
        );
        let mut command = std::process::Command::new("sh");
        command.args(["-ec", &script]).current_dir(directory.path());
        command.args([certificates.ca_as_server(), certificates.client()]);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");

        let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
        let get = |key_store: &str| {
            let key_store = directory.path().join(key_store);
            let line = format!("zookeeper.ssl.keyStore.location={}", key_store.display());
            let (_dir, file) = write_config(&certificates, &line);
            run(proxy.addr(), &file, &["get", "/a"])
        };
        let output = get("client.pem");
        assert_eq!(
            output.stdout_text(),
            "one",
            "{algorithm}: {}",
            output.stderr
        );
        let output = get("mismatched.pem");
        assert_eq!(output.status, 2, "{algorithm}: {}", output.stderr);
    }
}

/// The shell runs `lock` in a child process, which must log in too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sasl_credentials_come_from_variables_a_jaas_file_or_properties() {
    let server = zk_server_lite::ZkServer::builder().sasl_user("app", "hunter2");
    let (server, directory) = (server.start().await.unwrap(), TempDir::new().unwrap());
    let [jaas, properties] = ["jaas.conf", "properties"].map(|name| directory.path().join(name));
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule required username=app";
    let sections =
        format!("Client {{ {module} password=hunter2; }};\nOld {{ {module} password=hunter1; }};");
    std::fs::write(&jaas, sections).unwrap();
    let line = format!("java.security.auth.login.config={}", jaas.display());
    std::fs::write(&properties, line).unwrap();
    let (jaas, properties) = (jaas.to_str().unwrap(), properties.to_str().unwrap());
    let password = [("ZK_SASL_USER", "app"), ("ZK_SASL_PASSWORD", "hunter2")];
    let run = |args: &[&str], vars: &[(&str, &str)]| {
        let mut command = zk(server.addr().unwrap(), &[args, &["shell"]].concat());
        command.envs(vars.iter().copied());
        let mut shell = Process::spawn(command);
        shell.write_stdin(b"whoami\nlock /a --timeout 10s -- echo locked\n");
        shell.close_stdin();
        shell.finish()
    };
    for output in [
        run(&[], &password),
        run(&["--jaas", jaas], &[]),
        run(&["--jaas", jaas], &[("ZK_SASL_USER", "replaced")]),
        run(&["--client-configuration", properties], &[]),
    ] {
        assert!(
            output.stdout_text().ends_with("sasl:app\nlocked\n"),
            "{}",
            output.stderr
        );
    }
    for (output, expected) in [
        (run(&[], &[]), "the server requires authentication"),
        (run(&[], &password[..1]), "exactly one kind of credentials"),
        (
            run(&["--jaas", jaas], &[("ZK_SASL_JAAS_SECTION", "Old")]),
            "rejected the SASL login",
        ),
        (
            run(&["--jaas", jaas], &[("ZK_SASL_JAAS_SECTION", "None")]),
            "no section \"None\"",
        ),
    ] {
        output.assert_stderr_has(expected);
        assert!(!output.stderr.contains("hunter"), "{}", output.stderr);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn properties_file_is_read_however_it_was_saved() {
    let (certificates, fixture) = (Certificates::generate(), Fixture::start());
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let (dir, file) = write_config(&certificates, "");
    let ca = dir.path().join("zürich.pem");
    std::fs::copy(certificates.ca(), &ca).unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    let text = format!(
        "{text}\nzookeeper.ssl.trustStore.location={}\n",
        ca.display()
    );
    let run = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let args = ["--client-configuration", file.to_str().unwrap(), "ls", "/"];
        Process::spawn(zk(proxy.addr(), &args)).finish()
    };
    for bytes in testkit::saved::on_windows(&text) {
        run(&bytes).assert_output(0, "zookeeper\n");
    }
    run(&[b"# Z\xfcrich\n", text.as_bytes()].concat()).assert_output(0, "zookeeper\n");
    let latin1 = run(b"zookeeper.ssl.keyStore.password=Z\xfcrich");
    latin1.assert_error(2, "the value is not valid UTF-8");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_key_store_replaces_the_shared_one() {
    let (certificates, foreign) = (Certificates::generate(), Certificates::generate());
    let fixture = Fixture::start();
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fixture.addr).await;
    let stores = format!(
        "zookeeper.ssl.keyStore.location={}\nzookeeper.ssl.keyStore.passwordPath=/missing\n\
         zookeeper.ssl.client.keyStore.location={}\nzookeeper.ssl.client.keyStore.type=PEM\n\
         zookeeper.ssl.server.trustStore.location={}\n",
        foreign.client().display(),
        certificates.client().display(),
        foreign.ca().display()
    );
    let (_dir, file) = write_config(&certificates, &stores);
    assert_serves(proxy.addr(), &file);
}
