//! Tests of the AdminServer, the metrics port and the health probes.

use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use serde_json::{Value, json};
use testkit::http::{connect, get, request};
use testkit::raw::RawConnection;
use testkit::wait::wait_until;
use zk_proto::ErrorCode;
use zk_server_lite::{
    HttpConfig, ServerConfig, StartError, Whitelist, ZkEnsemble, ZkServer, ZkServerBuilder, zoo_cfg,
};

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::{Server, block_on};
use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    commands_report_sessions_watches_and_role,
}

fn start(mode: Mode, configure: impl FnOnce(&mut ServerConfig)) -> (Server, SocketAddr) {
    let any_port = "127.0.0.1:0".parse().unwrap();
    let builder = ZkServer::builder().configure(configure);
    let builder = builder.admin_server(any_port).metrics_server(any_port);
    let server = mode.try_start(builder).unwrap();
    let admin = server.admin_addr().unwrap();
    (server, admin)
}

#[track_caller]
fn command(admin: SocketAddr, name: &str) -> Value {
    let (status, body) = get(admin, &format!("/commands/{name}")).unwrap();
    assert_eq!(status, 200, "{name}: {body}");
    serde_json::from_str(&body).unwrap()
}

fn status(address: SocketAddr, path: &str) -> u16 {
    get(address, path).unwrap().0
}

/// Reads until the server closes the connection, and returns what it has sent.
fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    if let Err(error) = stream.read_to_end(&mut received) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    received
}

fn commands_report_sessions_watches_and_role(mode: Mode) {
    let (server, admin) = start(mode, |_| ());
    let (mut client, session) = RawConnection::session(server.addr().unwrap(), 10_000).unwrap();
    client.create_ok("/e\"", b"", 1);
    assert_eq!(client.exists("/e\"", true), ErrorCode::OK);
    let id = session.session_id.0;
    let by_session = json!({ id.to_string(): ["/e\""] });

    let watches = command(admin, "wchc");
    assert_eq!(watches["command"], "watches");
    assert_eq!(watches["session_id_to_watched_paths"], by_session);
    let by_path = &command(admin, "wchp")["path_to_session_ids"];
    assert_eq!(*by_path, json!({ "/e\"": [id] }));
    let dump = command(admin, "dump");
    assert_eq!(dump["session_id_to_ephemeral_paths"], by_session);
    assert_eq!(command(admin, "cons")["connections"][0]["session_id"], id);
    assert_eq!(command(admin, "mntr")["ephemerals_count"], 1);
    let stats = &command(admin, "srvr")["server_stats"];
    assert_eq!(stats["server_state"], mode.name());
    assert_eq!(stats["last_processed_zxid"], mode.zxid(2).0);
    assert_eq!(stats["packets_received"], 3);
    command(admin, "srst");
    let stats = &command(admin, "srvr")["server_stats"];
    assert_eq!(stats["packets_received"], 0);
    command(admin, "stmk?traceMask=%2D7");
    assert_eq!(command(admin, "gtmk")["tracemask"], -7);
    if mode != Mode::Standalone {
        let leader = command(admin, "leader");
        assert_eq!(leader["is_leader"], mode == Mode::Leader);
        assert_eq!(leader["leader_id"], 2);
        assert_eq!(command(admin, "zabstate")["zabstate"], "broadcast");
    }
}

#[test]
fn each_port_serves_only_its_own_paths() {
    let (server, admin) = start(Mode::Standalone, |it| it.http.command_url = "/zk".into());
    let metrics = server.metrics_addr().unwrap();
    for (path, expected) in [
        ("/health/live", [200, 200]),
        ("/health/ready", [200, 200]),
        ("/metrics", [404, 200]),
        ("/zk", [200, 404]),
        ("/zk/ruok", [200, 404]),
        ("/zkruok", [404, 404]),
        ("/commands/ruok", [404, 404]),
    ] {
        assert_eq!(
            [admin, metrics].map(|it| status(it, path)),
            expected,
            "{path}"
        );
    }
    let (_, text) = get(metrics, "/metrics").unwrap();
    assert!(
        text.lines().any(|it| it.starts_with("znode_count 5")),
        "{text}"
    );
    for (line, expected) in [
        ("HEAD /zk/ruok", 200),
        ("PUT /zk/ruok", 405),
        ("HEAD /zk/snap", 405),
    ] {
        assert_eq!(request(admin, line, "Host: localhost").unwrap().0, expected);
    }
}

