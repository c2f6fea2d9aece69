//! TLS and DIGEST-MD5 on the client port: our client on Apache ZooKeeper, and the Java shell,
//! Curator and kazoo on both servers.

use std::assert_matches;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::jars::Jars;
use testkit::line_process::LineProcess;
use testkit::options::Options;
use testkit::ports::reserve_loopback_port;
use testkit::process::{Program, Server};
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, wait_until, with_timeout};
use testkit::{java, python};
use zk_client::{Acl, Client, ErrorCode, ErrorKind, Id, Perms, SaslConfig, TlsConfig};
use zk_proto::OpCode;
use zk_recipes::InterProcessMutex;

use crate::credentials::{Credentials, JAAS_KEY, SECRET};
use crate::support::until;

const USERS: &str = r#"user_bob="bob-s3cret" user_eve="eve-s3cret" user_root="root-s3cret""#;

/// Returns the settings for TLS and SASL, without stores and JAAS file, and the TLS port.
fn secure_options() -> (Options, u16) {
    let port = reserve_loopback_port().unwrap().port();
    let options = Options::default().with_lines(&format!(
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
         secureClientPortAddress=127.0.0.1\n\
         secureClientPort={port}\n\
         fips-mode=false\n\
         authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
    ));
    (options, port)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper and OpenSSL"]
async fn our_client_logs_in_to_apache_on_every_connection_or_fails() {
    let files = Credentials::new();
    files.issue("server", "ca", "/CN=localhost", "", 2);
    files.issue("client", "ca", "/CN=client", "", 2);
    let (options, port) = secure_options();
    let options = options
        .set("ssl.keyStore.location", files.path("server.pem"))
        .set("ssl.trustStore.location", files.path("ca.pem"))
        .set("sessionRequireClientSASLAuth", true)
        .set(JAAS_KEY, files.jaas("jaas.conf", &[("Server", USERS)]));
    let apache = Distribution::from_env().unwrap().program();
    let _server = Server::start(&apache, &options, &files.dir().join("secure")).unwrap();
    let proxy = Proxy::start_unframed(([127, 0, 0, 1], port).into());
    let key_store = files.path("client.pem");
    let tls = TlsConfig::new(files.path("ca.pem")).identity(&key_store, &key_store);
    let builder = |port: u16| {
        let builder = Client::builder(format!("localhost:{port}")).unwrap();
        let builder = builder.session_timeout(WAIT_TIMEOUT);
        builder.tls(tls.load().unwrap())
    };
    let log_in = async |port, user: &str, password: &str| {
        let builder = builder(port).sasl(SaslConfig::digest_md5(user, password.to_owned()));
        with_timeout(builder.connect()).await
    };

    let bob = log_in(proxy.addr().port(), "bob", "bob-s3cret")
        .await
        .unwrap();
    let other_bob = log_in(port, "bob", "bob-s3cret").await.unwrap();
    let eve = log_in(port, "eve", "eve-s3cret").await.unwrap();
    let acl = Acl {
        perms: Perms::ALL,
        id: Id::new("sasl", "bob"),
    };
    bob.create("/bob", "").acl(vec![acl]).await.unwrap();
    let denied = eve.get_data("/bob").await.unwrap_err();
    assert_eq!(denied.code(), Some(ErrorCode::NO_AUTH));

    // Apache ZooKeeper closes a connection that restores its watches before it has logged in.
    let mutex = InterProcessMutex::new(&bob, "/bob/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    for round in 0..3 {
        let (_, watch) = bob.exists("/bob").watch().await.unwrap();
        proxy.refuse(true);
        proxy.disconnect_all();
        until("the client is disconnected", async || {
            !bob.state().is_connected()
        })
        .await;
        other_bob.set_data("/bob", "changed").await.unwrap();
        proxy.refuse(false);
        with_timeout(watch).await;
        assert_eq!(bob.get_data("/bob").await.unwrap().stat.version, round + 1);
        guard.verify().await.unwrap();
    }
    guard.release().await.unwrap();

    let anonymous = async {
        let client = builder(port).connect().await?;
        client.exists("/").await.map(|_| client)
    };
    for (case, result) in [
        ("wrong password", log_in(port, "bob", "eve-s3cret").await),
        // Apache ZooKeeper 3.8.0 would accept the previous user's password from an unknown user.
        ("unknown user", log_in(port, "dan", "dan-s3cret").await),
        ("no credentials", with_timeout(anonymous).await),
    ] {
        let error = result.expect_err(case);
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{case}: {error}");
        assert!(!format!("{error} {error:?}").contains(SECRET), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_client_never_continues_anonymously_on_apache_without_sasl() {
    let (apache, dir) = (Distribution::from_env().unwrap(), TempDir::new().unwrap());
    let server = Server::start(&apache.program(), &Options::default(), dir.path()).unwrap();
    let proxy = Proxy::start(server.addr());
    let builder = Client::builder(proxy.addr().to_string()).unwrap();
    let client = builder.sasl(SaslConfig::digest_md5("bob", "bob-s3cret"));
    let client = client.start().unwrap();
    let third_attempt = until("the client has tried twice", async || proxy.accepted() > 2);
    tokio::select! {
        result = client.create("/anonymous", "").send() => panic!("{result:?}"),
        () = third_attempt => {}
    }
    let mut requests = proxy.requests();
    requests.dedup();
    assert_eq!(requests, [OpCode::SASL]);
    assert!(!client.state().is_connected());
}

const SHELL_COMMANDS: &str = "\
create /bob x sasl:bob:cdrwa
create /carol x x509:CN=carol:cdrwa
create /host x x509:CN=localhost:cdrwa
create -e -s /bob/ephemeral-
set /carol denied
setAcl /host x509:CN=localhost:rwa
getAcl /host
whoami
quit
";

const KAZOO_OUTPUT: &str = "\
x509: /carol
x509 on the unified port: /carol
x509 super user: /bob /carol /host
sasl: /bob
sasl super user: /bob /carol /host
x509 and sasl: /bob /carol
anonymous: SessionClosedRequireSaslError
";

/// Runs [`SHELL_COMMANDS`] in ZooKeeper's shell, and returns the lines that report a result.
fn run_shell(apache: &Distribution, port: u16, flags: &[String]) -> Vec<String> {
    let template = apache.shell(([127, 0, 0, 1], port).into());
    let mut shell = Command::new(template.get_program())
        .args(flags)
        .args(template.get_args())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let commands = SHELL_COMMANDS.as_bytes();
    shell.stdin.take().unwrap().write_all(commands).unwrap();
    let output = shell.wait_with_output().unwrap();
    let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let starts = [
        "Created ",
        "Insufficient ",
        "'",
        ": ",
        "ip:",
        "sasl:",
        "x509:",
    ];
    let lines = output.lines().map(str::to_owned);
    let mut lines: Vec<_> = lines
        .filter(|line| starts.iter().any(|start| line.starts_with(start)))
        .collect();
    // `whoami` lists the identities in no particular order.
    lines.sort();
    lines
}

/// Starts the program of [`testkit::curator`] with JVM flags, which apply to all of its clients.
fn start_curator(flags: &[String]) -> LineProcess {
    let jars = Jars::from_env().curator().unwrap();
    let mut command = Command::new(java::runtime().unwrap());
    command
        .args(java::FAST_STARTUP_FLAGS)
        .args(flags)
        .args(["-cp", &java::class_path(&jars)])
        .arg(java::source("CuratorClients"));
    let mut curator = LineProcess::start("Curator", &mut command).unwrap();
    // Compiling the program can take longer than a reply.
    assert_eq!(curator.recv_timeout(6 * WAIT_TIMEOUT).unwrap(), "ready");
    curator
}

/// Returns the audit records of client requests, without the fields that differ between runs.
fn audit_records(log: &str) -> Vec<String> {
    let records = log
        .lines()
        .filter(|line| line.contains("\tznode=") && line.contains("\tip="));
    let records = records.map(|record| {
        let fields = record.split('\t').skip(1).map(|field| {
            // Users are listed in no particular order, and a lock node's name is random.
            let (key, value) = field.split_once('=').unwrap();
            let mut parts: Vec<_> = value.split("_c_").next().unwrap().split(',').collect();
            parts.sort_unstable();
            format!("{key}={}", parts.join(","))
        });
        fields.collect::<Vec<_>>().join(" ")
    });
    records.collect()
}

#[test]
#[ignore = "needs Apache ZooKeeper, Curator, kazoo, pure-sasl and OpenSSL"]
fn one_secure_configuration_gives_java_and_python_clients_the_same_results_on_both_servers() {
    let (files, apache) = (Credentials::new(), Distribution::from_env().unwrap());
    let stores = files.create_java_stores("ssl.");
    files.issue("carol", "ca", "/CN=carol", "", 2);
    let admin = "/DC=org/O=A,B/CN=admin/emailAddress=a@example.org";
    files.issue("admin", "ca", admin, "", 2);
    let bob = r#"username="bob" password="bob-s3cret""#;
    let jaas = files.jaas("jaas.conf", &[("Server", USERS), ("Client", bob)]);
    let jaas_flag = format!("-D{JAAS_KEY}={jaas}");
    let client_settings = [
        "client.secure=true",
        "clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty",
        "fips-mode=false",
    ];
    let flags = stores.lines().chain(client_settings);
    let mut flags: Vec<_> = flags.map(|flag| format!("-Dzookeeper.{flag}")).collect();
    flags.extend([
        jaas_flag.clone(),
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=error".to_owned(),
    ]);
    let (options, port) = secure_options();
    let options = options.with_lines(&stores).with_lines(
        "client.portUnification=true\n\
         enforce.auth.enabled=true\n\
         enforce.auth.schemes=sasl,x509\n\
         superUser=root\n\
         X509AuthenticationProvider.superUser=\
         1.2.840.113549.1.9.1=#160d61406578616d706c652e6f7267,CN=admin,O=A\\\\,B,DC=org\n\
         audit.enable=true",
    );
    let mut server = Server::new(&options, &files.dir().join("server")).unwrap();
    let mut curator = start_curator(&flags);

    let [theirs, ours] = [apache.program(), Program::built().unwrap()].map(|program| {
        let mut command = server.command(&program).unwrap();
        let (name, is_ours) = match program {
            Program::Ours(_) => ("zk-server", true),
            Program::Apache { .. } => ("Apache", false),
        };
        match is_ours {
            true => command.arg(&jaas_flag),
            false => command.env("JAVA_TOOL_OPTIONS", &jaas_flag),
        };
        server.spawn(command).unwrap();
        server.wait_until_serving().unwrap();
        let secure = format!("localhost:{port}");
        wait_until("the TLS port is open", || {
            std::net::TcpStream::connect(&secure).is_ok()
        });

        let shell = run_shell(&apache, port, &flags);
        let kazoo = Command::new(python::with_kazoo().unwrap())
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_security.py"))
            .args([&server.addr().to_string(), &secure])
            .current_dir(files.dir())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&kazoo.stdout);
        assert_eq!(
            stdout,
            KAZOO_OUTPUT,
            "{name}: {kazoo:?}\n{}",
            server.log_tail()
        );
        for (command, reply) in [
            (&*format!("connect {secure} 30000"), "connected"),
            ("create /bob/curator", "created"),
            ("delete /bob/curator", "deleted"),
            ("create /carol/curator", "failed"),
            ("acquire mutex /bob 30000", "acquired"),
            ("release mutex /bob", "released"),
            ("close", "closed"),
        ] {
            // The name is also the request id, so that a failure says which server it was.
            curator.call(
                &format!("{name} {name} {command}"),
                &format!("{name} {reply}"),
            );
        }
        server.kill();
        fs::remove_dir_all(server.data_dir().join("version-2")).unwrap();
        // Only `zk-server` escapes backslashes in audit records.
        let log = server.log().replace(r"\\", r"\");
        assert!(!is_ours || !log.contains(SECRET), "{log}");
        (shell, audit_records(&log))
    });
    assert_eq!(ours, theirs);
    assert_eq!((ours.0.len(), ours.1.len()), (10, 29));
}
