//! Tests for how the server handles a failing, full or slow disk (fault scenarios D7 to D10).
//!
//! Writes must not be acknowledged before they are fsynced, acknowledged writes must survive a
//! restart, and transactions must be atomic.

use std::assert_matches;
use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use testkit::raw::{self, RawConnection, create};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use zk_proto::session::{MultiOp, MultiRequest};
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::storage::format::Disk;
use zk_server_lite::storage::format::memory::CrashMode;
use zk_server_lite::{Failure, ServerConfig, StartError, ZkServer};

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::{Server, block_on, mntr};
use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::Calls;

in_every_mode! {
    fs_d7_server_stops_without_acknowledging_write_if_log_fsync_fails #[ignore = "slow"],
    fs_d7_server_stops_without_acknowledging_request_if_log_write_fails #[ignore = "slow"],
    fs_d7_server_stops_if_log_write_fails_even_without_force_sync #[ignore = "slow"],
    fs_d8_server_stops_without_acknowledging_write_if_log_disk_is_full #[ignore = "slow"],
    fs_d7_write_is_not_visible_unless_its_fsync_succeeds,
    fs_d8_acknowledged_writes_are_recovered_after_log_fills_disk #[ignore = "slow"],
    fs_d8_first_start_fails_on_full_disk_and_succeeds_once_space_is_free,
    fs_d8_failed_snapshot_is_reported_and_retried_without_data_loss #[ignore = "slow"],
    #[ignore = "slow: waits for real timeouts"]
    fs_d9_slow_fsync_does_not_block_other_readers_or_expire_sessions,
    #[ignore = "slow: waits for real timeouts"]
    fs_d9_session_throttled_by_slow_disk_does_not_expire,
    fs_d9_fsynced_batch_is_acknowledged_while_next_batch_is_stalled #[ignore = "slow"],
    fs_d7_fsynced_batch_is_acknowledged_when_next_batch_fails #[ignore = "slow"],
    fs_d9_paused_server_sends_pending_replies_if_resumed_but_not_if_crashed,
    fs_d9_slow_snapshot_does_not_block_writes,
    fs_d10_interrupted_snapshot_leaves_no_temp_file_after_restart,
    watermark_of_an_idle_log_becomes_durable,
}

/// A data directory for servers that run on a [`FailingDisk`]. Only the directory's lock file is
/// stored on the real file system.
struct TestDataDir {
    mode: Mode,
    dir: tempfile::TempDir,
}

impl TestDataDir {
    fn new(mode: Mode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { mode, dir }
    }

    fn try_start(
        &self,
        disk: &FailingDisk,
        configure: impl FnOnce(&mut ServerConfig),
    ) -> Result<Server, StartError> {
        let builder = ZkServer::builder()
            .data_dir(self.dir.path())
            // Disable preallocation. Otherwise it would use up the faults that are injected for log
            // writes.
            .configure(|config| config.pre_alloc_kb = 0)
            .configure(configure)
            .on_disk(Arc::new(disk.clone()));
        self.mode.try_start(builder)
    }

    fn start_with(&self, disk: &FailingDisk, configure: impl FnOnce(&mut ServerConfig)) -> Server {
        self.try_start(disk, configure).unwrap()
    }

    fn start(&self, disk: &FailingDisk) -> Server {
        self.start_with(disk, |_| ())
    }

    /// Waits for the server to fail and returns the cause. Also asserts that the server's port is
    /// closed.
    fn wait_for_failure(&self, server: Server) -> Failure {
        let address = server.addr().unwrap();
        let failure = block_on(async {
            let failed = tokio::time::timeout(WAIT_TIMEOUT, server.failed()).await;
            failed.expect("the server should fail before the timeout")
        });
        let stopped = server.stop();
        assert_eq!(stopped.failure(), failure.as_ref());
        super::port::assert_resets_connections(address);
        failure.expect("the server should report a failure")
    }

