//! Compares the AdminServer's status codes, field names and JSON types with Apache ZooKeeper's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde_json::Value;
use testkit::apache::Distribution;
use testkit::http::get;
use testkit::options::{Options, config_path};
use testkit::ports::reserve_loopback_port;
use testkit::process::{Cluster, Program, Server};
use testkit::raw::RawConnection;
use testkit::wait::wait_until;
use zk_proto::ErrorCode;
use zk_server_lite::{ZkServer, ZkServerBuilder, zoo_cfg};

const NAMES: &str = "configuration conf config connections cons dirs dump environment env envi \
    get_trace_mask gtmk hash initial_configuration icfg is_read_only isro last_snapshot lsnp \
    leader lead monitor mntr observers obsr ruok server_stats srvr stats stat system_properties \
    sysp voting_view watch_summary wchs watches wchc watches_by_path wchp zabstate unknown \
    set_trace_mask stmk?traceMask=x stmk?traceMask=306 connection_stat_reset crst stat_reset srst \
    observer_connection_stat_reset orst";

/// Parts of the lines of Apache ZooKeeper's shapes that this server lacks, as documented.
const OMITTED: [&str; 4] = [
    "initial_configuration: null",
    "fsync_threshold_exceed_count",
    "reachable",
    "os.memory.",
];

/// The status and the shape of each reply, by scenario and command.
type Shapes = BTreeMap<String, (u16, BTreeSet<String>)>;

/// Adds a line with the path and the type of each value. Numeric keys are ids, so they become `*`.
fn describe(path: &str, value: &Value, shape: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                let key = key.parse::<i64>().map_or(key.as_str(), |_| "*");
                describe(&format!("{path}/{key}"), value, shape);
            }
            "object"
        }
        Value::Array(items) => {
            for item in items {
                describe(&format!("{path}[]"), item, shape);
            }
            "array"
        }
        Value::String(text) if ["/command", "/error"].contains(&path) => text,
        Value::String(_) => "string",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "integer",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    shape.insert(format!("{path}: {kind}"));
}

fn record(scenario: &str, admin: SocketAddr, shapes: &mut Shapes) {
    for name in NAMES.split(' ') {
        let (status, body) = get(admin, &format!("/commands/{name}")).unwrap();
        let mut shape = BTreeSet::new();
        // Apache ZooKeeper 3.8 fails on `monitor` without a quorum.
        if status != 500 {
            describe("", &serde_json::from_str(&body).unwrap(), &mut shape);
            shapes.insert(format!("{scenario} {name}"), (status, shape));
        }
    }
}

fn record_with_session(server: &mut Server, admin: SocketAddr, shapes: &mut Shapes) {
    server.wait_until_serving().unwrap();
    let mut mode = None;
    wait_until("the AdminServer reports a mode", || {
        let body = get(admin, "/commands/srvr").unwrap_or_default().1;
        let reply: Value = serde_json::from_str(&body).unwrap_or_default();
        mode = (reply["server_stats"]["server_state"].as_str()).map(str::to_owned);
        mode.is_some()
    });
    let (mut client, _) = RawConnection::session(server.addr(), 10_000).unwrap();
    let mode = mode.unwrap();
    assert_eq!(client.create(&format!("/{mode}"), b"", 1), ErrorCode::OK);
    assert_eq!(client.exists(&format!("/{mode}"), true), ErrorCode::OK);
    record(&mode, admin, shapes);
    client.close();
}

pub(crate) fn start(server: &mut Server, program: &Program) -> SocketAddr {
    let admin = reserve_loopback_port().unwrap();
    server.options = server.options.clone().set("admin.serverPort", admin.port());
    server.spawn(server.command(program).unwrap()).unwrap();
    admin
}

fn observe(program: &Program) -> Shapes {
    let options = Options::empty().with_lines(
        "tickTime=500\ninitLimit=20\nsyncLimit=10\n4lw.commands.whitelist=*\n\
         admin.enableServer=true\nadmin.serverAddress=127.0.0.1",
    );
    let (dir, mut shapes) = (tempfile::tempdir().unwrap(), Shapes::new());
    let mut standalone = Server::new(&options, &dir.path().join("standalone")).unwrap();
    let admin = start(&mut standalone, program);
    record_with_session(&mut standalone, admin, &mut shapes);
    standalone.kill();

    let mut cluster = Cluster::new(&options, dir.path(), 2, 0).unwrap();
    let first = start(&mut cluster.members[0], program);
    wait_until("the AdminServer responds", || {
        get(first, "/commands/ruok").is_ok_and(|(status, _)| status == 200)
    });
    record("no quorum", first, &mut shapes);
    let second = start(&mut cluster.members[1], program);
    for (member, admin) in cluster.members.iter_mut().zip([first, second]) {
        record_with_session(member, admin, &mut shapes);
    }
    shapes
}