/// A member takes its role slightly before it serves, and `start` must wait for both.
#[test]
fn every_member_is_ready_as_soon_as_the_ensemble_has_started() {
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..20 {
        let ensemble = block_on(ZkEnsemble::start(3)).unwrap();
        for index in 0..3 {
            // An HTTP request would take long enough to miss the gap.
            let serving = pin!(ensemble.member(index).unwrap().wait_serving());
            assert!(serving.poll(&mut context).is_ready(), "member {index}");
        }
    }
}

#[test]
fn member_without_quorum_is_live_but_not_ready() {
    let builder = ZkEnsemble::builder().members(2).observers(1).http();
    let mut ensemble = block_on(builder.start()).unwrap();
    let leader = block_on(ensemble.wait_for_leader());
    let admin = ensemble.member(leader).unwrap().admin_addr().unwrap();
    assert_eq!(status(admin, "/health/ready"), 200);
    wait_until("the leader lists the observer", || {
        command(admin, "observers")["observers"] == json!([{ "sid": 3 }])
    });

    block_on(ensemble.kill(1 - leader));
    wait_until("the member stops serving", || {
        command(admin, "ruok")["error"].is_string()
    });
    assert_eq!(status(admin, "/health/ready"), 503);
    assert_eq!(status(admin, "/health/live"), 200);
    assert_eq!(command(admin, "monitor")["error"], Value::Null);

    block_on(ensemble.restart(1 - leader)).unwrap();
    wait_until("the member is ready again", || {
        status(admin, "/health/ready") == 200
    });
}

#[test]
fn cve_2017_5637_expensive_and_mutating_commands_obey_the_whitelist() {
    let only_dump = Whitelist::Only(vec!["dump".into()]);
    let (_server, admin) = start(Mode::Standalone, |it| it.four_letter_words = only_dump);
    let names = "watches wchc watches_by_path wchp cons crst stat_reset stmk?traceMask=1";
    for name in names.split(' ') {
        assert_eq!(status(admin, &format!("/commands/{name}")), 403, "{name}");
    }
    assert_eq!(command(admin, "gtmk")["tracemask"], 306);
    assert_eq!(command(admin, "dump")["error"], Value::Null);
}

#[test]
fn requests_from_web_pages_are_refused() {
    let builder = ZkServer::builder().admin_server("0.0.0.0:0".parse().unwrap());
    let builder = builder.configure(|it| it.http.allowed_hosts = vec!["zk.example.com".into()]);
    let server = Mode::Standalone.try_start(builder).unwrap();
    let admin = server.admin_addr().unwrap();
    for (headers, expected) in [
        ("Host: zoo1:8080", 200),
        ("Host: ZK.example.com:8080", 200),
        ("Host: localhost:8080\r\nSec-Fetch-Site: none", 200),
        ("Host: [::1]:8080\r\nSec-Fetch-Site: same-origin", 200),
        ("Host: localhost\r\nSec-Fetch-Site: cross-site", 403),
        ("Host: localhost\r\nSec-Fetch-Site: same-site", 403),
        ("Host: localhost\r\nOrigin: http://example.com", 403),
        ("Host: localhost.example.com", 403),
        ("Host: 127.0.0.1.example.com:8080", 403),
    ] {
        let (status, _) = request(admin, "GET /commands/srst", headers).unwrap();
        assert_eq!(status, expected, "{headers}");
    }
}

