//! End-to-end tests for the settings in `zoo.cfg`.
//!
//! Each test checks that a setting has an observable effect on clients, the data directory or the
//! operating system.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use testkit::options::config_path;
use testkit::raw::{self, RawConnection, create, four_letter};
use testkit::wait::wait_until;
use zk_proto::session::{AddWatchMode, MultiOp, MultiRequest};
use zk_proto::{ErrorCode, OpCode, Perms, Xid};
use zk_server_lite::storage::format::Disk;
use zk_server_lite::{StartError, ZkServerBuilder, zoo_cfg};

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::{Server, mntr};
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::{Calls, assert_contains, word};

in_every_mode! {
    default_session_timeout_limits_are_derived_from_tick_time,
    #[cfg_attr(target_os = "macos", ignore = "needs 127.0.0.9")]
    server_binds_only_to_configured_client_port_and_address,
    wildcard_address_accepts_ipv4_and_ipv6_clients,
    pending_connections_are_limited_by_listen_backlog #[ignore = "slow"],
    per_ip_and_global_connection_limits_reject_excess_connections,
    connection_is_closed_if_handshake_times_out,
    jute_maxbuffer_limits_request_size,
    jute_maxbuffer_extrasize_limits_transaction_size,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    client_sockets_use_tcp_keepalive_only_if_configured,
    whitelist_restricts_four_letter_words,
    snapshot_is_taken_when_snap_count_or_size_limit_is_reached,
    pre_alloc_size_controls_log_preallocation,
    txn_log_rolls_over_when_size_limit_is_exceeded,
    force_sync_controls_whether_writes_are_fsynced,
    data_log_dir_separates_logs_from_snapshots,
    server_recovers_without_snapshot_if_trust_empty_is_set,
    snapshot_compression_method_selects_file_format,
    autopurge_retains_configured_number_of_snapshots,
    ttl_nodes_require_extended_types_enabled,
    create_fails_when_hard_quota_is_exceeded_and_enforcement_is_enabled,
    auth_settings_can_bypass_acls_or_disable_digest_auth,
    global_outstanding_limit_throttles_writes,
    multi_read_max_ops_limits_the_reads_in_one_request,
    watcher_is_disconnected_when_max_unsent_bytes_is_exceeded #[ignore = "slow"],
    container_settings_control_cleanup_of_empty_containers,
}

/// A test server that is configured with `zoo.cfg` settings.
///
/// It uses a temporary data directory and can run on a disk that injects faults.
struct TestServer {
    mode: Mode,
    inner: Option<Server>,
    dir: tempfile::TempDir,
    disk: Option<FailingDisk>,
}

impl TestServer {
    fn new(mode: Mode, lines: &str) -> Self {
        Self::with_disk(mode, None, lines)
    }

    fn with_disk(mode: Mode, disk: Option<FailingDisk>, lines: &str) -> Self {
        let mut server = Self {
            mode,
            inner: None,
            dir: tempfile::tempdir().unwrap(),
            disk,
        };
        server.start(lines).unwrap();
        server
    }

    fn start(&mut self, lines: &str) -> Result<(), StartError> {
        self.inner = None;
        let text = format!(
            "tickTime=500\ndataDir={}\nclientPort=0\nclientPortAddress=127.0.0.1\n4lw.commands.whitelist=*\n{lines}\n",
            config_path(self.dir.path())
        );
        let parsed = zoo_cfg::parse(&text);
        let mut warnings = parsed.warnings.iter();
        // Tests may override the defaults above.
        let is_duplicate_key =
            |warning: &zoo_cfg::ConfigWarning| warning.to_string().contains("overridden by");
        assert!(warnings.all(is_duplicate_key), "{:?}", parsed.warnings);
        let mut builder = ZkServerBuilder::from_config(parsed.config.unwrap());
        if let Some(disk) = &self.disk {
            builder = builder.on_disk(Arc::new(disk.clone()));
        }
        self.inner = Some(self.mode.try_start(builder)?);
        Ok(())
    }

    fn address(&self) -> SocketAddr {
        self.inner.as_ref().unwrap().addr().unwrap()
    }

    fn client(&self) -> RawConnection {
        RawConnection::session(self.address(), 10_000).unwrap().0
    }

