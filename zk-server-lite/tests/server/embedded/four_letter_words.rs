//! Tests for the output format of the four-letter word commands. External scripts depend on this
//! format.

use std::io::Read;
use std::time::Duration;

use testkit::raw::{RawConnection, create};
use testkit::wait::wait_until;
use zk_proto::session::{MultiOp, MultiRequest};
use zk_proto::{ErrorCode, OpCode};
use zk_server_lite::Whitelist;

use crate::modes::{Mode, in_every_mode};
use crate::wire::{Calls, assert_contains, word};

in_every_mode! {
    four_letter_words_return_expected_output,
    long_listings_are_complete,
    only_whitelisted_commands_are_executed,
    command_is_accepted_when_fragmented_or_followed_by_extra_bytes,
}

fn four_letter_words_return_expected_output(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let (mut client, session) = RawConnection::session(address, 5000).unwrap();
    client.create_ok("/e", b"abc", 1);
    assert_eq!(client.exists("/e", true), ErrorCode::OK);
    let session_id = format!("0x{:x}", session.session_id.0);

    assert_eq!(word(address, "ruok"), "imok");
    assert_eq!(word(address, "isro"), "rw");
    let srvr = word(address, "srvr");
    let keys: Vec<_> = srvr
        .lines()
        .map(|line| line.split(':').next().unwrap())
        .collect();
    let (keys, extra_keys) = keys.split_at(9);
    let leader_keys = (mode == Mode::Leader).then_some("Proposal sizes last/min/max");
    assert_eq!(extra_keys, leader_keys.as_slice());
    assert_eq!(
        keys,
        [
            "Zookeeper version",
            "Latency min/avg/max",
            "Received",
            "Sent",
            "Connections",
            "Outstanding",
            "Zxid",
            "Mode",
            "Node count"
        ]
    );
    // The node count is 6 because Apache ZooKeeper counts five built-in nodes and the test adds
    // `/e`. The only transactions are createSession and create.
    let (zxid, name) = (mode.zxid(2).0, mode.name());
    assert_contains(
        &srvr,
        &format!("Zxid: {zxid:#x}\nMode: {name}\nNode count: 6\n"),
    );
    let stat = word(address, "stat");
    assert!(
        stat.contains("\nClients:\n /127.0.0.1:") && stat.contains("](queued=0,recved=3,sent=3)\n"),
        "{stat}"
    );
    let cons = word(address, "cons");
    assert!(
        cons.contains(&format!(",sid={session_id},lop=EXIS,est="))
            && cons.contains(&format!(",to=5000,lcxid=0x2,lzxid={zxid:#x},")),
        "{cons}"
    );
    assert!(cons.ends_with(")\n\n"));
    assert_eq!(
        word(address, "wchs"),
        "1 connections watching 1 paths\nTotal watches:1\n"
    );
    assert_eq!(word(address, "wchc"), format!("{session_id}\n\t/e\n\n"));
    assert_eq!(word(address, "wchp"), format!("/e\n\t{session_id}\n\n"));
    let dump = word(address, "dump");
    // A follower does not know when sessions expire.
    let sessions = match mode {
        Mode::Follower => format!("Global Sessions(1):\n{session_id}\t5000ms\n"),
        _ => "Session Sets (1)/(1):\n1 expire at ".to_owned(),
    };
    assert!(
        dump.starts_with(&format!("SessionTracker dump:\n{sessions}")),
        "{dump}"
    );
    assert_contains(
        &dump,
        &format!("ephemeral nodes dump:\nSessions with Ephemerals (1):\n{session_id}:\n\t/e\n"),
    );
    assert!(
        dump.contains("Connections dump:\nConnections Sets (2)/(2):\n")
            && dump.contains(" sessionId: 0x0\n")
            && dump.contains(&format!(" sessionId: {session_id}\n"))
    );
    let conf = word(address, "conf");
    let is_member = mode != Mode::Standalone;
    let data_dir = if is_member {
        "/zookeeper/version-2"
    } else {
        ""
    };
    assert_eq!(conf.contains("\nmembership: \nserver.1="), is_member);
    assert!(
        conf.starts_with(&format!(
            "clientPort={}\nsecureClientPort=-1\ndataDir={data_dir}\n",
            address.port()
        )),
        "{conf}"
    );
    assert!(conf.contains(
        "tickTime=500\nmaxClientCnxns=0\nminSessionTimeout=1000\nmaxSessionTimeout=10000\n"
    ));
    assert!(word(address, "envi").starts_with("Environment:\nzookeeper.version=3.9"));
    assert_eq!(word(address, "dirs"), "datadir_size: 0\nlogdir_size: 0\n");
    assert_eq!(word(address, "gtmk"), "306");
    assert_eq!(word(address, "stmk\0\0\0\0\0\0\0\x07"), "7");
    assert_eq!(word(address, "gtmk"), "7");
    assert_contains(
        &word(address, "hash"),
        &format!("zxid: {zxid:#x}, digest: "),
    );
    let mntr = word(address, "mntr");
    for line in [
        &format!("zk_server_state\t{name}"),
        "zk_znode_count\t6",
        "zk_ephemerals_count\t1",
        "zk_watch_count\t1",
        "zk_global_sessions\t1",
        "zk_packets_received\t3",
        "zk_outstanding_requests\t0",
    ] {
        assert!(
            mntr.lines().any(|found| found == line),
            "{line} is missing from:\n{mntr}"
        );
    }
    let size = |stat_name: &str| -> i64 {
        let prefix = format!("zk_{stat_name}_client_response_size\t");
        let line = mntr.lines().find_map(|line| line.strip_prefix(&prefix));
        line.unwrap().parse().unwrap()
    };
    // The reply header alone is 16 bytes.
    assert!(size("min") >= 16 && size("last") >= size("min") && size("max") >= size("last"));
    assert_eq!(word(address, "crst"), "Connection stats reset.\n");
    assert_eq!(word(address, "srst"), "Server stats reset.\n");
    assert_contains(
        &word(address, "srvr"),
        "Latency min/avg/max: 0/0.0/0\nReceived: 0\nSent: 0\n",
    );
    assert_contains(
        &word(address, "mntr"),
        "\nzk_max_client_response_size\t-1\n",
    );
    client.ping();
}

