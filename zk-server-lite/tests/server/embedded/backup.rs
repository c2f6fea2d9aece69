//! Tests of the AdminServer's `snapshot` and `restore` commands.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use testkit::http::{Response, exchange};
use testkit::raw::{Body, RawConnection};
use testkit::wait::wait_until;
use zk_proto::{ErrorCode, OpCode, Perms, Zxid};
use zk_server_lite::state::tree::acl::digest_identity;
use zk_server_lite::storage::format::memory::MemoryDisk;
use zk_server_lite::{ServerConfig, ZkServer, ZkServerBuilder};

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::{Server, block_on};
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::Calls;

in_every_mode! {
    backup_under_load_is_consistent_at_its_zxid,
    restore_replaces_the_data_durably_on_a_leader_only,
}

const SUPERUSER: &str = "Authorization: digest super:secret";

fn builder() -> ZkServerBuilder {
    ZkServer::builder()
        .admin_server("127.0.0.1:0".parse().unwrap())
        .super_digest(digest_identity(b"super:secret").id.into_owned())
        .configure(|config| config.http.rate_limit_interval = Duration::ZERO)
}

fn start(configure: impl FnOnce(&mut ServerConfig)) -> Server {
    let builder = builder().configure(configure);
    Mode::Standalone.try_start(builder).unwrap()
}

fn connect(server: &ZkServer) -> RawConnection {
    let session = RawConnection::session(server.addr().unwrap(), 30_000);
    session.unwrap().0
}

fn close(mut client: RawConnection) {
    client.call(OpCode::CLOSE_SESSION, &Body(&[])).unwrap();
}

fn admin(server: &ZkServer, request: &str, headers: &str, body: &[u8]) -> Response {
    exchange(server.admin_addr().unwrap(), request, headers, body).unwrap()
}

fn snapshot(server: &ZkServer, headers: &str) -> Response {
    admin(server, "GET /commands/snapshot", headers, &[])
}

fn restore(server: &ZkServer, file: &[u8]) -> Response {
    admin(server, "POST /commands/restore", SUPERUSER, file)
}

#[track_caller]
fn expect(response: Response, status: u16, text: &str) -> Response {
    let actual = response.text();
    assert!(
        response.status == status && actual.contains(text),
        "{}\n{actual}",
        response.head
    );
    response
}

fn last_zxid(response: &Response) -> Zxid {
    let digits = response.header("last_zxid").unwrap().strip_prefix("0x");
    Zxid(i64::from_str_radix(digits.unwrap(), 16).unwrap())
}

/// Returns a backup with the nodes `/kept` and `/ephemeral`.
fn small_backup() -> Vec<u8> {
    let source = start(|_| ());
    let mut client = connect(&source);
    client.create_ok("/kept", b"data", 0);
    client.create_ok("/ephemeral", b"", 1);
    expect(snapshot(&source, SUPERUSER), 200, "").body
}

/// A writer sets `/a`, then `/z`, to a counter. Between the two, the snapshot has many chunks.
fn backup_under_load_is_consistent_at_its_zxid(mode: Mode) {
    let (source, target) = (mode.try_start(builder()).unwrap(), start(|_| ()));
    let mut client = connect(&source);
    let fillers = (0..40).map(|index| (format!("/m{index}"), vec![0; 64 << 10]));
    let [first, last] = ["/a", "/z"].map(|path| (path.to_owned(), b"0".to_vec()));
    for (path, data) in [first].into_iter().chain(fillers).chain([last]) {
        client.create_ok(&path, &data, 0);
    }
    let reply = client.call(OpCode::EXISTS, &request::read("/", false));
    let base = reply.unwrap().header.zxid;
    let is_done = AtomicBool::new(false);
    let backups: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                for path in ["/a", "/z"] {
                    assert_eq!(
                        client.set(path, round.to_string().as_bytes()),
                        ErrorCode::OK
                    );
                }
            }
        });
        let backups = (0..5).map(|_| snapshot(&source, SUPERUSER)).collect();
        is_done.store(true, Ordering::Relaxed);
        backups
    });
    for backup in backups {
        let backup = expect(backup, 200, "");
        assert_eq!(
            backup.header("snapshot_size"),
            Some(&*backup.body.len().to_string())
        );
        expect(restore(&target, &backup.body), 200, "");
        let (mut client, writes) = (connect(&target), last_zxid(&backup).0 - base.0);
        assert_eq!(client.get("/a").unwrap(), ((writes + 1) / 2).to_string());
        assert_eq!(client.get("/z").unwrap(), (writes / 2).to_string());
        close(client);
    }
}