    /// Returns the names and sizes of the data files whose names start with `prefix`.
    fn file_sizes(&self, prefix: &str) -> Vec<(String, u64)> {
        let dir = self.dir.path().join("version-2");
        let size = |name: String| {
            // The server may have deleted the file since it was listed.
            let data = std::fs::metadata(dir.join(&name)).ok()?;
            Some((name, data.len()))
        };
        let names = zk_server_lite::storage::format::RealDisk
            .list(&dir)
            .unwrap();
        let names = names.into_iter().filter(|name| name.starts_with(prefix));
        names.filter_map(size).collect()
    }

    fn mntr(&self, key: &str) -> u64 {
        mntr(self.address(), key)
    }
}

fn write_30_kib(server: &TestServer) {
    let mut client = server.client();
    for number in 0..30 {
        let path = format!("/n{number}");
        client.create_ok(&path, &[7; 1024], 0);
    }
}

/// Creates a node whose ACL grants read access only to a different user.
fn create_protected_node(client: &mut RawConnection, path: &str) {
    let mut request = create(path, b"secret", 0);
    request.acl = Some(vec![request::acl(Perms::READ, "digest", "other:user")]);
    client.ok(OpCode::CREATE, &request);
}

fn default_session_timeout_limits_are_derived_from_tick_time(mode: Mode) {
    for (lines, limits) in [
        // The defaults are 2 and 20 ticks.
        ("", [1000, 10_000]),
        ("tickTime=200", [400, 4000]),
        (
            "minSessionTimeout=1500\nmaxSessionTimeout=7000",
            [1500, 7000],
        ),
        ("minSessionTimeout=-1", [1000, 10_000]),
    ] {
        let server = TestServer::new(mode, lines);
        let open = |ms| RawConnection::session(server.address(), ms).unwrap().1;
        assert_eq!([0, 1_000_000].map(|ms| open(ms).timeout), limits, "{lines}");
    }
}

fn server_binds_only_to_configured_client_port_and_address(mode: Mode) {
    // Start and drop a server to find a free port.
    let port = TestServer::new(mode, "").address().port();
    let server = TestServer::new(
        mode,
        &format!("clientPort={port}\nclientPortAddress=127.0.0.9"),
    );
    assert_eq!(server.address().to_string(), format!("127.0.0.9:{port}"));
    assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    assert_eq!(word(server.address(), "ruok"), "imok");
}

/// Apache ZooKeeper also accepts IPv6 clients on `0.0.0.0`, because Java sockets are dual-stack by
/// default.
fn wildcard_address_accepts_ipv4_and_ipv6_clients(mode: Mode) {
    let server = TestServer::new(mode, "clientPortAddress=0.0.0.0");
    let port = server.address().port();
    let loopbacks: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    for loopback in loopbacks {
        if std::net::TcpListener::bind((loopback, 0)).is_err() {
            eprintln!("skipping {loopback}: address is not available on this machine");
            continue;
        }
        assert_eq!(word(SocketAddr::new(loopback, port), "ruok"), "imok");
    }
    // An IPv4 client is reported by its IPv4 address, not the IPv4-mapped IPv6 address.
    let address = SocketAddr::new(loopbacks[0], port);
    assert_contains(&word(address, "cons"), "/127.0.0.1:");
}

fn pending_connections_are_limited_by_listen_backlog(mode: Mode) {
    let count_connected = |lines: &str| {
        let server = TestServer::new(mode, lines);
        let paused = server.inner.as_ref().unwrap().pause();
        wait_until("the server stops accepting connections", || {
            paused.triggered()
        });
        let connect = |_| {
            let timeout = Duration::from_millis(100);
            TcpStream::connect_timeout(&server.address(), timeout).ok()
        };
        let streams: Vec<_> = (0..12).map(connect).collect();
        streams.iter().flatten().count()
    };
    assert_eq!(count_connected(""), 12);
    // The kernel may queue slightly more connections than the configured backlog.
    assert!((2..=5).contains(&count_connected("clientPortListenBacklog=2")));
}

fn per_ip_and_global_connection_limits_reject_excess_connections(mode: Mode) {
    for key in ["maxClientCnxns", "maxCnxns"] {
        let server = TestServer::new(mode, &format!("{key}=2"));
        let clients = (server.client(), server.client());
        RawConnection::open(server.address())
            .unwrap()
            .expect_closed();
        drop(clients);
        wait_until("the server accepts connections again", || {
            word(server.address(), "ruok") == "imok"
        });
    }
}

