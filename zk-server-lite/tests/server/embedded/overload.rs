//! Tests for a server whose disk or clients cannot keep up.

use std::sync::Arc;
use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::raw::{self, RawConnection};
use testkit::wait::wait_until;
use zk_proto::{ErrorCode, OpCode};
use zk_server_lite::ZkServer;

use super::failing_disk::{FailingDisk, FileKind, FileOp};
use crate::fixture::mntr;
use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    clients_that_do_not_read_are_disconnected_when_total_unsent_bytes_are_exceeded,
}

fn clients_that_do_not_read_are_disconnected_when_total_unsent_bytes_are_exceeded(mode: Mode) {
    let server = mode.start(|config| {
        config.max_total_unsent_bytes = 1;
        config.four_letter_words = zk_server_lite::Whitelist::All;
    });
    let address = server.addr().unwrap();
    let connect = || RawConnection::session(address, 40_000).unwrap().0;
    let mut reader = connect();
    reader.create_ok("/large", &vec![7; 1_000_000], 0);
    let mut hogs = [(); 4].map(|()| connect());
    for hog in &mut hogs {
        let read = raw::request(
            zk_proto::Xid(1),
            OpCode::GET_DATA,
            &raw::read("/large", false),
        );
        hog.send_bytes(&read.repeat(100)).unwrap();
    }
    // The reader and `mntr` have a connection, and a single hog may exceed the budget.
    wait_until("all but one of the hogs are disconnected", || {
        reader.ping();
        mntr(address, "num_alive_connections") == 3
    });
    assert_eq!(reader.get("/large").unwrap().len(), 1_000_000);
}

#[test]
fn hung_fsync_is_logged_before_it_completes() {
    // The warning comes from one of the server's threads.
    let (log, _guard) = LogCapture::start(Level::WARN);
    let dispatch = tracing::dispatcher::get_default(Clone::clone);
    tracing::dispatcher::set_global_default(dispatch).unwrap();
    let (disk, dir) = (FailingDisk::default(), tempfile::tempdir().unwrap());
    let builder = ZkServer::builder()
        .data_dir(dir.path())
        .on_disk(Arc::new(disk.clone()));
    let builder = builder.configure(|config| {
        (config.tick_ms, config.pre_alloc_kb) = (20, 0);
        config.max_session_timeout = Some(40_000);
        config.fsync_warning_threshold = Duration::from_millis(100);
    });
    let server = Mode::Standalone.try_start(builder).unwrap();
    let (mut client, _) = RawConnection::session(server.addr().unwrap(), 40_000).unwrap();
    disk.stall(FileKind::Log, FileOp::Fsync);
    let xid = client.post(OpCode::CREATE, &raw::create("/slow", b"", 0));
    disk.wait_until_stalled();
    wait_until("the slow fsync is logged", || {
        !log.lines_with("slow fsync").is_empty()
    });
    assert!(log.lines_with("slow fsync")[0].contains("elapsed_ms="));
    disk.resume();
    assert_eq!(client.reply_to(xid).unwrap().header.err, ErrorCode::OK);
}