fn restore_replaces_the_data_durably_on_a_leader_only(mode: Mode) {
    let builder = builder()
        .data_dir("/data")
        .on_disk(Arc::new(MemoryDisk::new()));
    let builder = builder.configure(|config| config.pre_alloc_kb = 0);
    let (server, backup) = (mode.try_start(builder).unwrap(), small_backup());
    if mode == Mode::Follower {
        expect(restore(&server, &[]), 409, "not the leader");
        return;
    }
    let mut client = connect(&server);
    client.create_ok("/replaced", b"", 0);
    expect(restore(&server, &[]), 409, "open sessions is 1");
    close(client);

    let reply: Value =
        serde_json::from_slice(&expect(restore(&server, &backup), 200, "").body).unwrap();
    assert!(
        reply["last_zxid"].as_i64().unwrap() > mode.zxid(3).0,
        "{reply}"
    );
    let server = server.crash().restart();
    let mut client = connect(&server);
    assert_eq!(client.get("/kept").unwrap(), "data");
    assert_eq!(
        (client.get("/replaced"), client.get("/ephemeral")),
        (None, None)
    );
    client.create_ok("/new", b"", 0);
    assert!(last_zxid(&snapshot(&server, SUPERUSER)).epoch() >= 1000);
    assert!(connect(&server.crash().restart()).get("/new").is_some());
}

#[test]
fn restore_is_refused_while_the_leader_has_a_local_session() {
    let builder = builder().data_dir("/data");
    let builder = builder.on_disk(Arc::new(MemoryDisk::new()));
    let builder = builder.configure(|it| (it.pre_alloc_kb, it.local_sessions) = (0, true));
    let server = Mode::Leader.try_start(builder).unwrap();
    let _client = connect(&server);
    expect(restore(&server, &small_backup()), 409, "local sessions");
}

#[test]
fn corrupt_backup_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        start(|config| (config.data_dir, config.force_sync) = (Some(dir.path().into()), false));
    let mut client = connect(&server);
    client.create_ok("/original", b"", 0);
    close(client);
    let (before, backup) = (snapshot(&server, SUPERUSER).body, small_backup());
    for position in (0..backup.len()).step_by(testkit::scaled(31, 7)) {
        let mut flipped = backup.clone();
        flipped[position] ^= 0x10;
        expect(restore(&server, &flipped), 400, "nothing was restored");
    }
    for length in [0, 20, backup.len() / 2, backup.len() - 1] {
        let response = restore(&server, &backup[..length]);
        expect(response, 400, "nothing was restored");
    }
    assert!(snapshot(&server, SUPERUSER).body == before);
    expect(restore(&server, &backup), 200, "");
    assert!(connect(&server.stop().restart()).get("/kept").is_some());
}

#[test]
fn compressed_apache_snapshots_can_be_restored() {
    let server = start(|config| config.extended_types = true);
    for sample in ["standalone-plain", "standalone-gz", "standalone-snappy"] {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/data")
            .join(sample);
        let files = std::fs::read_dir(dir.join("version-2")).unwrap();
        let files = files.map(|file| file.unwrap().path());
        let snapshots = files.filter(|path| {
            path.file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .starts_with("snapshot.")
        });
        let file = std::fs::read(snapshots.max().unwrap()).unwrap();
        expect(restore(&server, &file), 200, "");
    }
}

#[test]
fn backup_with_nodes_that_the_target_cannot_hold_is_refused() {
    let source = start(|config| config.extended_types = true);
    let mut client = connect(&source);
    client.create_ok("/large", &[0; 900 << 10], 0);
    let backup = snapshot(&source, SUPERUSER).body;
    let target = start(|config| config.jute_max_buffer = 4096);
    expect(restore(&target, &backup), 422, "jute.maxbuffer");

    let request = request::create_ttl("/ttl", 5, 600_000);
    client.ok(OpCode::CREATE_TTL, &request);
    let backup = snapshot(&source, SUPERUSER).body;
    let target = start(|config| config.extended_types = false);
    expect(restore(&target, &backup), 422, "extendedTypesEnabled");
}