/// The server builds long listings a few hundred rows at a time to avoid blocking other clients. It
/// must not lose any rows between batches.
fn long_listings_are_complete(mode: Mode) {
    const COUNT: usize = 1234;
    // No connection sends pings, so none may time out before it is listed.
    const HOUR_MS: i32 = 3_600_000;
    let server = mode.start(|config| {
        config.max_session_timeout = Some(HOUR_MS);
        config.sessionless_timeout = Duration::from_secs(3600);
    });
    let address = server.addr().unwrap();
    let (mut client, session) = RawConnection::session(address, HOUR_MS).unwrap();
    let (mut other, other_session) = RawConnection::session(address, HOUR_MS).unwrap();
    let paths: Vec<_> = (0..COUNT).map(|number| format!("/{number:04}")).collect();
    let ops = paths
        .iter()
        .map(|path| MultiOp::Create(create(path, b"", 1)));
    let multi = MultiRequest { ops: ops.collect() };
    client.ok(OpCode::MULTI, &multi);
    for path in &paths {
        assert_eq!(client.exists(path, true), ErrorCode::OK);
    }
    assert_eq!(other.exists(&paths[7], true), ErrorCode::OK);
    let _idle: Vec<_> = (0..COUNT).map(|_| server.connect_duplex()).collect();

    let [session_id, other_session_id] =
        [session, other_session].map(|session| format!("0x{:x}", session.session_id.0));
    let listed: String = paths.iter().map(|path| format!("\t{path}\n")).collect();
    let dump = word(address, "dump");
    assert!(dump.contains(&format!(
        "\nSessions with Ephemerals (1):\n{session_id}:\n{listed}Conn"
    )));
    let by_session = format!(
        "{session_id}\n{listed}{other_session_id}\n\t{}\n\n",
        paths[7]
    );
    assert_eq!(word(address, "wchc"), by_session);
    let wchp = word(address, "wchp");
    assert_eq!(wchp.lines().count(), 2 * COUNT + 2);
    assert!(wchp.contains(&format!(
        "\n/0007\n\t{session_id}\n\t{other_session_id}\n/0008\n\t{session_id}\n"
    )));
    wait_until("all connections are listed", || {
        word(address, "cons").matches("](queued=0,").count() == COUNT + 3
    });
    word(address, "crst");
    let cons = word(address, "cons");
    assert_eq!(cons.matches(",recved=0,sent=0").count(), COUNT + 3);
}

fn only_whitelisted_commands_are_executed(mode: Mode) {
    let server =
        mode.start(|config| config.four_letter_words = Whitelist::Only(vec!["srvr".to_owned()]));
    let address = server.addr().unwrap();
    for (request, name) in [
        ("ruok", "ruok"),
        ("stmk", "stmk"),
        ("stmk\0\0\0\0\0\0\0\x07", "stmk"),
    ] {
        assert_eq!(
            word(address, request),
            format!("{name} is not executed because it is not in the whitelist.\n")
        );
    }
    assert!(word(address, "srvr").starts_with("Zookeeper version: "));
    // An unknown four-letter word is parsed as a frame length of almost 2 GB.
    assert_eq!(word(address, "abcd"), "");
}

fn command_is_accepted_when_fragmented_or_followed_by_extra_bytes(mode: Mode) {
    let server = mode.start(|_| ());
    let address = server.addr().unwrap();
    let mut conn = RawConnection::open(address).unwrap();
    for byte in b"ruok" {
        conn.send_bytes(&[*byte]).unwrap();
    }
    let mut text = String::new();
    conn.stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "imok");
    assert_eq!(word(address, "ruok\n"), "imok");
}