fn connection_is_closed_if_handshake_times_out(mode: Mode) {
    let server = TestServer::new(mode, "nio.sessionlessCnxnTimeout=100");
    RawConnection::open(server.address())
        .unwrap()
        .expect_closed();
    // The timeout also applies to the connection that sends `mntr`, so the count may exceed 1.
    wait_until("mntr counts the expired connection", || {
        let report = four_letter(server.address(), "mntr").unwrap_or_default();
        let mut lines = report.lines();
        let count =
            lines.find_map(|line| line.strip_prefix("zk_sessionless_connections_expired\t"));
        count.is_some_and(|count| count != "0")
    });
}

fn jute_maxbuffer_limits_request_size(mode: Mode) {
    let server = TestServer::new(mode, "jute.maxbuffer=1000");
    let mut client = server.client();
    let empty_request = create("/n", b"", 0);
    let overhead = raw::request(Xid(1), OpCode::CREATE, &empty_request).len() - 4;
    let max_data = vec![7; 1000 - overhead];
    client.create_ok("/n", &max_data, 0);
    let mut oversized = max_data;
    oversized.push(7);
    client.post(OpCode::CREATE, &create("/m", &oversized, 0));
    client.expect_closed();
}

fn jute_maxbuffer_extrasize_limits_transaction_size(mode: Mode) {
    // The server replaces each `auth` ACL entry with the client's five identities, so the
    // transaction is much larger than the request.
    let run_multi = |lines: &str| {
        let server = TestServer::new(mode, &format!("jute.maxbuffer=1000\n{lines}"));
        let mut client = server.client();
        for number in 0..5 {
            let auth_result = client.log_in(&format!("user{number}:secret"));
            assert_eq!(auth_result, Some(ErrorCode::OK));
        }
        let mut request = create("/n", b"", 2);
        request.acl = Some(vec![request::acl(Perms::ALL, "auth", "")]);
        let ops = vec![MultiOp::Create(request); 12];
        let code = client.code(OpCode::MULTI, &MultiRequest { ops });
        (code, server.mntr("znode_count"))
    };
    assert_eq!(run_multi("").0, ErrorCode::MARSHALLING_ERROR);
    let (code, nodes) = run_multi("jute.maxbuffer.extrasize=2000");
    assert_eq!(code, ErrorCode::MARSHALLING_ERROR);
    let result = run_multi("jute.maxbuffer.extrasize=4000");
    assert_eq!(result, (ErrorCode::OK, nodes + 12));
}

fn client_sockets_use_tcp_keepalive_only_if_configured(mode: Mode) {
    let has_keepalive_timer = |lines: &str| {
        let server = TestServer::new(mode, lines);
        let client = server.client();
        let port = |address: SocketAddr| format!("0100007F:{:04X}", address.port());
        let (server_addr, client_addr) = (
            port(server.address()),
            port(client.stream.local_addr().unwrap()),
        );
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let fields = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>())
            .find(|fields| fields[1] == server_addr && fields[2] == client_addr)
            .unwrap();
        // Field 5 starts with the type of the active timer; 2 is keepalive.
        fields[5].starts_with("02:")
    };
    assert!(has_keepalive_timer("clientTcpKeepAlive=true"));
    assert!(!has_keepalive_timer(""));
}

fn whitelist_restricts_four_letter_words(mode: Mode) {
    let server = TestServer::new(mode, "4lw.commands.whitelist=ruok, isro");
    assert_eq!(word(server.address(), "isro"), "rw");
    assert_contains(&word(server.address(), "mntr"), "not in the whitelist");
}

fn snapshot_is_taken_when_snap_count_or_size_limit_is_reached(mode: Mode) {
    let server = TestServer::new(mode, "");
    write_30_kib(&server);
    assert_eq!(server.file_sizes("snapshot.").len(), 1);
    for line in ["snapCount=20", "snapSizeLimitInKb=20"] {
        let server = TestServer::new(mode, line);
        write_30_kib(&server);
        wait_until(line, || server.file_sizes("snapshot.").len() > 1);
    }
}

fn pre_alloc_size_controls_log_preallocation(mode: Mode) {
    let server = TestServer::new(mode, "preAllocSize=64");
    let is_preallocated =
        || server.file_sizes("next-log.spare") == [("next-log.spare".to_owned(), 65_536)];
    wait_until("a 64 KiB segment is preallocated", is_preallocated);
    let mut client = server.client();
    wait_until("the log uses the preallocated segment", || {
        client.set("/", b"x");
        server
            .file_sizes("log.")
            .iter()
            .any(|(_, size)| *size == 65_536)
    });
    let server = TestServer::new(mode, "preAllocSize=0");
    server.client();
    assert_eq!(server.file_sizes("next-log"), []);
    assert!(server.file_sizes("log.")[0].1 < 1000);
}