    fn file_names(&self, disk: &FailingDisk, prefix: &str) -> Vec<String> {
        let mut file_names = disk.list(&self.dir.path().join("version-2")).unwrap();
        file_names.retain(|name| name.starts_with(prefix));
        file_names
    }

    /// Restarts the server from each post-crash disk state in `crashes`, and calls `check` with a
    /// connected client.
    fn check_after_crashes(
        &self,
        crashes: Vec<(CrashMode, FailingDisk)>,
        check: impl Fn(CrashMode, &mut RawConnection),
    ) {
        for (crash, disk) in crashes {
            let server = self.start(&disk);
            let mut client = server.client();
            check(crash, &mut client);
        }
    }
}

/// Simulates different crashes and returns the resulting disks.
///
/// The first crash loses all unsynced data, and the second keeps all of it. The others leave
/// it partially written.
fn crash_states(disk: &FailingDisk) -> Vec<(CrashMode, FailingDisk)> {
    let crashes = [CrashMode::LoseAll, CrashMode::KeepAll].into_iter();
    let crashes = crashes.chain((0..testkit::scaled(4, 12)).map(CrashMode::Tear));
    crashes.map(|crash| (crash, disk.crash(crash))).collect()
}

/// Returns a multi request that atomically creates two nodes.
fn create_pair() -> MultiRequest<'static> {
    MultiRequest {
        ops: vec![
            MultiOp::Create(create("/pair-one", b"1", 0)),
            MultiOp::Create(create("/pair-two", b"2", 0)),
        ],
    }
}

/// Sends write requests and asserts that the server closes the connection without replying.
///
/// The caller must first inject a disk fault that makes the writes fail.
fn assert_writes_unacknowledged(client: &mut RawConnection) {
    // Send all requests at once, because the server may shut down as soon as it handles the first
    // one.
    let mut frames = raw::request(Xid(101), OpCode::CREATE, &create("/lost", b"x", 0));
    frames.unsplit(raw::request(Xid(102), OpCode::MULTI, &create_pair()));
    // This read must observe the preceding writes, so its reply has to wait for them.
    frames.unsplit(raw::request(
        Xid(103),
        OpCode::GET_DATA,
        &request::read("/kept", false),
    ));
    client.send_bytes(&frames).unwrap();
    assert!(
        client.reply().is_none(),
        "the server acknowledged a write that was not fsynced"
    );
}