#[test]
fn stalled_connections_displace_neither_probes_nor_clients() {
    if !testkit::process::isolate(None) {
        return;
    }
    let hour = Duration::from_secs(3600);
    let (server, admin) = start(Mode::Standalone, |it| it.http.idle_timeout = hour);
    let stall = |_| {
        let mut stream = connect(admin).unwrap();
        stream.write_all(b"GET /commands/dump HT").unwrap();
        stream
    };
    let stalled: Vec<_> = (0..100).map(stall).collect();
    assert_eq!(status(admin, "/health/ready"), 200);
    let mut client = server.client();
    client.create_ok("/a", b"", 0);
    wait_until("the connections above the limit are closed", || {
        let is_open = |stream: &&TcpStream| {
            stream.set_nonblocking(true).unwrap();
            (stream.peek(&mut [0])).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        stalled.iter().filter(is_open).count() == 63
    });
}

#[test]
fn idle_and_oversized_requests_are_disconnected() {
    let timeout = Duration::from_millis(20);
    let (_server, admin) = start(Mode::Standalone, |it| it.http.idle_timeout = timeout);
    for sent in ["", "GET /comm", "GET /health/live HTTP/1.1\r\n\r\n"] {
        let mut stream = connect(admin).unwrap();
        stream.write_all(sent.as_bytes()).unwrap();
        read_until_closed(stream);
    }

    let (_server, admin) = start(Mode::Standalone, |_| ());
    let mut stream = connect(admin).unwrap();
    let oversized = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(20_000));
    stream.write_all(oversized.as_bytes()).unwrap();
    assert!(read_until_closed(stream).starts_with(b"HTTP/1.1 431"));
}

#[test]
fn client_that_never_reads_is_disconnected_while_others_are_served() {
    let timeout = Duration::from_millis(200);
    let (server, admin) = start(Mode::Standalone, |it| it.http.idle_timeout = timeout);
    let mut client = server.client();
    let path = format!("/{}", "x".repeat(200_000));
    assert_eq!(client.exists(&path, true), ErrorCode::NO_NODE);
    let flood = std::thread::spawn(move || {
        let mut stream = connect(admin).unwrap();
        let requests = "GET /commands/wchp HTTP/1.1\r\n\r\n".repeat(1000);
        while stream.write_all(requests.as_bytes()).is_ok() {}
    });
    wait_until("the server disconnects the flooding client", || {
        client.ping();
        flood.is_finished()
    });
    flood.join().unwrap();
}

#[test]
fn stop_closes_connections_and_frees_the_ports() {
    let (server, admin) = start(Mode::Standalone, |_| ());
    let mut client = server.client();
    client.create_ok("/kept", b"", 0);
    let idle = connect(admin).unwrap();
    command(admin, "monitor");
    let stopped = server.stop();
    assert_eq!(read_until_closed(idle), b"");
    let _server = stopped.restart();
    assert_eq!(command(admin, "srvr")["node_count"], 6);
}

#[test]
fn port_in_use_fails_the_start() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let error = block_on(ZkServer::builder().metrics_server(taken).start()).unwrap_err();
    assert_matches!(error, StartError::Listen { address, .. } if address == taken);
}

fn parse(lines: &str) -> Result<ServerConfig, zoo_cfg::ConfigErrors> {
    zoo_cfg::parse(&format!("dataDir=/data\nclientPort=0\n{lines}")).config
}