fn txn_log_rolls_over_when_size_limit_is_exceeded(mode: Mode) {
    let server = TestServer::new(mode, "txnLogSizeLimitInKb=10");
    write_30_kib(&server);
    let logs = server.file_sizes("log.");
    // With or without preallocation, the log rolls over after the entry that exceeds the limit.
    assert!(logs.len() >= 3, "{logs:?}");
}

fn force_sync_controls_whether_writes_are_fsynced(mode: Mode) {
    for (line, expect_fsync) in [("forceSync=yes", true), ("forceSync=no", false)] {
        let disk = FailingDisk::default();
        let server = TestServer::with_disk(mode, Some(disk.clone()), line);
        let before = disk.memory.sync_count();
        write_30_kib(&server);
        assert_eq!(
            disk.memory.sync_count() >= before + 30,
            expect_fsync,
            "{line}"
        );
    }
}

fn data_log_dir_separates_logs_from_snapshots(mode: Mode) {
    let logs = tempfile::tempdir().unwrap();
    let server = TestServer::new(mode, &format!("dataLogDir={}", config_path(&logs)));
    server.client();
    assert_eq!(server.file_sizes("log."), []);
    assert_eq!(server.file_sizes("snapshot.").len(), 1);
    let first_log = format!("version-2/log.{:x}", mode.zxid(1).0);
    assert!(logs.path().join(first_log).exists());
}

fn server_recovers_without_snapshot_if_trust_empty_is_set(mode: Mode) {
    let mut server = TestServer::new(mode, "");
    assert_eq!(server.client().create("/a", b"", 0), ErrorCode::OK);
    server.inner = None;
    // This leaves what ZooKeeper 3.4 writes.
    for name in ["snapshot.0", "txnLogState", "txnLogToken"] {
        std::fs::remove_file(server.dir.path().join("version-2").join(name)).unwrap();
    }
    let error = server.start("").unwrap_err().to_string();
    assert!(error.contains("snapshot.trust.empty=true"), "{error}");
    // Recovery writes a snapshot, so the setting is needed only once.
    for lines in ["snapshot.trust.empty=true", ""] {
        server.start(lines).unwrap();
        assert!(server.client().get("/a").is_some(), "{lines}");
    }
}

fn snapshot_compression_method_selects_file_format(mode: Mode) {
    let magic = |server: &TestServer, name: &str| {
        let path = server.dir.path().join("version-2").join(name);
        std::fs::read(path).unwrap()[..4].to_vec()
    };
    for (method, name, expected_magic) in [
        ("", "snapshot.0", b"ZKSN"),
        ("gz", "snapshot.0.gz", b"\x1f\x8b\x08\0"),
        ("snappy", "snapshot.0.snappy", b"\x82SNA"),
    ] {
        let server = TestServer::new(mode, &format!("snapshot.compression.method={method}"));
        assert_eq!(magic(&server, name), expected_magic);
    }
}

fn autopurge_retains_configured_number_of_snapshots(mode: Mode) {
    let mut server = TestServer::new(mode, "snapCount=4");
    let mut client = server.client();
    let mut created = 0;
    wait_until("at least 8 snapshots exist", || {
        created += 1;
        let path = format!("/n{created}");
        client.create_ok(&path, b"", 0);
        server.file_sizes("snapshot.").len() >= 8
    });
    let lines = "autopurge.purgeInterval=1\nautopurge.snapRetainCount=5";
    server.start(lines).unwrap();
    wait_until("old snapshots are purged", || {
        server.file_sizes("snapshot.").len() == 5
    });
    assert!(server.client().get("/n1").is_some());
}

#[test]
fn scrub_interval_sets_how_soon_damage_is_found() {
    let server = TestServer::new(Mode::Standalone, "zkServerLite.scrubIntervalMs=5");
    let snapshot = server.dir.path().join("version-2/snapshot.0");
    std::fs::remove_file(&snapshot).unwrap();
    wait_until("a new snapshot is written", || snapshot.exists());
}

fn ttl_nodes_require_extended_types_enabled(mode: Mode) {
    let request = request::create_ttl("/t", 5, 100_000);
    for (line, expected) in [
        ("extendedTypesEnabled=true", ErrorCode::OK),
        ("", ErrorCode::UNIMPLEMENTED),
    ] {
        let (_server, mut client) = TestServer::new(mode, line).into_client();
        let code = client.code(OpCode::CREATE_TTL, &request);
        assert_eq!(code, expected, "{line}");
    }
}