/// Checks that the server stops without acknowledging a write when `op` fails with `error` on the
/// transaction log.
///
/// Also checks that the server recovers correctly after a restart or a crash.
fn check_log_failure(mode: Mode, op: FileOp, error: io::ErrorKind, force_sync: bool) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start_with(&disk, |config| config.force_sync = force_sync);
    let address = server.addr().unwrap();
    let (mut client, session) = RawConnection::session(address, 10_000).unwrap();
    client.create_ok("/kept", b"one", 0);
    assert_eq!(client.set("/kept", b"two"), ErrorCode::OK);
    let (mut reader, _) = RawConnection::session(address, 10_000).unwrap();
    // Reads sent before the failing write get correct replies.
    for _ in 0..10 {
        reader.post(OpCode::GET_DATA, &request::read("/kept", false));
        reader.post(OpCode::EXISTS, &request::read("/lost", false));
    }
    for _ in 0..10 {
        let reply = reader.reply().unwrap();
        assert_eq!(reply.header.err, ErrorCode::OK);
        assert_eq!(reply.body[..7], *b"\0\0\0\x03two");
        assert_eq!(reader.reply().unwrap().header.err, ErrorCode::NO_NODE);
    }
    disk.fail(FileKind::Log, op, error, 1);
    assert_writes_unacknowledged(&mut client);
    reader.expect_closed();
    let failure = data_dir.wait_for_failure(server);
    let Failure::Disk(text) = &failure else {
        panic!("{failure}");
    };
    let reason = io::Error::from(error).to_string();
    assert!(
        text.contains(&format!("version-2/log.{:x}", mode.zxid(1).0)) && text.contains(&reason),
        "the failure should name the file and the cause: {text}"
    );
    assert_eq!(
        disk.failure_count(),
        1,
        "the failed operation should not be retried"
    );

    // After a crash, all acknowledged writes are present, and unacknowledged transactions are
    // either complete or absent.
    if force_sync {
        data_dir.check_after_crashes(crash_states(&disk), |crash, client| {
            assert_eq!(client.get("/kept").unwrap(), "two", "{crash:?}");
            let pair = (client.get("/pair-one"), client.get("/pair-two"));
            assert_eq!(pair.0.is_some(), pair.1.is_some(), "{crash:?}");
            assert!(
                pair.0.is_none() || client.get("/lost").is_some(),
                "{crash:?}"
            );
        });
    }
    // Restart on the same disk without a crash.
    let server = data_dir.start(&disk);
    let address = server.addr().unwrap();
    let mut client = RawConnection::open(address).unwrap();
    assert!(
        client.resume(10_000, &session),
        "the session should survive the restart"
    );
    assert_eq!(client.get("/kept").unwrap(), "two");
    assert_eq!(
        client.get("/pair-one").is_some(),
        client.get("/pair-two").is_some()
    );
    let was_recovered = client.get("/lost").is_some();
    client.create_ok("/after", b"", 0);
    drop(server);
    // All data that the restarted server has returned or acknowledged must be durable. This
    // includes recovered data that failed to fsync before the restart.
    data_dir.check_after_crashes(crash_states(&disk), |crash, client| {
        assert_eq!(client.get("/kept").unwrap(), "two", "{crash:?}");
        assert_eq!(client.get("/lost").is_some(), was_recovered, "{crash:?}");
        assert!(client.get("/after").is_some(), "{crash:?}");
    });
}

fn fs_d7_server_stops_without_acknowledging_write_if_log_fsync_fails(mode: Mode) {
    check_log_failure(mode, FileOp::Fsync, io::ErrorKind::Other, true);
}

fn fs_d7_server_stops_without_acknowledging_request_if_log_write_fails(mode: Mode) {
    check_log_failure(mode, FileOp::Write, io::ErrorKind::Other, true);
}

fn fs_d7_server_stops_if_log_write_fails_even_without_force_sync(mode: Mode) {
    check_log_failure(mode, FileOp::Write, io::ErrorKind::Other, false);
}

fn fs_d8_server_stops_without_acknowledging_write_if_log_disk_is_full(mode: Mode) {
    check_log_failure(mode, FileOp::Write, io::ErrorKind::StorageFull, true);
}

fn fs_d7_write_is_not_visible_unless_its_fsync_succeeds(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start(&disk);
    let address = server.addr().unwrap();
    let (mut writer, _) = RawConnection::session(address, 10_000).unwrap();
    writer.create_ok("/kept", b"one", 0);
    let (mut reader, _) = RawConnection::session(address, 10_000).unwrap();
    disk.stall(FileKind::Log, FileOp::Fsync);
    writer.post(OpCode::CREATE, &create("/lost", b"", 0));
    disk.wait_until_stalled();
    for _ in 0..20 {
        assert_eq!(reader.get("/lost"), None);
        assert_eq!(reader.get("/kept").unwrap(), "one");
    }
    disk.fail(FileKind::Log, FileOp::Fsync, io::ErrorKind::Other, 1);
    disk.resume();
    assert!(writer.reply().is_none());
    reader.expect_closed();
    data_dir.wait_for_failure(server);
}

