//! Connections with TLS, as a file for ZooKeeper's Java clients says: to servers behind TLS, and to Apache ZooKeeper's own port for it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::ports::reserve_loopback_port;
use testkit::process::Server;
use testkit::tls::{Certificates, TlsProxy};

use crate::support::{Fixture, Ran, Running, zk};

/// The usual lines, and more of them.
fn configuration(certificates: &Certificates, more: &str) -> (TempDir, PathBuf) {
    let directory = TempDir::new().expect("a directory");
    let file = directory.path().join("client.properties");
    let (key, trust) = (certificates.client(), certificates.ca());
    let text = format!(
        "zookeeper.client.secure=true\n\
         zookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty\n\
         zookeeper.ssl.keyStore.location={}\n\
         zookeeper.ssl.trustStore.location={}\n{more}",
        key.display(),
        trust.display()
    );
    std::fs::write(&file, text).expect("a file");
    (directory, file)
}

fn start(server: SocketAddr, file: &Path, words: &[&str]) -> Running {
    let mut command = zk(server, words);
    command.env("ZK_CLIENT_CONFIGURATION", file);
    Running::start(command)
}

fn run(server: SocketAddr, file: &Path, words: &[&str]) -> Ran {
    start(server, file, words).ended()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_and_words_go_through_tls() {
    let certificates = Certificates::generate();
    let world = Fixture::start();
    let front = TlsProxy::start(&certificates, &certificates.server(), world.addr).await;
    let (_kept, file) = configuration(&certificates, "zookeeper.ssl.protocol=TLSv1.2\n");
    let said = |words: &[&str]| {
        let ran = run(front.addr(), &file, words);
        assert_eq!((ran.status, &*ran.err), (0, ""), "{words:?}");
        ran.out()
    };
    said(&["create", "/a", "one"]);
    assert_eq!(said(&["get", "/a"]), "one");
    assert!(said(&["word", "srvr"]).contains("Mode: "));
    assert!(said(&["top", "--every", "10ms", "--count", "1"]).contains(&front.addr().to_string()));
    // As zkCli.sh is called.
    let (file, server) = (file.to_str().unwrap(), front.addr().to_string());
    let theirs = [
        "-client-configuration",
        file,
        "-server",
        &server,
        "get",
        "/a",
    ];
    assert_eq!(world.zk_alone(&theirs).out(), "one");
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn tls_to_a_plaintext_port_fails_with_a_hint() {
    let (certificates, world) = (Certificates::generate(), Fixture::start());
    let (_kept, file) = configuration(&certificates, "zookeeper.ssl.protocol=TLSv1.2\n");
    let file = file.to_str().unwrap();
    let ran = world.zk(&["--client-configuration", file, "get", "/a"]);
    assert_eq!(ran.status, 69, "{}", ran.err);
    assert!(
        ran.err.contains("does not take TLS on this port"),
        "{}",
        ran.err
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn who_proves_nothing_is_not_trusted() {
    let (certificates, strangers) = (Certificates::generate(), Certificates::generate());
    let world = Fixture::start();
    world.text(&["create", "/a", "one"]);
    let elsewhere = certificates.server_wrong_host();
    let front = TlsProxy::start(&certificates, &elsewhere, world.addr).await;
    let any = "zookeeper.ssl.hostnameVerification=false\n";
    let anonymous = format!("{any}zookeeper.ssl.keyStore.location=\n");
    let unwanted = "the server refuses the certificate of this client, or wants one";
    let mut refused = Vec::new();
    for (whose, more, words, wanted) in [
        (
            &certificates,
            "",
            ["get", "/a"],
            "has to be in its subjectAltName",
        ),
        // Whatever its name is, it has to be certified.
        (&strangers, any, ["get", "/a"], "invalid peer certificate"),
        // The server wants a certificate, too.
        (&certificates, &anonymous, ["get", "/a"], unwanted),
        (&certificates, &anonymous, ["word", "srvr"], unwanted),
    ] {
        let (kept, file) = configuration(whose, more);
        // They go on trying for a while: all at the same time.
        refused.push((kept, start(front.addr(), &file, &words), wanted));
    }
    for (_kept, ran, wanted) in refused {
        let ran = ran.ended();
        assert_ne!(ran.status, 0, "{wanted}");
        assert!(ran.err.contains(wanted), "{}", ran.err);
    }
    let (_kept, file) = configuration(&certificates, any);
    assert_eq!(run(front.addr(), &file, &["get", "/a"]).out(), "one");
    // One that is trusted itself needs no authority, though it is that of one.
    let authority = certificates.ca_as_server();
    let front = TlsProxy::start(&certificates, &authority, world.addr).await;
    let (_kept, file) = configuration(&certificates, any);
    assert_eq!(run(front.addr(), &file, &["get", "/a"]).out(), "one");
}

/// A trust store can have the certificates of servers. Whoever has the key of one cannot certify others with it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trusted_server_is_no_authority() {
    let certificates = Certificates::generate();
    let world = Fixture::start();
    world.text(&["create", "/a", "one"]);
    let elsewhere = certificates.server_wrong_host();
    let trust = format!(
        "zookeeper.ssl.trustStore.location={}\nzookeeper.ssl.hostnameVerification=false\n",
        elsewhere.display()
    );
    let (_kept, file) = configuration(&certificates, &trust);
    let front = TlsProxy::start(&certificates, &elsewhere, world.addr).await;
    assert_eq!(run(front.addr(), &file, &["get", "/a"]).out(), "one");
    let forged = certificates.server_forged();
    let front = TlsProxy::start(&certificates, &forged, world.addr).await;
    let ran = run(front.addr(), &file, &["word", "srvr"]);
    assert_eq!(ran.status, 1);
    assert!(ran.err.contains("UnknownIssuer"), "{}", ran.err);
}

/// `127.0.0.1` resolves back to `localhost`, which is the only name in the certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_24281_host_name_verification_does_not_use_reverse_dns() {
    let (certificates, world) = (Certificates::generate(), Fixture::start());
    let own = certificates.server_without_ip();
    let front = TlsProxy::start(&certificates, &own, world.addr).await;
    let (_kept, file) = configuration(&certificates, "");
    let ran = run(front.addr(), &file, &["word", "srvr"]);
    assert_eq!(ran.status, 1);
    assert!(ran.err.contains("subjectAltName"), "{}", ran.err);
    let by_name = format!("localhost:{}", front.addr().port());
    let ran = run(front.addr(), &file, &["-s", &by_name, "word", "srvr"]);
    assert_eq!(ran.status, 0, "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cve_2026_59969_fips_mode_does_not_disable_host_name_verification() {
    let (certificates, world) = (Certificates::generate(), Fixture::start());
    let own = certificates.server_wrong_host();
    let front = TlsProxy::start(&certificates, &own, world.addr).await;
    for value in [true, false] {
        let line = format!("zookeeper.fips-mode={value}\n");
        let (_kept, file) = configuration(&certificates, &line);
        let ran = run(front.addr(), &file, &["word", "srvr"]);
        assert_eq!(ran.status, 2, "{}", ran.err);
        assert!(ran.err.contains("zookeeper.fips-mode"), "{}", ran.err);
    }
}

#[test]
fn lines_without_an_effect_are_refused() {
    let certificates = Certificates::generate();
    let nobody = reserve_loopback_port().unwrap();
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("client.properties");
    let trust = certificates.ca();
    let trust = format!("zookeeper.ssl.trustStore.location={}", trust.display());
    // There is no key in it.
    let encrypted = trust.replace("trustStore", "keyStore");
    let encrypted = format!(
        "zookeeper.client.secure=true\n{trust}\n{encrypted}\nzookeeper.ssl.keyStore.password=secret"
    );
    for (lines, wanted) in [
        (
            "zookeeper.client.secure=yes",
            "line 1: zookeeper.client.secure: expected true or false",
        ),
        (
            "zookeeper.client.secure=true",
            "nobody is trusted; add zookeeper.ssl.trustStore.location=FILE",
        ),
        (
            &trust,
            "TLS is described, and not asked for; add zookeeper.client.secure=true",
        ),
        (
            "\nzookeeper.ssl.crl=true",
            "line 2: zookeeper.ssl.crl: zk does not know this; take the line out",
        ),
        (
            "zookeeper.ssl.protocol=TLSv1.1",
            "zk has TLSv1.2 and TLSv1.3",
        ),
        ("zookeeper.sasl.client=true", "zk has no SASL"),
        (
            "zookeeper.ssl.keyStore.password=secret",
            "add zookeeper.client.secure=true",
        ),
        (
            &encrypted,
            "has no private key that zk can read; if it is encrypted,",
        ),
        (
            "zookeeper.client.secure=true\nzookeeper.ssl.trustStore.location=trust.jks",
            "trust.jks is a store of Java's (JKS), and zk reads PEM files; write",
        ),
        (
            "zookeeper.client.secure=true\nzookeeper.ssl.trustStore.location=/missing.pem",
            "/missing.pem: ",
        ),
    ] {
        std::fs::write(&file, lines).unwrap();
        let ran = run(nobody, &file, &["get", "/a"]);
        assert_eq!(ran.status, 2, "{lines}: {}", ran.err);
        assert!(ran.err.contains(wanted), "{lines}: {}", ran.err);
        assert!(!ran.err.contains("secret"), "{}", ran.err);
    }
    let ran = run(nobody, Path::new("/missing"), &["get", "/a"]);
    assert_eq!(ran.status, 2);
    assert!(ran.err.starts_with("zk: /missing: "), "{}", ran.err);
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn apache_zookeeper_takes_sessions_at_its_port_for_tls() {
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
    let (_kept, file) = configuration(&certificates, "");
    let said = |words: &[&str]| {
        let ran = run(secure, &file, words);
        assert_eq!((ran.status, &*ran.err), (0, ""), "{words:?}");
        ran.out()
    };
    // By its certificate the server knows who this is.
    assert!(said(&["whoami"]).contains("x509"), "{}", said(&["whoami"]));
    said(&["create", "/a", "one"]);
    assert_eq!(said(&["get", "/a"]), "one");
    assert!(said(&["word", "srvr"]).contains("Mode: "));
}

/// Java omits the public point from EC private keys, and `ring` requires it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs keytool and openssl"]
async fn keys_from_keytool_authenticate_the_client() {
    let certificates = Certificates::generate();
    let world = Fixture::start();
    world.text(&["create", "/a", "one"]);
    for algorithm in [
        "EC -groupname secp256r1",
        "EC -groupname secp384r1",
        "RSA -keysize 2048",
    ] {
        let directory = TempDir::new().unwrap();
        // The conversion that `zk` suggests for a Java key store, and a certificate from our CA.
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

        let front = TlsProxy::start(&certificates, &certificates.server(), world.addr).await;
        let get = |key_store: &str| {
            let key_store = directory.path().join(key_store);
            let line = format!("zookeeper.ssl.keyStore.location={}", key_store.display());
            let (_kept, file) = configuration(&certificates, &line);
            run(front.addr(), &file, &["get", "/a"])
        };
        let ran = get("client.pem");
        assert_eq!(ran.out(), "one", "{algorithm}: {}", ran.err);
        let ran = get("mismatched.pem");
        assert_eq!(ran.status, 2, "{algorithm}: {}", ran.err);
    }
}
