//! Tests of the peak memory use of a `zk-server` process.

use testkit::http::exchange;
use testkit::options::Options;
use testkit::ports::reserve_loopback_port;
use testkit::process::{Cluster, Program, Server};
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

#[test]
#[ignore = "slow: transfers a tree of 200 MB"]
fn backup_and_restore_need_no_second_copy_of_the_tree_on_any_member() {
    const TREE_MIB: u64 = 200;
    let (directory, program) = (tempfile::tempdir().unwrap(), Program::built().unwrap());
    let digest = zk_server_lite::state::tree::acl::digest_identity(b"super:secret").id;
    let options = Options::default().set("DigestAuthenticationProvider.superDigest", digest);
    let options = options.with_lines("forceSync=no\ninitLimit=100\nsyncLimit=100");
    let mut cluster = Cluster::new(&options, directory.path(), 2, 0).unwrap();
    let admins = [(); 3].map(|()| reserve_loopback_port().unwrap());
    let with_admin = |options: &Options, index: usize| {
        let options = options.clone().set("admin.enableServer", true);
        options.set("admin.serverPort", admins[index].port())
    };
    let call = |index: usize, command, body: &[u8]| {
        exchange(
            admins[index],
            command,
            "Authorization: digest super:secret",
            body,
        )
        .unwrap()
    };

    let source = directory.path().join("source");
    let source = Server::start(&program, &with_admin(&options, 2), &source).unwrap();
    let mut client = RawConnection::session(source.addr(), 40_000).unwrap().0;
    for _ in 0..TREE_MIB * 2 {
        assert_eq!(client.create("/n", &[7; 512 << 10], 2), ErrorCode::OK);
    }
    let before = peak_resident_mib(&source);
    let backup = call(2, "GET /commands/snapshot", &[]).body;
    let growth = peak_resident_mib(&source) - before;
    assert!(growth < TREE_MIB / 5, "the backup took {growth} MiB");

    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.options = with_admin(&member.options, index);
        member.spawn(member.command(&program).unwrap()).unwrap();
    }
    (cluster.members.iter_mut()).for_each(|member| member.wait_until_serving().unwrap());
    let before: Vec<_> = cluster.members.iter().map(peak_resident_mib).collect();
    let leader = usize::from(
        call(1, "GET /commands/srvr", &[])
            .text()
            .contains("\"leader\""),
    );
    let response = call(leader, "POST /commands/restore", &backup);
    assert_eq!(response.status, 200, "{}", response.text());
    for (member, before) in cluster.members.iter().zip(before) {
        let growth = peak_resident_mib(member) - before;
        assert!(growth < TREE_MIB * 6 / 5, "the restore took {growth} MiB");
    }
}