fn fs_d8_acknowledged_writes_are_recovered_after_log_fills_disk(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start(&disk);
    let mut client = server.client();
    client.create_ok("/n", b"", 0);
    // Leave room for only some of the writes, so that the disk fills up partway through a log
    // entry.
    let used: usize = data_dir
        .file_names(&disk, "")
        .iter()
        .map(|name| {
            let path = data_dir.dir.path().join("version-2").join(name);
            disk.memory.content(&path).unwrap().len()
        })
        .sum();
    disk.memory.set_capacity(Some(used as u64 + 5000));
    let mut acknowledged = 0;
    for number in 0..200 {
        let path = format!("/n/{number}");
        client.post(OpCode::CREATE, &create(&path, &[7; 100], 0));
        let Some(reply) = client.reply() else { break };
        assert_eq!(reply.header.err, ErrorCode::OK);
        acknowledged += 1;
    }
    assert!((10..50).contains(&acknowledged), "{acknowledged}");
    let failure = data_dir.wait_for_failure(server);
    let disk_full = io::Error::from(io::ErrorKind::StorageFull).to_string();
    assert!(failure.to_string().contains(&disk_full), "{failure}");
    let has_all = |client: &mut RawConnection| {
        (0..acknowledged).all(|number| client.get(&format!("/n/{number}")).is_some())
    };
    data_dir.check_after_crashes(crash_states(&disk), |crash, client| {
        assert!(has_all(client), "{crash:?}")
    });

    // A start needs no space, even to record the crash.
    disk.memory.set_capacity(Some(0));
    drop(data_dir.try_start(&disk, |_| ()).unwrap());
    disk.memory.set_capacity(None);
    assert!(has_all(&mut data_dir.start(&disk).client()));
}

fn fs_d8_first_start_fails_on_full_disk_and_succeeds_once_space_is_free(mode: Mode) {
    let data_dir = TestDataDir::new(mode);
    for (role, op) in [
        (FileKind::Secret, FileOp::Create),
        (FileKind::Secret, FileOp::Write),
        (FileKind::Secret, FileOp::Fsync),
        (FileKind::Snapshot, FileOp::Create),
        (FileKind::Snapshot, FileOp::Write),
        (FileKind::Snapshot, FileOp::Fsync),
        (FileKind::Snapshot, FileOp::Rename),
    ] {
        // Members take their secret from the configuration.
        if role == FileKind::Secret && mode != Mode::Standalone {
            continue;
        }
        let disk = FailingDisk::default();
        disk.fail(role, op, io::ErrorKind::StorageFull, 1);
        let error = data_dir.try_start(&disk, |_| ()).unwrap_err();
        assert_eq!(disk.failure_count(), 1, "{role:?} {op:?}");
        assert_matches!(error, StartError::Storage(_), "{error}");
        let text = error.to_string();
        let disk_full = io::Error::from(io::ErrorKind::StorageFull).to_string();
        assert!(
            text.contains(&disk_full) && text.contains("version-2"),
            "{text}"
        );
        assert!(
            error.source().is_none(),
            "the error should have no source, because its message already includes the cause"
        );
        for disk in [disk.crash(CrashMode::LoseAll), disk] {
            let server = data_dir.start(&disk);
            let mut client = server.client();
            client.create_ok("/a", b"", 0);
            assert_eq!(
                data_dir.file_names(&disk, "next-"),
                [""; 0],
                "{role:?} {op:?}"
            );
        }
    }
}

fn fs_d8_failed_snapshot_is_reported_and_retried_without_data_loss(mode: Mode) {
    for op in [FileOp::Create, FileOp::Write, FileOp::Fsync, FileOp::Rename] {
        let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
        let server = data_dir.start_with(&disk, |config| config.snap_count = 10);
        let address = server.addr().unwrap();
        let (mut client, _) = RawConnection::session(address, 10_000).unwrap();
        disk.fail(
            FileKind::Snapshot,
            op,
            io::ErrorKind::StorageFull,
            usize::MAX,
        );
        let mut created = 0;
        wait_until("two snapshots fail", || {
            let path = format!("/n{created}");
            client.create_ok(&path, b"x", 0);
            created += 1;
            mntr(address, "snapshot_error_count") >= 2
        });
        assert_eq!(data_dir.file_names(&disk, "snapshot."), ["snapshot.0"]);
        assert_eq!(data_dir.file_names(&disk, "next-snapshot"), [""; 0]);
        let (before_snapshot, created_before_snapshot) = (crash_states(&disk), created);
        disk.clear_failures();
        wait_until("a later snapshot succeeds", || {
            let path = format!("/n{created}");
            client.create_ok(&path, b"x", 0);
            created += 1;
            data_dir.file_names(&disk, "snapshot.").len() > 1
        });
        drop(server);
        for (crashes, created) in [
            (before_snapshot, created_before_snapshot),
            (crash_states(&disk), created),
        ] {
            data_dir.check_after_crashes(crashes, |crash, client| {
                for number in 0..created {
                    let exists = client.get(&format!("/n{number}")).is_some();
                    assert!(exists, "{op:?} {crash:?} {number}");
                }
            });
        }
    }
}