fn create_fails_when_hard_quota_is_exceeded_and_enforcement_is_enabled(mode: Mode) {
    for (line, expected) in [
        ("enforceQuota=true", ErrorCode::QUOTA_EXCEEDED),
        ("", ErrorCode::OK),
    ] {
        let (_server, mut client) = TestServer::new(mode, line).into_client();
        let limits = "count=-1,bytes=-1,byteHardLimit=-1,countHardLimit=2";
        for (path, data) in [
            ("/q", ""),
            ("/zookeeper/quota/q", ""),
            ("/zookeeper/quota/q/zookeeper_limits", limits),
            ("/zookeeper/quota/q/zookeeper_stats", "count=1,bytes=0"),
            ("/q/one", ""),
        ] {
            client.create_ok(path, data.as_bytes(), 0);
        }
        assert_eq!(client.create("/q/two", b"", 0), expected, "{line}");
    }
}

impl TestServer {
    /// Connects a client and returns both the server and the client. The caller must keep the
    /// server alive while it uses the client.
    fn into_client(self) -> (Self, RawConnection) {
        let client = self.client();
        (self, client)
    }
}

fn auth_settings_can_bypass_acls_or_disable_digest_auth(mode: Mode) {
    let read = request::read("/s", false);
    // The digest of `super:secret`.
    let super_user = "DigestAuthenticationProvider.superDigest=super:lK75jTNcA+U9vtVEw5vB51mj/w4=";
    let (_server, mut client) = TestServer::new(mode, super_user).into_client();
    create_protected_node(&mut client, "/s");
    assert_eq!(client.code(OpCode::GET_DATA, &read), ErrorCode::NO_AUTH);
    assert_eq!(client.log_in("super:wrong"), Some(ErrorCode::OK));
    assert_eq!(client.code(OpCode::GET_DATA, &read), ErrorCode::NO_AUTH);
    assert_eq!(client.log_in("super:secret"), Some(ErrorCode::OK));
    assert_eq!(client.code(OpCode::GET_DATA, &read), ErrorCode::OK);

    let (_server, mut client) = TestServer::new(mode, "skipACL=yes").into_client();
    create_protected_node(&mut client, "/s");
    assert_eq!(client.code(OpCode::GET_DATA, &read), ErrorCode::OK);

    let line = "DigestAuthenticationProvider.enabled=false";
    let (_server, mut client) = TestServer::new(mode, line).into_client();
    assert_eq!(client.log_in("a:b"), Some(ErrorCode::AUTH_FAILED));
    client.expect_closed();
}

fn multi_read_max_ops_limits_the_reads_in_one_request(mode: Mode) {
    let (_server, mut client) = TestServer::new(mode, "multiRead.maxOps=2").into_client();
    for (count, expected) in [(3, ErrorCode::BAD_ARGUMENTS), (2, ErrorCode::OK)] {
        let ops = vec![MultiOp::GetData(request::read("/", false)); count];
        let code = client.code(OpCode::MULTI_READ, &MultiRequest { ops });
        assert_eq!(code, expected, "{count}");
    }
}

fn global_outstanding_limit_throttles_writes(mode: Mode) {
    for (line, outstanding) in [("globalOutstandingLimit=10", 11), ("", 40)] {
        let disk = FailingDisk::default();
        let server =
            TestServer::with_disk(mode, Some(disk.clone()), &format!("preAllocSize=0\n{line}"));
        let (mut writer, mut bystander) = (server.client(), server.client());
        disk.stall(FileKind::Log, FileOp::Fsync);
        for round in 0..2 {
            let mut frames = bytes::BytesMut::new();
            for number in round * 20..round * 20 + 20 {
                let request = create("/n", b"", 2);
                frames.unsplit(raw::request(Xid(number), OpCode::CREATE, &request));
            }
            writer.send_bytes(&frames).unwrap();
            if round == 0 {
                wait_until("the first batch is outstanding", || {
                    server.mntr("outstanding_requests") == outstanding.min(20)
                });
            }
        }
        // Give the server time to read more requests, in case it ignores the limit.
        (0..100).for_each(|_| bystander.ping());
        if outstanding == 40 {
            wait_until("all requests are outstanding", || {
                server.mntr("outstanding_requests") == 40
            });
        }
        assert_eq!(server.mntr("outstanding_requests"), outstanding, "{line}");
        disk.resume();
        for number in 0..40 {
            assert_eq!(writer.reply().unwrap().header.xid.0, number);
        }
    }
}