/// Apache ZooKeeper derives the right from this ACL (CVE-2025-58457), and has trusted headers
/// about the address (CVE-2024-51504).
#[test]
fn cve_2025_58457_cve_2024_51504_neither_the_root_acl_nor_an_address_authorizes() {
    let server = start(|_| ());
    let acl = vec![
        request::acl(Perms(0b01111), "world", "anyone"),
        request::acl(Perms::ALL, "digest", &digest_identity(b"guest:x").id),
        request::acl(Perms::ALL, "ip", "127.0.0.1"),
    ];
    connect(&server).ok(OpCode::SET_ACL, &request::set_acl("/", Some(acl), -1));
    for (headers, status) in [
        ("Authorization: digest guest:x", 403),
        ("Authorization: digest super:wrong", 403),
        ("Authorization: x509", 403),
        ("Authorization: ip\r\nX-Forwarded-For: 127.0.0.1", 401),
        ("Accept: */*", 401),
        (&format!("{SUPERUSER}\r\nHost: evil.test"), 403),
        (&format!("{SUPERUSER}\r\nOrigin: http://evil.test"), 403),
    ] {
        expect(snapshot(&server, headers), status, "");
        expect(
            admin(&server, "POST /commands/rest", headers, &[]),
            status,
            "",
        );
    }
}

#[test]
fn superuser_gets_in_behind_more_guesses_than_the_port_has_connections() {
    if !testkit::process::isolate(None) {
        return;
    }
    let (server, start) = (start(|_| ()), Instant::now());
    let admin = server.admin_addr().unwrap();
    let send = |password: &str| {
        let mut stream = testkit::http::connect(admin).unwrap();
        let header = format!("Authorization: digest super:{password}");
        write!(stream, "GET /commands/snap HTTP/1.0\r\n{header}\r\n\r\n").unwrap();
        // Connections are served in order, so this waits until the login is queued.
        testkit::http::get(admin, "/health/live").unwrap();
        stream
    };
    let before: Vec<_> = (0..25).map(|_| send("wrong")).collect();
    let mut superuser = send("secret");
    let _after: Vec<_> = (0..80).map(|_| send("wrong")).collect();
    let mut status = [0; 12];
    superuser.read_exact(&mut status).unwrap();
    assert!(status.ends_with(b"200"));
    assert!(before.len() as u128 <= 21 + start.elapsed().as_millis() / 100);
}

#[test]
fn guessing_on_the_client_port_is_delayed_but_not_refused() {
    let (server, start) = (start(|_| ()), Instant::now());
    let mut client = connect(&server);
    for password in (0..30).map(|n| n.to_string()).chain(["secret".to_owned()]) {
        assert_eq!(
            client.log_in(&format!("super:{password}")),
            Some(ErrorCode::OK)
        );
    }
    assert!(31 <= 22 + start.elapsed().as_millis() / 100);
    // Only the superuser may change this node.
    assert_eq!(client.set("/zookeeper/config", b""), ErrorCode::OK);
}

/// Starts a download of `size` MB, and returns it after the headers have arrived.
fn stalled_download(server: &ZkServer, client: &mut RawConnection, size: usize) -> TcpStream {
    for index in 0..size {
        client.create_ok(&format!("/{index}"), &[1; 1_000_000], 0);
    }
    let mut download = testkit::http::connect(server.admin_addr().unwrap()).unwrap();
    let head = format!("GET /commands/snapshot HTTP/1.0\r\n{SUPERUSER}\r\n\r\n");
    download.write_all(head.as_bytes()).unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(0);
        download
            .read_exact(head.last_chunk_mut::<1>().unwrap())
            .unwrap();
    }
    download
}

#[test]
#[ignore = "slow: writes 80 MB"]
fn download_that_falls_too_far_behind_is_cut_short() {
    let server = start(|_| ());
    let mut client = connect(&server);
    let mut download = stalled_download(&server, &mut client, 80);
    for index in 0..80 {
        assert_eq!(client.delete(&format!("/{index}")), ErrorCode::OK);
    }
    let mut body = Vec::new();
    download.read_to_end(&mut body).unwrap();
    assert!(body.len() < 48_000_000, "{}", body.len());
    expect(restore(&start(|_| ()), &body), 400, "nothing was restored");
    expect(snapshot(&server, SUPERUSER), 200, "");
}

#[test]
fn interrupted_transfers_change_nothing_and_do_not_block_later_ones() {
    let (server, backup) = (start(|_| ()), small_backup());
    let mut client = connect(&server);
    drop(stalled_download(&server, &mut client, 10));
    close(client);
    let is_free = || restore(&server, b"garbage").status == 400;
    wait_until("the backup has ended", is_free);

    // Without its last 54 bytes, the file is a valid snapshot of an older release.
    let mut upload = testkit::http::connect(server.admin_addr().unwrap()).unwrap();
    let length = backup.len();
    let head =
        format!("POST /commands/rest HTTP/1.0\r\n{SUPERUSER}\r\nContent-Length: {length}\r\n\r\n");
    upload
        .write_all(&[head.as_bytes(), &backup[..length - 54]].concat())
        .unwrap();
    upload.shutdown(std::net::Shutdown::Write).unwrap();
    upload.read_to_end(&mut Vec::new()).unwrap();
    wait_until("the restore has ended", is_free);
    assert_eq!(connect(&server).get("/kept"), None);
}