fn fs_d9_slow_fsync_does_not_block_other_readers_or_expire_sessions(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start_with(&disk, |config| {
        config.tick_ms = 50;
        config.min_session_timeout = Some(100);
        config.max_session_timeout = Some(10_000);
    });
    let address = server.addr().unwrap();
    let (mut writer, writer_session) = RawConnection::session(address, 3000).unwrap();
    let (mut reader, reader_session) = RawConnection::session(address, 3000).unwrap();
    reader.create_ok("/e", b"one", 1);
    disk.stall(FileKind::Log, FileOp::Fsync);
    let xid = writer.post(OpCode::CREATE, &create("/slow", b"", 1));
    disk.wait_until_stalled();
    // Keep the disk stalled for longer than the session timeout of both clients.
    let started_at = std::time::Instant::now();
    let mut pings = 0;
    while started_at.elapsed() < Duration::from_millis(4500) {
        reader.ping();
        assert_eq!(reader.get("/e").unwrap(), "one");
        assert_eq!(reader.get("/slow"), None);
        // The reply to a ping has to wait for the pending write, but the ping still keeps the
        // session alive.
        if started_at.elapsed() > Duration::from_millis(50) * pings {
            writer.send_bytes(&raw::ping()).unwrap();
            pings += 1;
        }
    }
    assert_eq!(
        server.sessions(),
        [writer_session.session_id, reader_session.session_id]
    );
    disk.resume();
    let reply = writer.reply().unwrap();
    assert_eq!((reply.header.xid, reply.header.err), (xid, ErrorCode::OK));
    assert_eq!(reader.get("/slow").unwrap(), "");
    assert_eq!(reader.get("/e").unwrap(), "one");
}

fn fs_d9_session_throttled_by_slow_disk_does_not_expire(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start_with(&disk, |config| {
        config.tick_ms = 50;
        config.min_session_timeout = Some(100);
        config.max_session_timeout = Some(10_000);
        config.global_outstanding_limit = 10;
    });
    let address = server.addr().unwrap();
    let (mut writer, writer_session) = RawConnection::session(address, 3000).unwrap();
    let (mut idle, idle_session) = RawConnection::session(address, 3000).unwrap();
    let (mut reader, reader_session) = RawConnection::session(address, 3000).unwrap();
    writer.create_ok("/e", b"", 1);
    idle.ping();
    disk.stall(FileKind::Log, FileOp::Fsync);
    // Exceed the outstanding request limit so that the server stops reading from this connection
    // and no longer sees its pings.
    let mut frames = bytes::BytesMut::new();
    for number in 0..20 {
        let request = create("/n-", b"", 2);
        frames.unsplit(raw::request(Xid(number + 100), OpCode::CREATE, &request));
    }
    writer.send_bytes(&frames).unwrap();
    wait_until("the outstanding request limit is reached", || {
        mntr(address, "outstanding_requests") == 11
    });
    let started_at = std::time::Instant::now();
    let mut pings = 0;
    while started_at.elapsed() < Duration::from_millis(4500) {
        reader.ping();
        if started_at.elapsed() > Duration::from_millis(50) * pings {
            writer.send_bytes(&raw::ping()).unwrap();
            pings += 1;
        }
    }
    disk.resume();
    for number in 0..20 {
        let reply = writer.reply().unwrap();
        assert_eq!(reply.header.xid.0, number + 100);
        assert_eq!(reply.header.err, ErrorCode::OK);
    }
    // An idle session that is not throttled still expires.
    wait_until("the idle session expires", || {
        reader.ping();
        writer.send_bytes(&raw::ping()).unwrap();
        writer.reply().unwrap();
        !server.sessions().contains(&idle_session.session_id)
    });
    assert_eq!(
        server.sessions(),
        [writer_session.session_id, reader_session.session_id]
    );
    assert!(reader.get("/e").is_some());
}

