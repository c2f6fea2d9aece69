//! Tests of the peak memory use of a `zk-server` process.

use testkit::options::Options;
use testkit::process::{Program, Server};
use testkit::raw::{self, RawConnection};
use zk_proto::{ErrorCode, OpCode, Xid};

pub(crate) fn peak_resident_mib(server: &Server) -> u64 {
    let path = format!("/proc/{}/status", server.pid().unwrap());
    let status = std::fs::read_to_string(path).unwrap();
    let kib = status.split_once("VmHWM:").unwrap().1.split_whitespace();
    kib.take(1).collect::<String>().parse::<u64>().unwrap() >> 10
}

#[test]
#[ignore = "slow: fills the socket buffers of 200 connections"]
fn clients_that_stop_reading_at_the_same_time_stay_within_the_unsent_budget() {
    let directory = tempfile::tempdir().unwrap();
    let settings = "zkServerLite.maxTotalUnsentBytes=8388608\nmaxClientCnxns=0";
    let options = Options::default().with_lines(settings);
    let server = Server::start(&Program::built().unwrap(), &options, directory.path()).unwrap();
    let connect = || RawConnection::session(server.addr(), 40_000).unwrap().0;
    let mut bystander = connect();
    let created = bystander.create("/large", &vec![7; 1_000_000], 0);
    assert_eq!(created, ErrorCode::OK);
    let mut hogs: Vec<_> = (0..200).map(|_| connect()).collect();
    let before = peak_resident_mib(&server);

    // The server must find all requests at once.
    server.pause();
    let reads = raw::request(Xid(1), OpCode::GET_DATA, &raw::read("/large", false)).repeat(100);
    for hog in &mut hogs {
        hog.send_bytes(&reads).unwrap();
    }
    server.resume();
    // Every connection gets a turn between two pings, and a few turns fill its socket.
    for _ in 0..50 {
        bystander.ping();
    }
    let growth = peak_resident_mib(&server) - before;
    assert!(growth < 64, "the server grew by {growth} MiB");
}
