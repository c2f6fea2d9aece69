//! Tests that the server updates every metric reported by `mntr`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use testkit::raw::{self, RawConnection, create, four_letter};
use testkit::wait::{wait_until, with_timeout};
use zk_proto::session::{MultiOp, MultiRequest};
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::{ServerConfig, ZkEnsemble, ZkServer};

use crate::modes::{Mode, in_every_mode};
use crate::request;
use crate::wire::{Calls, word};

in_every_mode! {
    server_updates_every_mntr_metric #[ignore = "slow"],
    mntr_output_suits_collectd,
    fsync_count_stays_zero_without_force_sync,
    digest_mismatch_during_replay_is_counted,
}

const MAX_CONNECTIONS: usize = 12;

/// The `mntr` metrics that are not checked by [`server_updates_every_mntr_metric`], grouped by the
/// test that checks them instead.
const TESTED_ELSEWHERE: &[&str] = &[
    // A constant, not a metric.
    "version",
    // Covered by `leader_reports_learner_counts_lag_and_sync_modes`.
    "quorum_size",
    "learners",
    "synced_followers",
    "synced_observers",
    "synced_non_voting_followers",
    "slowest_follower_lag",
    "diff_count",
    "snap_count",
    "cnt_observer_sync_time",
    // Covered by `leader_reports_pending_syncs_and_revalidations`.
    "pending_syncs",
    "revalidate_count",
    // Covered by `writes_are_counted_and_timed_by_role`.
    "proposal_count",
    "commit_count",
    "cnt_quorum_ack_latency",
    "cnt_propagation_latency",
    "leader_uptime",
    // Covered by `lock_fails_with_clear_error_without_upgrading`.
    "local_sessions",
    // Covered by `looking_count_increases_after_leader_loss`.
    "server_state",
    "peer_state",
    "looking_count",
    "cnt_election_time",
    "cnt_follower_sync_time",
    "cnt_unavailable_time",
    // Covered by `follower_reports_forwarded_writes_as_outstanding` and by `config.rs`.
    "outstanding_requests",
    // Covered by `digest_mismatch_during_replay_is_counted` and by the ensemble
    // divergence tests.
    "digest_mismatches_count",
    // Covered by `fs_d8_failed_snapshot_is_reported_and_retried_without_data_loss`.
    "snapshot_error_count",
    // Covered by `scrub.rs`.
    "storage_damage_count",
    "displaced_bytes",
    // Covered by `mntr_reports_open_and_max_file_descriptor_counts`.
    "open_file_descriptor_count",
    "max_file_descriptor_count",
    // Covered by `connections_are_counted_as_local_or_remote`.
    "non_mtls_remote_conn_count",
];

/// Reads a server's `mntr` metrics and tracks which ones have changed.
struct Monitor {
    addr: SocketAddr,
    changed: BTreeSet<&'static str>,
}

impl Monitor {
    fn new(server: &ZkServer) -> Self {
        Self {
            addr: server.addr().unwrap(),
            changed: BTreeSet::new(),
        }
    }