#[test]
#[ignore = "needs Java and Apache ZooKeeper"]
fn commands_match_apache() {
    let apache = Distribution::from_env().unwrap().with_admin_server();
    let apache = apache.program();
    let (expected, actual) = (observe(&apache), observe(&Program::built().unwrap()));
    assert!(expected.contains_key("leader ruok") && expected.contains_key("follower ruok"));
    let mut differences = Vec::new();
    for (name, (expected_status, expected)) in &expected {
        let (status, actual) = &actual[name];
        assert_eq!(status, expected_status, "{name}");
        // The servers have different sets of metrics and properties, but must agree on the types.
        let is_open_ended = ["/command: monitor", "/command: system_properties"];
        let is_open_ended = is_open_ended.iter().any(|line| expected.contains(*line));
        for line in expected.difference(actual) {
            let path = line.split_inclusive(": ").next().unwrap();
            let is_omitted = match is_open_ended {
                true => !actual.iter().any(|other| other.starts_with(path)),
                false => OMITTED.iter().any(|part| line.contains(part)),
            };
            if !is_omitted {
                differences.push(format!("{name}: missing {line}"));
            }
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[tokio::test]
#[ignore = "needs curl"]
async fn both_ports_serve_https_and_verify_client_certificates() {
    let issuers = [ZkServer::builder().tls(), ZkServer::builder().tls()];
    let [issuer, other] = issuers.map(ZkServerBuilder::start);
    let (issuer, other) = (issuer.await.unwrap(), other.await.unwrap());
    let (ours, theirs) = (
        issuer.certificates().unwrap(),
        other.certificates().unwrap(),
    );
    let [root, client, foreign] = [(ours, "root"), (ours, "client"), (theirs, "root")]
        .map(|(ca, name)| config_path(ca.issue(name).unwrap()));
    let (ca, key) = (
        config_path(ours.ca_file()),
        config_path(ours.issue("zk").unwrap()),
    );
    let start = async |lines: &str| {
        let parsed = zoo_cfg::parse(&format!(
            "dataDir=/unused\nclientPort=0\nX509AuthenticationProvider.superUser=CN=root\n\
             ssl.quorum.keyStore.location={key}\n\
             metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider\n\
             metricsProvider.ssl.keyStore.location={key}\nmetricsProvider.ssl.trustStore.location={ca}\n\
             admin.serverPort=0\nmetricsProvider.httpsPort=0\n{lines}"
        ));
        assert_eq!(parsed.warnings, []);
        let mut config = parsed.config.unwrap();
        config.data_dir = None;
        ZkServerBuilder::from_config(config).start().await.unwrap()
    };
    // The status is 000 if there is no HTTP response.
    let status = |url: String, certificate: Option<&String>| {
        let mut curl = std::process::Command::new("curl");
        curl.args([
            "-s",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
        ]);
        curl.args(["-H", "Authorization: x509", "--cacert", &ca, &url]);
        curl.args(certificate.into_iter().flat_map(|file| ["--cert", file]));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let strict = start(&format!(
        "admin.forceHttps=true\nadmin.needClientAuth=true\nssl.quorum.trustStore.location={ca}"
    ))
    .await;
    let lenient =
        start("admin.portUnification=true\nmetricsProvider.ssl.need.client.auth=false").await;
    let [admin, metrics] = [ZkServer::admin_addr, ZkServer::metrics_tls_addr];
    // The statuses for plaintext, and for HTTPS with no certificate and with each of the three.
    for (server, port, path, expected) in [
        (&strict, admin, "commands/ruok", "000 000 000 200 200"),
        (&strict, admin, "commands/snapshot", "000 000 000 403 200"),
        (&strict, metrics, "metrics", "000 000 000 200 200"),
        (&lenient, admin, "commands/ruok", "200 200 200 200 200"),
        (&lenient, admin, "commands/snapshot", "403 403 403 403 403"),
        (&lenient, metrics, "metrics", "000 200 000 200 200"),
    ] {
        let url = |scheme| format!("{scheme}://{}/{path}", port(server).unwrap());
        let https =
            [None, Some(&foreign), Some(&client), Some(&root)].map(|it| status(url("https"), it));
        assert_eq!(
            format!("{} {}", status(url("http"), None), https.join(" ")),
            expected,
            "{path}"
        );
    }
}