#[test]
fn restore_onto_a_full_disk_changes_nothing() {
    let (disk, dir) = (FailingDisk::default(), tempfile::tempdir().unwrap());
    let builder = builder()
        .data_dir(dir.path())
        .on_disk(Arc::new(disk.clone()));
    let builder = builder.configure(|config| config.pre_alloc_kb = 0);
    let server = Mode::Standalone.try_start(builder).unwrap();
    disk.fail(FileKind::Snapshot, FileOp::Fsync, ErrorKind::StorageFull, 1);
    expect(
        restore(&server, &small_backup()),
        500,
        "nothing was restored",
    );
    assert_eq!(connect(&server).get("/kept"), None);
}

#[test]
fn idle_connections_do_not_evict_an_upload() {
    if !testkit::process::isolate(None) {
        return;
    }
    let (server, backup) = (start(|_| ()), small_backup());
    let (admin, length) = (server.admin_addr().unwrap(), backup.len());
    let mut upload = testkit::http::connect(admin).unwrap();
    let head = format!(
        "POST /commands/restore HTTP/1.1\r\nHost: localhost\r\n{SUPERUSER}\r\n\
         Content-Length: {length}\r\nExpect: 100-continue\r\n\r\n"
    );
    upload.write_all(head.as_bytes()).unwrap();
    let mut interim = [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()];
    upload.read_exact(&mut interim).unwrap();
    let _idle: Vec<_> = (0..100).map(|_| testkit::http::connect(admin)).collect();
    // Connections are accepted in order, so this waits for the evictions.
    testkit::http::get(admin, "/health/live").unwrap();
    upload.write_all(&backup).unwrap();
    let mut status = [0; 12];
    upload.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

#[test]
fn commands_can_be_disabled_and_only_successes_are_rate_limited() {
    let server = start(|config| config.http.rate_limit_interval = Duration::from_secs(3600));
    let backup = expect(snapshot(&server, SUPERUSER), 200, "").body;
    expect(
        snapshot(&server, SUPERUSER),
        429,
        "admin.rateLimiterIntervalInMS",
    );
    expect(restore(&server, b"garbage"), 400, "");
    expect(restore(&server, &backup), 200, "");
    expect(restore(&server, &[]), 429, "");

    let server = start(|it| (it.http.snapshot_enabled, it.http.restore_enabled) = (false, false));
    expect(snapshot(&server, SUPERUSER), 503, "admin.snapshot.enabled");
    expect(restore(&server, &[]), 503, "admin.restore.enabled");
}

#[test]
fn snapshot_without_streaming_is_written_to_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let server = block_on(builder().data_dir(dir.path()).start()).unwrap();
    assert_eq!(connect(&server).create("/node", b"", 0), ErrorCode::OK);
    let request = "GET /commands/snap?streaming=false";
    let response = admin(&server, request, SUPERUSER, &[]);
    assert_eq!(last_zxid(&expect(response, 200, "snapshot")), Zxid(2));
    assert!(dir.path().join("version-2/snapshot.2").is_file());
}

#[test]
fn min_zxid_keeps_zxids_increasing_when_a_backup_is_restored_twice() {
    let (first, second, backup) = (start(|_| ()), start(|_| ()), small_backup());
    expect(restore(&first, &backup), 200, "");
    assert_eq!(connect(&first).create("/lock", b"", 1), ErrorCode::OK);
    let seen = last_zxid(&snapshot(&first, SUPERUSER));
    let request = format!("POST /commands/restore?min_zxid={seen}");
    expect(admin(&second, &request, SUPERUSER, &backup), 200, "");
    assert!(last_zxid(&snapshot(&second, SUPERUSER)) > seen);
}

#[test]
fn zxids_follow_the_backups_zxid_even_if_no_node_has_it() {
    let (first, second) = (start(|_| ()), start(|_| ()));
    expect(restore(&first, &small_backup()), 200, "");
    let backup = snapshot(&first, SUPERUSER);
    expect(restore(&second, &backup.body), 200, "");
    let epoch = last_zxid(&snapshot(&second, SUPERUSER)).epoch();
    assert!(epoch >= last_zxid(&backup).epoch() + 1000);
}