    /// Returns the current metrics by name, with the `zk_` prefix removed.
    ///
    /// Retries while the server refuses connections or has no leader.
    fn read(&self) -> BTreeMap<String, String> {
        let mut metrics = BTreeMap::new();
        wait_until("a reply to mntr", || {
            let reply = four_letter(self.addr, "mntr").unwrap_or_default();
            let lines = reply.lines();
            let pairs = lines.filter_map(|line| line.strip_prefix("zk_")?.split_once('\t'));
            metrics.extend(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
            !metrics.is_empty()
        });
        metrics
    }

    fn get(&self, key: &str) -> f64 {
        self.read().get(key).expect(key).parse().unwrap()
    }

    #[track_caller]
    fn wait_for(&self, key: &str, value: f64) {
        wait_until(&format!("{key} is {value}"), || self.get(key) == value);
    }

    /// Runs `action`, then waits until the value of every key in `keys` has increased.
    fn assert_increases<T>(&mut self, keys: &[&'static str], action: impl FnOnce() -> T) -> T {
        let before: Vec<_> = keys.iter().map(|key| self.get(key)).collect();
        let result = action();
        for (key, before) in keys.iter().zip(before) {
            wait_until(&format!("{key} increases"), || self.get(key) > before);
        }
        self.changed.extend(keys);
        result
    }
}

fn configure(config: &mut ServerConfig) {
    config.max_cnxns = MAX_CONNECTIONS;
    config.sessionless_timeout = Duration::from_secs(2);
    config.max_session_timeout = Some(60_000);
    config.snap_count = 10;
    config.pre_alloc_kb = 0;
}

fn connect(addr: SocketAddr) -> RawConnection {
    RawConnection::session(addr, 60_000).unwrap().0
}

/// Generates activity on the server and asserts that every metric changes, except those in
/// [`TESTED_ELSEWHERE`].
///
/// Session expiry is not checked on followers, because only leaders and standalone servers expire
/// sessions.
fn server_updates_every_mntr_metric(mode: Mode) {
    let dir = tempfile::tempdir().unwrap();
    let builder = ZkServer::builder().data_dir(dir.path());
    let server = mode.try_start(builder.configure(configure)).unwrap();
    let mut monitor = Monitor::new(&server);
    let addr = monitor.addr;
    assert_eq!(monitor.read()["server_state"], mode.name());
    for key in [
        "peer_state",
        "looking_count",
        "diff_count",
        "snap_count",
        "quorum_size",
    ] {
        let is_reported = monitor.read().contains_key(key);
        assert_eq!(is_reported, mode != Mode::Standalone, "{key}");
    }
    assert_eq!(monitor.get("cnt_dbinittime"), 1.0);
    monitor.changed.insert("cnt_dbinittime");

    let (mut client, credentials) = monitor.assert_increases(
        &[
            "global_sessions",
            "connection_request_count",
            "packets_received",
            "packets_sent",
            "bytes_received_count",
            "response_bytes",
            "cnt_fsynctime",
            "cnt_updatelatency",
            "uptime",
        ],
        || RawConnection::session(addr, 60_000).unwrap(),
    );
    monitor.assert_increases(
        &[
            "znode_count",
            "ephemerals_count",
            "approximate_data_size",
            "last_client_response_size",
            "min_client_response_size",
            "max_client_response_size",
        ],
        || client.create_ok("/e", b"data", 1),
    );
    monitor.assert_increases(&["watch_count", "cnt_readlatency"], || {
        client.exists("/e", true)
    });
    monitor.assert_increases(&["cnt_snapshottime"], || {
        (0..20).for_each(|_| client.create_ok("/n", b"", 2));
    });

    word(addr, "srst");
    assert_eq!(monitor.get("cnt_dbinittime"), 0.0);
    monitor.assert_increases(&["min_latency", "avg_latency", "max_latency"], || {
        // Latency is reported in whole milliseconds, so it takes a large request to raise it above
        // zero.
        let ops = vec![MultiOp::Create(create("/m", b"", 2)); 3000];
        let reply = client.call(OpCode::MULTI, &MultiRequest { ops });
        assert_eq!(reply.unwrap().header.err, ErrorCode::OK);
    });
    if mode == Mode::Leader {
        word(addr, "srst");
        assert_eq!(monitor.get("max_proposal_size"), -1.0);
        let sizes = [
            "last_proposal_size",
            "min_proposal_size",
            "max_proposal_size",
        ];
        monitor.assert_increases(&sizes, || client.set("/e", b""));
    }
    let mut client = monitor.assert_increases(&["connection_revalidate_count"], || {
        let mut resumed = RawConnection::open(addr).unwrap();
        assert!(resumed.resume(60_000, &credentials));
        resumed
    });
    // So far, only the server has closed connections, including those of `mntr`.
    assert_eq!(monitor.get("connection_drop_count"), 0.0);
    monitor.assert_increases(&["connection_drop_count"], || drop(connect(addr)));
    monitor.assert_increases(&["auth_failed_count"], || {
        let auth = request::auth("unknown", "");
        let auth = raw::request(Xid::AUTH, OpCode::AUTH, &auth);
        client.send_bytes(&auth).unwrap();
    });

    let open = |count| (0..count).map(|_| RawConnection::open(addr).unwrap());
    monitor.assert_increases(&["connection_rejected"], || {
        let mut conns: Vec<_> = open(MAX_CONNECTIONS + 1).collect();
        conns.last_mut().unwrap().expect_closed();
    });
    // Wait until the `mntr` connection is the only one left.
    monitor.wait_for("num_alive_connections", 1.0);
    let expired = monitor.get("stale_sessions_expired");
    let _silent = RawConnection::session(addr, 1000).unwrap();
    let _sessionless = monitor.assert_increases(&["sessionless_connections_expired"], || {
        open(1).collect::<Vec<_>>()
    });
    if mode != Mode::Follower {
        monitor.wait_for("stale_sessions_expired", expired + 1.0);
    }
    monitor.changed.insert("stale_sessions_expired");
    let counts = ["num_alive_connections", "non_mtls_local_conn_count"];
    monitor.assert_increases(&counts, || [(); 4].map(|()| connect(addr)));

    let mut untested: Vec<_> = monitor.read().into_keys().collect();
    untested.retain(|key| {
        // For a summary metric, it is enough to check that its `cnt_` key changed. The other keys
        // are computed from the same samples. See `samples_are_rendered_in_milliseconds`.
        let mut prefixes = "avg_ min_ max_ sum_ p50_ p95_ p99_ p999_".split(' ');
        let summary = prefixes.find_map(|prefix| key.strip_prefix(prefix));
        let count = summary.map(|name| format!("cnt_{name}"));
        let is_tested =
            |key: &str| monitor.changed.contains(key) || TESTED_ELSEWHERE.contains(&key);
        !is_tested(key) && !count.is_some_and(|key| is_tested(&key))
    });
    assert_eq!(
        untested, [""; 0],
        "these metrics are not covered by any test"
    );
}

fn fsync_count_stays_zero_without_force_sync(mode: Mode) {
    let dir = tempfile::tempdir().unwrap();
    let builder = ZkServer::builder()
        .data_dir(dir.path())
        .without_force_sync();
    let server = mode.try_start(builder).unwrap();
    let monitor = Monitor::new(&server);
    assert_eq!(connect(monitor.addr).create("/a", b"", 0), ErrorCode::OK);
    assert_eq!(monitor.get("cnt_fsynctime"), 0.0);
    // A standalone server completes such a write in the call that receives it.
    assert!(monitor.get("avg_updatelatency") > 0.0);
}

/// collectd's zookeeper plugin reads at most 4 KiB, and takes any key that starts with one of the
/// names below for that name.
fn mntr_output_suits_collectd(mode: Mode) {
    let names = "avg_latency min_latency max_latency packets_received packets_sent \
        num_alive_connections outstanding_requests znode_count watch_count ephemerals_count \
        open_file_descriptor_count max_file_descriptor_count approximate_data_size followers \
        synced_followers pending_syncs last_proposal_size min_proposal_size max_proposal_size";
    let server = mode.start(|_| ());
    let monitor = Monitor::new(&server);
    let mntr = word(monitor.addr, "mntr");
    for name in names.split(' ') {
        // Leave room for the values to grow.
        let offset = mntr.find(&format!("zk_{name}\t"));
        assert!(offset.is_none_or(|offset| offset < 2048), "{name}");
        // Apache ZooKeeper 3.6 renamed `followers` to `learners`.
        let is_expected = mode == Mode::Leader && name != "followers" && cfg!(target_os = "linux");
        assert!(offset.is_some() || !is_expected, "{name} is missing");
    }
    for key in monitor.read().keys() {
        for name in names.split(' ') {
            assert!(
                key == name || !key.starts_with(name),
                "{key} is read as {name}"
            );
        }
    }
}

#[tokio::test]
async fn leader_reports_removed_member_as_non_voting_follower() {
    let builder = ZkEnsemble::builder().fast_failover().reconfig_enabled();
    let ensemble = builder
        .configure(|config| config.skip_acl = true)
        .start()
        .await
        .unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let monitor = Monitor::new(ensemble.member(leader).unwrap());
    let follower_sid = ((leader + 1) % 3 + 1).to_string();
    let request = zk_proto::session::ReconfigRequest {
        leaving_servers: follower_sid.as_str().into(),
        cur_config_id: -1,
        ..Default::default()
    };
    let mut client = connect(monitor.addr);
    client.call(OpCode::RECONFIG, &request).unwrap();
    monitor.wait_for("synced_non_voting_followers", 1.0);
    assert_eq!(
        ["synced_followers", "quorum_size"].map(|key| monitor.get(key)),
        [1.0, 2.0]
    );
}

#[tokio::test]
async fn leader_reports_learner_counts_lag_and_sync_modes() {
    let builder = ZkEnsemble::builder()
        .fast_failover()
        .members(5)
        .observers(1);
    let mut ensemble = builder.start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let (follower, observer) = ((leader + 1) % 5, 5);
    let monitor = Monitor::new(ensemble.member(leader).unwrap());
    let wait_for_learners = |expected: [f64; 3]| {
        let keys = ["learners", "synced_followers", "synced_observers"];
        for (key, value) in keys.into_iter().zip(expected) {
            monitor.wait_for(key, value);
        }
    };
    assert_eq!(monitor.get("quorum_size"), 5.0);
    wait_for_learners([5.0, 4.0, 1.0]);
    let observer_monitor = Monitor::new(ensemble.member(observer).unwrap());
    assert!(observer_monitor.get("cnt_observer_sync_time") >= 1.0);
    assert_eq!(observer_monitor.get("cnt_follower_sync_time"), 0.0);
    let mut client = connect(monitor.addr);
    monitor.wait_for("slowest_follower_lag", 0.0);
    ensemble.pause(follower);
    client.create_ok("/a", b"", 0);
    monitor.wait_for("slowest_follower_lag", 1.0);
    ensemble.resume(follower);
    monitor.wait_for("slowest_follower_lag", 0.0);

    ensemble.kill(observer).await;
    wait_for_learners([4.0, 4.0, 0.0]);
    ensemble.kill(follower).await;
    wait_for_learners([3.0, 3.0, 0.0]);
    let [diffs, snaps] = ["diff_count", "snap_count"].map(|key| monitor.get(key));
    ensemble.restart(follower).await.unwrap();
    wait_for_learners([4.0, 4.0, 0.0]);
    assert!(monitor.get("diff_count") > diffs);
    assert_eq!(monitor.get("snap_count"), snaps);

    // The leader uses SNAP when the snapshot is smaller than the transactions a learner is missing.
    (0..700).for_each(|_| assert_eq!(client.set("/a", &[7; 16_000]), ErrorCode::OK));
    ensemble.wipe(observer).await.unwrap();
    ensemble.restart(observer).await.unwrap();
    wait_for_learners([5.0, 4.0, 1.0]);
    assert!(monitor.get("snap_count") > snaps);
}

#[tokio::test]
async fn leader_reports_pending_syncs_and_revalidations() {
    let ensemble = ZkEnsemble::builder().fast_failover().start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let monitor = Monitor::new(ensemble.member(leader).unwrap());
    let follower = Monitor::new(ensemble.member(followers[0]).unwrap());
    monitor.wait_for("synced_followers", 2.0);
    assert!(!follower.read().contains_key("pending_syncs"));

    let (_, credentials) = RawConnection::session(monitor.addr, 60_000).unwrap();
    let mut client = RawConnection::open(monitor.addr).unwrap();
    assert!(client.resume(60_000, &credentials));
    assert_eq!(monitor.get("revalidate_count"), 0.0);
    // The follower rejects a client that has seen a later zxid than its own.
    follower.wait_for("global_sessions", 1.0);
    let mut moved = RawConnection::open(follower.addr).unwrap();
    assert!(moved.resume(60_000, &credentials));
    assert_eq!(monitor.get("revalidate_count"), 1.0);

    // A sync waits for a quorum to reply to a PING.
    let mut client = connect(monitor.addr);
    assert_eq!(monitor.get("pending_syncs"), 0.0);
    followers.iter().for_each(|it| ensemble.pause(*it));
    let request = zk_proto::session::PathRequest { path: "/".into() };
    client.send(OpCode::SYNC, &request).unwrap();
    monitor.wait_for("pending_syncs", 1.0);
    followers.iter().for_each(|it| ensemble.resume(*it));
    monitor.wait_for("pending_syncs", 0.0);
}

#[tokio::test]
async fn looking_count_increases_after_leader_loss() {
    let mut ensemble = ZkEnsemble::builder().fast_failover().start().await.unwrap();
    let old_leader = with_timeout(ensemble.wait_for_leader()).await;
    let others = [(old_leader + 1) % 3, (old_leader + 2) % 3];
    let monitors = others.map(|member| Monitor::new(ensemble.member(member).unwrap()));
    let keys = ["looking_count", "cnt_election_time", "cnt_unavailable_time"];
    let before = monitors.each_ref().map(|monitor| {
        assert_eq!(monitor.read()["peer_state"], "following - broadcast");
        assert!(monitor.get("cnt_follower_sync_time") >= 1.0);
        keys.map(|key| monitor.get(key))
    });
    ensemble.kill(old_leader).await;
    for (monitor, before) in monitors.iter().zip(before) {
        for (key, before) in keys.into_iter().zip(before) {
            assert!(before >= 1.0, "{key} must count the initial election");
            wait_until(&format!("{key} increases"), || monitor.get(key) > before);
        }
    }
    wait_until("a surviving member becomes leader", || {
        monitors.iter().map(Monitor::read).any(|metrics| {
            metrics["peer_state"] == "leading - broadcast" && metrics["quorum_size"] == "3"
        })
    });
}

#[tokio::test]
async fn writes_are_counted_and_timed_by_role() {
    let ensemble = ZkEnsemble::builder().fast_failover().start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let [mut leader, follower] =
        [leader, (leader + 1) % 3].map(|member| Monitor::new(ensemble.member(member).unwrap()));
    let mut client = connect(follower.addr);
    for addr in [leader.addr, follower.addr] {
        word(addr, "srst");
    }
    leader.assert_increases(&["leader_uptime"], || {
        (0..5).for_each(|_| client.create_ok("/n", b"", 2));
    });
    for (key, on_leader, on_follower) in [
        ("proposal_count", 5.0, 0.0),
        ("commit_count", 5.0, 0.0),
        ("cnt_quorum_ack_latency", 5.0, 0.0),
        ("cnt_propagation_latency", 5.0, 5.0),
        ("cnt_updatelatency", 0.0, 5.0),
        ("cnt_readlatency", 0.0, 0.0),
    ] {
        leader.wait_for(key, on_leader);
        follower.wait_for(key, on_follower);
    }
    assert!(leader.get("avg_quorum_ack_latency") > 0.0);
    assert!(follower.get("avg_updatelatency") > 0.0);
    assert_eq!(client.exists("/", false), ErrorCode::OK);
    assert!(follower.get("avg_readlatency") > 0.0);
}

#[tokio::test]
async fn follower_reports_forwarded_writes_as_outstanding() {
    let ensemble = ZkEnsemble::builder().fast_failover().start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let monitor = Monitor::new(ensemble.member((leader + 1) % 3).unwrap());
    let mut client = connect(monitor.addr);
    ensemble.pause(leader);
    let xid = client.post(OpCode::CREATE, &create("/a", b"", 0));
    monitor.wait_for("outstanding_requests", 1.0);
    let srvr = word(monitor.addr, "srvr");
    assert!(srvr.contains("Outstanding: 1\n"), "{srvr}");
    ensemble.resume(leader);
    assert_eq!(client.reply_to(xid).unwrap().header.err, ErrorCode::OK);
    monitor.wait_for("outstanding_requests", 0.0);
}

#[tokio::test]
async fn follower_reports_server_id_sessions_and_quorum_loss() {
    let mut ensemble = ZkEnsemble::builder().fast_failover().start().await.unwrap();
    let follower = (with_timeout(ensemble.wait_for_leader()).await + 1) % 3;
    let addr = ensemble.member(follower).unwrap().addr().unwrap();
    let (_client, session) = RawConnection::session(addr, 10_000).unwrap();
    let dump = word(addr, "dump");
    let sessions = format!(
        "Global Sessions(1):\n{:#x}\t10000ms\n",
        session.session_id.0
    );
    assert!(
        dump.contains(&sessions) && !dump.contains("Session Sets"),
        "{dump}"
    );
    let conf = word(addr, "conf");
    let id = format!("serverId={}\n", follower + 1);
    assert!(conf.contains(&id), "{conf}");
    assert_eq!(word(addr, "isro"), "rw");
    for member in (0..3).filter(|member| *member != follower) {
        ensemble.kill(member).await;
    }
    wait_until("isro is null", || word(addr, "isro") == "null");
}

fn digest_mismatch_during_replay_is_counted(mode: Mode) {
    use zk_proto::txn::{Txn, TxnDigest, TxnHeader, encode_txn};
    use zk_server_lite::storage::format::{LogOptions, RealDisk, TxnLog};

    let dir = tempfile::tempdir().unwrap();
    let builder = ZkServer::builder().data_dir(dir.path());
    let server = mode.try_start(builder.configure(configure)).unwrap();
    let monitor = Monitor::new(&server);
    let mut client = connect(monitor.addr);
    // Replay compares digests only if it starts from a snapshot that contains a digest. The initial
    // snapshot has none, so wait for the next one.
    wait_until("a snapshot is written", || {
        client.create_ok("/n", b"", 2);
        monitor.get("cnt_snapshottime") > 0.0
    });
    let server = server.stop().restart();
    assert_eq!(monitor.get("digest_mismatches_count"), 0.0);
    let next_zxid = zk_proto::Zxid(server.last_zxid().0 + 1);
    let stopped = server.stop();

    let (disk, logs) = (std::sync::Arc::new(RealDisk), dir.path().join("version-2"));
    let options = LogOptions {
        preallocate: 0,
        ..LogOptions::default()
    };
    let mut log = TxnLog::open(disk, logs, options);
    let header = TxnHeader {
        client_id: zk_proto::SessionId(7),
        cxid: Xid(0),
        zxid: next_zxid,
        time: 0,
        op: OpCode::CREATE_SESSION,
    };
    let wrong_digest = TxnDigest {
        version: TxnDigest::VERSION,
        tree_digest: 1,
    };
    let (txn, mut bytes) = (
        Txn::CreateSession { timeout: 10_000 },
        bytes::BytesMut::new(),
    );
    encode_txn(&header, &txn, Some(wrong_digest), &mut bytes);
    log.append([(header.zxid, &bytes[..])]).unwrap();
    log.close().unwrap();
    let server = stopped.restart();
    assert_eq!(Monitor::new(&server).get("digest_mismatches_count"), 1.0);
}