#[test]
fn ports_open_only_if_configured_and_default_to_loopback() {
    let prometheus = "metricsProvider.className=\
        org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider";
    for (lines, admin, metrics) in [
        ("", None, None),
        ("admin.enableServer=true", Some("127.0.0.1:8080"), None),
        ("admin.serverPort=9", Some("127.0.0.1:9"), None),
        ("admin.serverAddress=0.0.0.0", Some("0.0.0.0:8080"), None),
        ("admin.enableServer=false\nadmin.serverPort=9", None, None),
        ("metricsProvider.httpPort=9", None, None),
        (prometheus, None, Some("127.0.0.1:7000")),
        (
            &format!("{prometheus}\nmetricsProvider.httpsPort=9"),
            None,
            None,
        ),
    ] {
        let HttpConfig {
            admin_address,
            metrics_address,
            ..
        } = parse(lines).unwrap().http;
        let expected = [admin, metrics].map(|it| it.map(|it| it.parse().unwrap()));
        assert_eq!([admin_address, metrics_address], expected, "{lines}");
    }
    for line in [
        "admin.forcehttps=true",
        "metricsProvider.httpsport=9",
        "metricsProvider.ssl.needClientAuth=true",
        "metricsProvider.ssl.ocsp=true\nmetricsProvider.httpsPort=9",
        "admin.ssl.crl.location=crl.pem",
        "metricsProvider.crl.location=crl.pem",
        "admin.commandURL=/<b>",
        "metricsProvider.ssl.keyStore.password=hunter2",
    ] {
        let error = parse(&format!("admin.serverPort=9\n{prometheus}\n{line}")).unwrap_err();
        let error = error.to_string();
        assert!(
            error.starts_with("line 5") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn https_settings_that_cannot_be_honored_stop_the_start() {
    for (lines, expected) in [
        ("admin.forceHttps=true", "ssl.quorum.keyStore.location"),
        ("admin.portUnification=true", "ssl.quorum.keyStore.location"),
        ("admin.needClientAuth=true", "admin.forceHttps=true"),
    ] {
        let mut config = parse(&format!("admin.serverPort=0\n{lines}")).unwrap();
        config.data_dir = None;
        let error = block_on(ZkServerBuilder::from_config(config).start()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
#[ignore = "slow: waits for the disk's deadline"]
fn liveness_fails_while_the_disk_hangs() {
    let stall = |kind| {
        let (disk, dir) = (FailingDisk::default(), tempfile::tempdir().unwrap());
        let builder = ZkServer::builder().admin_server("127.0.0.1:0".parse().unwrap());
        let builder = builder.data_dir(dir.path()).on_disk(Arc::new(disk.clone()));
        let builder = builder.configure(|it| (it.pre_alloc_kb, it.snap_count) = (0, 2));
        let server = Mode::Standalone.try_start(builder).unwrap();
        disk.stall(kind, FileOp::Fsync);
        let mut client = RawConnection::open(server.addr().unwrap()).unwrap();
        if kind == FileKind::Log {
            client
                .send_attach(10_000, Default::default(), &[0; 16])
                .unwrap();
        } else {
            client = server.client();
            (0..10).for_each(|_| _ = client.create("/n", b"", 2));
        }
        disk.wait_until_stalled();
        (server, disk, dir)
    };
    for (server, disk, _dir) in [FileKind::Log, FileKind::Snapshot].map(stall) {
        let admin = server.admin_addr().unwrap();
        wait_until("liveness fails", || status(admin, "/health/live") == 503);
        assert_eq!(status(admin, "/health/ready"), 503);
        disk.resume();
        wait_until("liveness recovers", || status(admin, "/health/live") == 200);
    }
}

#[test]
fn secrets_never_appear_in_replies() {
    let lines = "admin.serverPort=0\nssl.keyStore.password=hunter2\nunknown=hunter2\nhunter2\n\
        zookeeper.DigestAuthenticationProvider.superDigest=super:hunter2\n\
        zkServerLite.sessionSecret=hunter2hunter2hunter2\n";
    let mut config = parse(lines).unwrap();
    (config.data_dir, config.client_address) = (None, None);
    let server = block_on(ZkServerBuilder::from_config(config).start()).unwrap();
    for name in ["initial_configuration", "system_properties"] {
        let reply = command(server.admin_addr().unwrap(), name).to_string();
        assert!(reply.contains("admin.serverPort") && reply.contains("<redacted>"));
        assert!(!reply.contains("hunter2"), "{reply}");
    }
}