/// A test fixture in which the server has two batches of writes that are not yet durable.
///
/// The first batch is stalled in fsync, and the second is waiting for the log thread. Each batch
/// holds one client's write. Both clients have also sent a read after their write.
struct PendingBatches {
    server: Server,
    first: RawConnection,
    second: RawConnection,
}

impl PendingBatches {
    fn start(data_dir: &TestDataDir, disk: &FailingDisk) -> Self {
        let server = data_dir.start(disk);
        let address = server.addr().unwrap();
        let (mut first, _) = RawConnection::session(address, 10_000).unwrap();
        let (mut second, _) = RawConnection::session(address, 10_000).unwrap();
        first.create_ok("/n", b"none", 0);
        disk.stall(FileKind::Log, FileOp::Fsync);
        for (client, data) in [(&mut first, b"one"), (&mut second, b"two")] {
            let set = request::set_data("/n", Some(Bytes::from_static(data)), -1);
            let mut frames = raw::request(Xid(101), OpCode::SET_DATA, &set);
            frames.unsplit(raw::request(
                Xid(102),
                OpCode::GET_DATA,
                &request::read("/n", false),
            ));
            let before = mntr(address, "outstanding_requests");
            client.send_bytes(&frames).unwrap();
            wait_until("the write is submitted to the log", || {
                mntr(address, "outstanding_requests") > before
            });
            disk.wait_until_stalled();
        }
        Self {
            server,
            first,
            second,
        }
    }
}

/// Reads the replies to a pipelined write and read. Asserts that both requests succeeded and that
/// the read returned `data`.
#[track_caller]
fn expect_replies(client: &mut RawConnection, data: &[u8]) {
    for xid in [101, 102] {
        let reply = client.reply().expect("both requests should get a reply");
        assert_eq!(
            (reply.header.xid, reply.header.err),
            (Xid(xid), ErrorCode::OK)
        );
        if xid == 102 {
            assert_eq!(&reply.body[4..][..data.len()], data);
        }
    }
}

fn fs_d9_fsynced_batch_is_acknowledged_while_next_batch_is_stalled(mode: Mode) {
    for stalled_op in [FileOp::Write, FileOp::Fsync] {
        let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
        let mut batches = PendingBatches::start(&data_dir, &disk);
        if stalled_op == FileOp::Write {
            disk.switch_stall(FileKind::Log, stalled_op);
        } else {
            disk.stall_next(FileKind::Log, stalled_op);
        }
        expect_replies(&mut batches.first, b"one");
        disk.wait_until_stalled();
        // The second write is neither acknowledged nor visible until it is fsynced. A crash at this
        // point can lose only the second write.
        assert!(batches.second.is_silent().unwrap());
        assert_eq!(batches.first.get("/n").as_deref(), Some(&b"one"[..]));
        let crashes = crash_states(&disk);
        disk.resume();
        expect_replies(&mut batches.second, b"two");
        drop(batches.server);
        data_dir.check_after_crashes(crashes, |crash, client| {
            let data = client.get("/n").unwrap();
            assert!(
                [&b"one"[..], b"two"].contains(&&data[..]),
                "{crash:?} {data:?}"
            );
        });
    }
}