fn watcher_is_disconnected_when_max_unsent_bytes_is_exceeded(mode: Mode) {
    let server = TestServer::new(mode, "zkServerLite.maxUnsentBytes=1000000");
    let (mut non_reader, mut writer) = (server.client(), server.client());
    let watch_root = request::add_watch("/", AddWatchMode::PERSISTENT_RECURSIVE);
    non_reader.ok(OpCode::ADD_WATCH, &watch_root);
    let path = format!("/{}", "x".repeat(100_000));
    writer.create_ok(&path, b"", 0);
    wait_until("the server closes the non-reading connection", || {
        assert_eq!(writer.set(&path, b""), ErrorCode::OK);
        server.mntr("num_alive_connections") == 2
    });
}

fn container_settings_control_cleanup_of_empty_containers(mode: Mode) {
    let start_with = |lines: &str| {
        let lines = format!("znode.container.checkIntervalMs=30\n{lines}");
        TestServer::new(mode, &lines).into_client()
    };
    let create_container = |client: &mut RawConnection, path: &str| {
        client.ok(OpCode::CREATE_CONTAINER, &create(path, b"", 4));
    };
    let create_and_delete_child = |client: &mut RawConnection, path: &str| {
        let child = format!("{path}/child");
        client.create_ok(&child, b"", 0);
        assert_eq!(client.delete(&child), ErrorCode::OK);
    };
    // By default, an empty container is deleted only if it once had a child.
    let (_server, mut client) = start_with("");
    create_container(&mut client, "/used");
    create_container(&mut client, "/never");
    create_and_delete_child(&mut client, "/used");
    wait_until("the used container is deleted", || {
        client.get("/used").is_none()
    });
    assert!(client.get("/never").is_some());
    // With this setting, the server also deletes a container that never had a child.
    let (_server, mut client) = start_with("znode.container.maxNeverUsedIntervalMs=50");
    create_container(&mut client, "/never");
    wait_until("the unused container is deleted", || {
        client.get("/never").is_none()
    });
    // With a limit of two deletions per minute, the second container is deleted 30 seconds after
    // the first.
    let (_server, mut client) = start_with("znode.container.maxPerMinute=2");
    let paths = ["/one", "/two"];
    for path in paths {
        create_container(&mut client, path);
        create_and_delete_child(&mut client, path);
    }
    let remaining = |client: &mut RawConnection| {
        paths
            .iter()
            .filter(|path| client.get(path).is_some())
            .count()
    };
    wait_until("one container is deleted", || remaining(&mut client) == 1);
    (0..200).for_each(|_| client.ping());
    assert_eq!(remaining(&mut client), 1);
}

/// `overload` tests the effects of these settings.
#[test]
fn overload_settings_are_parsed() {
    let parsed = zoo_cfg::parse(
        "dataDir=/d\nclientPort=0\nfsync.warningthresholdms=250\nzkServerLite.maxTotalUnsentBytes=4096",
    );
    let config = parsed.config.unwrap();
    assert_eq!(config.fsync_warning_threshold.as_millis(), 250);
    assert_eq!(config.max_total_unsent_bytes, 4096);
}

/// Checks that this file has a test for every `zoo.cfg` key that is documented as supported.
#[test]
fn every_documented_key_has_a_test() {
    let read = |path: &str| {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        std::fs::read_to_string(path).unwrap()
    };
    let (docs, tests) = (
        read("../docs/operations/server.md"),
        read("tests/server/embedded/config.rs"),
    );
    let list = docs.split("It uses these keys: ").nth(1).unwrap();
    let list = list.split("\n\n").next().unwrap();
    let keys: Vec<_> = list.split('`').skip(1).step_by(2).collect();
    assert!(keys.len() > 30, "{keys:?}");
    for key in keys {
        let used = tests.contains(&format!("{key}=")) || tests.contains(&format!("\"{key}\""));
        assert!(used, "no test covers the documented key {key}");
    }
}

/// Apache ZooKeeper ignores any value but `yes`.
#[test]
fn other_skip_acl_values_keep_acl_checks_and_cause_a_warning() {
    for value in ["true", "YES"] {
        let parsed = zoo_cfg::parse(&format!("dataDir=/d\nclientPort=0\nskipACL={value}"));
        let warnings = format!("{:?}", parsed.warnings);
        assert!(warnings.contains("ACLs are still checked"), "{warnings}");
        assert!(!parsed.config.unwrap().skip_acl);
    }
}