fn fs_d7_fsynced_batch_is_acknowledged_when_next_batch_fails(mode: Mode) {
    // Repeat to exercise the race between sending the replies and shutting down.
    for _ in 0..testkit::scaled(10, 30) {
        let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
        let mut batches = PendingBatches::start(&data_dir, &disk);
        disk.fail(FileKind::Log, FileOp::Write, io::ErrorKind::Other, 1);
        disk.resume();
        // A member needs a message from its peer to commit, and may have stopped by then.
        if mode == Mode::Standalone {
            expect_replies(&mut batches.first, b"one");
        }
        assert!(
            batches.second.reply().is_none(),
            "the server acknowledged a write that was not fsynced"
        );
        data_dir.wait_for_failure(batches.server);
    }
}

/// Standalone only. A member that stops leaves the outcome of pending writes to the others.
#[test]
fn fs_d9_server_replies_to_pending_requests_before_graceful_stop() {
    let (data_dir, disk) = (TestDataDir::new(Mode::Standalone), FailingDisk::default());
    let mut batches = PendingBatches::start(&data_dir, &disk);
    let stopping = std::thread::spawn(move || drop(batches.server));
    disk.resume();
    expect_replies(&mut batches.first, b"one");
    expect_replies(&mut batches.second, b"two");
    stopping.join().unwrap();
}

fn fs_d9_paused_server_sends_pending_replies_if_resumed_but_not_if_crashed(mode: Mode) {
    for crash in [false, true] {
        let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
        let mut batches = PendingBatches::start(&data_dir, &disk);
        let paused = batches.server.pause();
        block_on(paused.wait());
        disk.resume();
        assert!(batches.first.is_silent().unwrap());
        if crash {
            batches.server.crash();
            assert!(
                batches.first.reply().is_none(),
                "got a reply after the crash"
            );
            assert!(
                batches.second.reply().is_none(),
                "got a reply after the crash"
            );
            let server = data_dir.start(&disk);
            let mut client = server.client();
            assert_eq!(client.get("/n").unwrap(), "one");
        } else {
            batches.server.resume();
            expect_replies(&mut batches.first, b"one");
            expect_replies(&mut batches.second, b"two");
        }
    }
}

fn fs_d9_slow_snapshot_does_not_block_writes(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start_with(&disk, |config| config.snap_count = 10);
    let mut client = server.client();
    disk.stall(FileKind::Snapshot, FileOp::Fsync);
    for number in 0..200 {
        let path = format!("/n{number}");
        client.create_ok(&path, b"", 0);
    }
    disk.wait_until_stalled();
    assert_eq!(data_dir.file_names(&disk, "snapshot."), ["snapshot.0"]);
    disk.resume();
    wait_until("the snapshot is written", || {
        data_dir.file_names(&disk, "snapshot.").len() == 2
    });
}

fn fs_d10_interrupted_snapshot_leaves_no_temp_file_after_restart(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start_with(&disk, |config| config.snap_count = 10);
    let mut client = server.client();
    disk.stall(FileKind::Snapshot, FileOp::Write);
    for number in 0..20 {
        let path = format!("/n{number}");
        client.create_ok(&path, b"", 0);
    }
    disk.wait_until_stalled();
    let torn = disk.crash(CrashMode::KeepAll);
    let stopping = std::thread::spawn(move || drop(server));
    disk.resume();
    stopping.join().unwrap();
    client.expect_closed();
    for disk in [disk, torn] {
        let server = data_dir.start(&disk);
        assert_eq!(data_dir.file_names(&disk, "next-"), [""; 0]);
        let mut client = server.client();
        for number in 0..20 {
            assert!(client.get(&format!("/n{number}")).is_some());
        }
    }
}

fn watermark_of_an_idle_log_becomes_durable(mode: Mode) {
    let (data_dir, disk) = (TestDataDir::new(mode), FailingDisk::default());
    let server = data_dir.start(&disk);
    let path = data_dir.dir.path().join("version-2/txnLogWatermark");
    let durable = || disk.memory.crash(CrashMode::LoseAll).content(&path);
    let initial = durable();
    let mut client = server.client();
    client.create_ok("/a", b"", 0);
    wait_until("a power failure would keep the watermark", || {
        durable() != initial && durable() == disk.memory.content(&path)
    });
}
