//! Tests for ensembles that mix `zk-server` and Apache ZooKeeper 3.8.0 members and communicate over
//! real sockets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use system::mixed::Kind::{Apache, Ours};
use system::mixed::{Kind, MixedEnsemble};
use system::{disk_loss, fencing, guarantees, partitions};
use testkit::apache::Distribution;
use testkit::dump;
use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::{Acl, Client, CreateMode, ErrorCode, Id, Outcome, Perms};

use crate::support::until;

/// Checks that writes through each member are visible on all the others. The last member in `kinds`
/// is elected leader.
async fn check_mixed_ensemble_serves(kinds: &[Kind], observers: usize) {
    let apache = Distribution::from_env().unwrap();
    let ensemble = MixedEnsemble::start(Some(&apache), kinds, observers).await;
    assert_eq!(ensemble.wait_all_serving().await, kinds.len() - 1);
    let member_count = kinds.len() + observers;
    let mut clients = Vec::new();
    for member in 0..member_count {
        clients.push(Client::connect(ensemble.addr(member)).await.unwrap());
    }
    for (index, client) in clients.iter().enumerate() {
        let path = format!("/{index}");
        let mut watches = Vec::new();
        for other in &clients {
            watches.push(other.exists(&path).watch().await.unwrap().1);
        }
        let create = client.create(&path, "x").mode(CreateMode::Ephemeral);
        create.await.unwrap();
        for watch in watches {
            with_timeout(watch).await;
        }
        // `zk-client` uses create2 inside a multi. Apache 3.8.0 cannot apply a create2 transaction
        // there, so the leader must log it as a plain create.
        let in_multi = format!("/multi-{index}");
        let mut multi = client.multi();
        let created = multi.create(&in_multi, "z").handle();
        let results = multi.commit().await.unwrap();
        if kinds.get(index) != Some(&Apache) {
            assert!(results[created].stat.is_some());
        }
        client.set_data(&path, "y").await.unwrap();
        for other in &clients {
            other.sync(&path).await.unwrap();
            assert_eq!(other.get_data(&in_multi).await.unwrap().data, "z");
            let node = other.get_data(&path).await.unwrap();
            assert_eq!((&node.data[..], node.stat.version), (&b"y"[..], 1));
            assert_eq!(node.stat.ephemeral_owner, client.session_id());
        }
    }
    // A session keeps its ephemeral node as it moves between members.
    let moving_client = clients.remove(0);
    let session = moving_client.session_id();
    for member in (1..member_count).chain([0]) {
        moving_client.update_hosts(ensemble.addr(member)).unwrap();
        until("the session has moved to the new member", async || {
            let is_connected = moving_client.state().is_connected();
            matches!(moving_client.exists("/0").await, Ok(Some(_))) && is_connected
        })
        .await;
        assert_eq!(moving_client.session_id(), session);
    }
    with_timeout(moving_client.close()).await.unwrap();
    for other in &clients {
        until(
            "the ephemeral node is deleted with its session",
            async || other.exists("/0").await.unwrap().is_none(),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_follower_and_observer_serve_clients_with_apache_leader() {
    check_mixed_ensemble_serves(&[Ours, Apache, Apache], 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_followers_serve_clients_with_our_leader() {
    check_mixed_ensemble_serves(&[Apache, Apache, Ours], 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_two_followers_serve_clients_with_apache_leader() {
    check_mixed_ensemble_serves(&[Ours, Ours, Apache], 0).await;
}

/// An ensemble with a single Apache ZooKeeper follower.
const MOSTLY_OURS: [Kind; 5] = [Apache, Ours, Ours, Ours, Ours];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn sessions_resume_when_our_leader_is_killed() {
    let apache = Distribution::from_env().unwrap();
    guarantees::sessions_resume_when_leader_is_killed(Some(&apache), &MOSTLY_OURS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_paused_leader_is_replaced() {
    let apache = Distribution::from_env().unwrap();
    guarantees::paused_leader_is_replaced(Some(&apache), &MOSTLY_OURS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_wiped_member_does_not_form_quorum_with_lagging_apache_member() {
    let apache = Distribution::from_env().unwrap();
    guarantees::wiped_member_does_not_form_quorum(Some(&apache), &[Apache, Ours, Ours]).await;
}

/// The ensemble has two of our members and one Apache member. Each member takes a turn as leader,
/// while clients write through every member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn leadership_rotates_through_mixed_ensemble() {
    let apache = Distribution::from_env().unwrap();
    let kinds = [Ours, Apache, Ours];
    let mut ensemble = MixedEnsemble::start(Some(&apache), &kinds, 0).await;
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    client.create("/all", "").await.unwrap();
    let mut leader = 2;
    for next in [1, 0, 2] {
        // Give the next leader a transaction that the third member lacks, so that it wins the
        // election.
        let third = 3 - leader - next;
        ensemble.kill(third).await;
        ensemble.wait_all_serving().await;
        client.create(format!("/all/{next}"), "").await.unwrap();
        wait_logged(&ensemble, next, &format!("/all/{next}")).await;
        ensemble.kill(leader).await;
        ensemble.start_member(third, kinds[third]).await;
        assert_eq!(ensemble.wait_all_serving().await, next);
        ensemble.start_member(leader, kinds[leader]).await;
        ensemble.wait_all_serving().await;
        for member in 0..3 {
            let client = Client::connect(ensemble.addr(member)).await.unwrap();
            let path = format!("/all/{next}-{member}");
            client.create(path, "").await.unwrap();
        }
        assert_trees_equal(&ensemble).await;
        leader = next;
    }
}

/// A member that cannot adopt a new configuration must not join, and the others must keep running
/// without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_static_member_does_not_join_ensemble_with_reconfig_enabled() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::prepare("reconfigEnabled=true", Some(&apache), 3, 0);
    for member in [0, 1] {
        ensemble.start_member(member, Apache).await;
    }
    ensemble.wait_all_serving().await;
    let client = Client::connect(ensemble.addr(0)).await.unwrap();
    let credentials = format!("super:{}", dump::SUPER_PASSWORD);
    client.add_auth("digest", credentials).await.unwrap();
    client.reconfig().leaving("3").await.unwrap();
    (ensemble.cluster().members[2].options).put("reconfigEnabled", false);
    // This member has the highest server id, so it would otherwise win the election.
    ensemble.start_member(2, Kind::Process).await;
    until("our member logs why it does not join", async || {
        ensemble.log(2).contains("reconfigEnabled=true")
    })
    .await;
    ensemble.kill(0).await;
    ensemble.start_member(0, Apache).await;
    until("the Apache members elect a leader", async || {
        let modes = ensemble.mode(0).await.zip(ensemble.mode(1).await);
        modes.is_some_and(|(first, second)| first == "leader" || second == "leader")
    })
    .await;
    client.create("/b", "").await.unwrap();
    assert_eq!(ensemble.mode(2).await, None);
}

/// Waits until the member's transaction log has a write to `path`.
async fn wait_logged(ensemble: &MixedEnsemble, member: usize, path: &str) {
    let has_write = async || ensemble.has_written(member, path.as_bytes());
    until(&format!("member {member} has logged {path}"), has_write).await;
}

#[track_caller]
fn assert_log_has(ensemble: &MixedEnsemble, member: usize, text: &str) {
    let log = ensemble.log(member);
    assert!(log.contains(text), "{text:?} not found in the log:\n{log}");
}

/// Asserts that all members have identical nodes, including their `Stat`s and ACLs.
async fn assert_trees_equal(ensemble: &MixedEnsemble) {
    let mut first = None;
    for member in 0..3 {
        let reader = Client::connect(ensemble.addr(member)).await.unwrap();
        reader.sync("/").await.unwrap();
        let addr = ensemble.addr(member).parse().unwrap();
        let mut tree = blocking(move || dump::tree(addr)).await.unwrap();
        // No transaction writes the config node, so on each member its mtime is the time at which
        // that member started.
        let config = tree.get_mut("/zookeeper/config").unwrap();
        config.stat.mtime = 0;
        let first = first.get_or_insert_with(|| tree.clone());
        let differences = dump::diff(first, &tree);
        assert!(*first == tree, "member {member} differs:\n{differences}");
    }
}

/// Checks that the first member catches up with the leader after a restart. The check runs twice:
/// once with the member's data intact, and once with its disk wiped. The last member is the leader.
async fn check_learner_catches_up(learner: Kind, others: Kind) {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::start(Some(&apache), &[learner, others, others], 0).await;
    let client = Client::connect(ensemble.addr(2)).await.unwrap();
    client.create("/all", "").await.unwrap();
    // Wait for the learner to log a write. With an empty log it would get a SNAP sync, as if its
    // disk had been wiped.
    wait_logged(&ensemble, 0, "/all").await;
    for is_wiped in [false, true] {
        ensemble.kill(0).await;
        for number in 0..50 {
            let path = format!("/all/{is_wiped}-{number}");
            client.create(path, "x").await.unwrap();
        }
        if is_wiped {
            ensemble.wipe(0);
        }
        ensemble.start_member(0, learner).await;
        ensemble.wait_all_serving().await;
        assert_trees_equal(&ensemble).await;
        let (member, expected) = match (learner, is_wiped) {
            (Apache, false) => (0, "Getting a diff from the leader"),
            // Our leader still has the full history in its log.
            (Apache, true) => (0, "Getting a diff from the leader"),
            (_, false) => (2, "Sending DIFF"),
            (_, true) => (2, "Sending snapshot"),
        };
        assert_log_has(&ensemble, member, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_learner_catches_up_from_apache_leader() {
    check_learner_catches_up(Ours, Apache).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_learner_catches_up_from_our_leader() {
    check_learner_catches_up(Apache, Ours).await;
}

/// Our leader has purged the transactions that the learner is missing, so it must send a snapshot
/// instead of a DIFF.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_leader_sends_snapshot_to_apache_learner_after_log_purge() {
    let apache = Distribution::from_env().unwrap();
    // Old snapshots and logs are purged when a member starts.
    let settings = "snapCount=20\nautopurge.purgeInterval=1\nautopurge.snapRetainCount=3\n";
    let kinds = [Apache, Ours, Ours];
    let mut ensemble = MixedEnsemble::start_with(settings, Some(&apache), &kinds, 0).await;
    let client = Client::connect(ensemble.addr(2)).await.unwrap();
    client.create("/all", "").await.unwrap();
    ensemble.kill(0).await;
    ensemble.wipe(0);
    for number in 0..200 {
        let path = format!("/all/{number}");
        client.create(path, "x").await.unwrap();
    }
    for member in [1, 2] {
        ensemble.kill(member).await;
        ensemble.start_member(member, Ours).await;
        ensemble.wait_all_serving().await;
        until("the member's first log file is purged", async || {
            let first = ensemble.data_dir(member).join("version-2/log.100000001");
            !first.exists()
        })
        .await;
    }
    ensemble.start_member(0, Apache).await;
    ensemble.wait_all_serving().await;
    assert_trees_equal(&ensemble).await;
    assert_log_has(&ensemble, 0, "Getting a snapshot from leader");
}

/// Checks that a former leader truncates an uncommitted transaction when it rejoins. The leader is
/// killed after logging the transaction, before any follower has logged it. The last member is the
/// initial leader.
async fn check_uncommitted_tail_is_truncated(former_leader: Kind, others: Kind) {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble =
        MixedEnsemble::start(Some(&apache), &[others, others, former_leader], 0).await;
    let client = Client::connect(ensemble.addr(2)).await.unwrap();
    client.create("/all", "").await.unwrap();
    for member in [0, 1] {
        wait_logged(&ensemble, member, "/all").await;
    }
    // Pause the followers, because killing them would make the leader step down immediately.
    for member in [0, 1] {
        ensemble.set_paused(member, true);
    }
    let lost = tokio::spawn({
        let client = client.without_retries();
        async move { client.create("/all/tail", "").await }
    });
    wait_logged(&ensemble, 2, "/all/tail").await;
    for member in [2, 0, 1] {
        ensemble.kill(member).await;
    }
    assert!(with_timeout(lost).await.unwrap().is_err());
    drop(client);
    for member in [0, 1] {
        ensemble.start_member(member, others).await;
    }
    assert_eq!(ensemble.wait_all_serving().await, 1);
    ensemble.start_member(2, former_leader).await;
    ensemble.wait_all_serving().await;
    match former_leader {
        Apache => assert_log_has(
            &ensemble,
            2,
            "Truncating log to get in sync with the leader",
        ),
        // An Apache leader would log this line if it fell back to a SNAP sync.
        _ => assert!(!ensemble.log(1).contains("Sending snapshot")),
    }
    assert_trees_equal(&ensemble).await;
    let client = Client::connect(ensemble.addr(2)).await.unwrap();
    assert!(client.exists("/all/tail").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_member_truncates_uncommitted_txn_when_following_apache_leader() {
    check_uncommitted_tail_is_truncated(Ours, Apache).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_member_truncates_uncommitted_txn_when_following_our_leader() {
    check_uncommitted_tail_is_truncated(Apache, Ours).await;
}

/// Creates numbered nodes until `stop` is set. Returns a map from each node's number to `true` if
/// the write was acknowledged, or `false` if its outcome is unknown.
async fn write_until_stopped(client: Client, stop: Arc<AtomicBool>) -> BTreeMap<u32, bool> {
    let mut written = BTreeMap::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        match client.create(format!("/all/{number}"), "").await {
            Ok(_) => drop(written.insert(number, true)),
            Err(error) if error.outcome() == Outcome::Unknown => {
                written.insert(number, false);
            }
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
    written
}

/// Migrates the ensemble from Apache ZooKeeper to `zk-server` one member at a time, and then
/// migrates it back. Each member keeps its data directory, and a client keeps writing throughout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn rolling_migration_from_apache_and_back_loses_no_writes() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::start(Some(&apache), &[Apache; 3], 0).await;
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    let session = client.session_id();
    client.create("/all", "").await.unwrap();
    let create = client.create("/mine", "").mode(CreateMode::Ephemeral);
    create.await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writing = tokio::spawn(write_until_stopped(client.clone(), Arc::clone(&stop)));
    for kind in [Ours, Apache] {
        for member in 0..3 {
            ensemble.kill(member).await;
            // The remaining members still form a quorum.
            client.sync("/").await.unwrap();
            ensemble.start_member(member, kind).await;
            ensemble.wait_all_serving().await;
        }
    }
    stop.store(true, Ordering::Relaxed);
    let written = with_timeout(writing).await.unwrap();
    assert_eq!(
        client.session_id(),
        session,
        "the original session must survive"
    );
    assert!(client.exists("/mine").await.unwrap().is_some());
    for member in 0..3 {
        let reader = Client::connect(ensemble.addr(member)).await.unwrap();
        reader.sync("/").await.unwrap();
        let names = reader.get_children("/all").await.unwrap().names;
        for (number, is_acknowledged) in &written {
            let exists = names.contains(&number.to_string());
            assert!(
                exists || !is_acknowledged,
                "acknowledged node {number} is missing on member {member}"
            );
        }
    }
    assert_trees_equal(&ensemble).await;
}

/// Apache ZooKeeper can send a `NotReadOnly` or `NoAuth` error before it replies to earlier
/// requests.
#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn out_of_order_error_replies_do_not_break_connection() {
    let apache = Distribution::from_env().unwrap();
    let settings = "enableEagerACLCheck=true\nreadonlymode.enabled=true\nlocalSessionsEnabled=true";
    let mut ensemble = MixedEnsemble::prepare(settings, Some(&apache), 2, 0);
    ensemble.start_member(0, Apache).await;
    let addr = ensemble.addr(0).parse().unwrap();
    let is_read_only = move || four_letter(addr, "isro").is_ok_and(|reply| reply == "ro");
    until("the JVM serves reads", async || {
        blocking(is_read_only).await
    })
    .await;
    let client = Client::builder(ensemble.addr(0)).unwrap();
    let client = client.allow_read_only().connect().await.unwrap();
    for _ in 0..200 {
        let (read, write) =
            tokio::join!(biased; client.get_data("/").send(), client.set_data("/", "").send());
        assert_eq!(write.unwrap_err().code(), Some(ErrorCode::NOT_READ_ONLY));
        read.unwrap();
    }

    ensemble.start_member(1, Apache).await;
    ensemble.wait_all_serving().await;
    let client = Client::connect(ensemble.addr(0)).await.unwrap();
    let read_only = vec![Acl {
        perms: Perms::READ,
        id: Id::anyone(),
    }];
    let create = client.create("/forbidden", "").acl(read_only);
    create.await.unwrap();
    for _ in 0..20 {
        let write = |path| client.set_data(path, "").send();
        let (allowed, forbidden) = tokio::join!(biased; write("/"), write("/forbidden"));
        assert_eq!(forbidden.unwrap_err().code(), Some(ErrorCode::NO_AUTH));
        allowed.unwrap();
    }
}

/// The paths of the session's nodes exceed `jute.maxbuffer`.
#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_followers_close_large_session_when_our_leader_is_killed() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::start(Some(&apache), &[Apache, Apache, Ours], 0).await;
    let reader = Client::connect(ensemble.addr(0)).await.unwrap();
    reader.create("/e", "").await.unwrap();
    let path = |node: usize| format!("/e/{node:0500}");
    let start_close = async || {
        let owner = Client::builder(ensemble.connect_string()).unwrap();
        let owner = owner.max_ephemeral_bytes(usize::MAX);
        let owner = owner.connect().await.unwrap();
        for first in (0..3000).step_by(500) {
            let mut multi = owner.multi();
            for node in first..first + 500 {
                multi.create(path(node), "").mode(CreateMode::Ephemeral);
            }
            multi.commit().await.unwrap();
        }
        reader.sync("/").await.unwrap();
        let (_, deleted) = reader.exists(path(0)).watch().await.unwrap();
        assert!(ensemble.ours(2).expire_session(owner.session_id()));
        with_timeout(deleted).await;
    };
    let has_mismatch = |it: &MixedEnsemble| it.log(0).contains("Digests are not matching");
    start_close().await;
    start_close().await;
    assert!(!has_mismatch(&ensemble));

    // Member 0 replays both closes from its log. Member 1 may report a mismatch, because Apache
    // replays its log on losing the leader while another thread is still applying the close.
    ensemble.kill(0).await;
    ensemble.kill(2).await;
    ensemble.start_member(0, Apache).await;
    ensemble.wait_all_serving().await;
    for member in 0..2 {
        let reader = Client::connect(ensemble.addr(member)).await.unwrap();
        assert_eq!(reader.exists("/e").await.unwrap().unwrap().num_children, 0);
    }
    assert!(!has_mismatch(&ensemble));
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn stale_connections_are_fenced_when_leader_is_apache() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::start(Some(&apache), &[Ours, Ours, Apache], 0).await;
    for to in 0..2 {
        fencing::reconnect_with_write_in_flight(&ensemble, to).await;
    }
    for to in 0..3 {
        fencing::delayed_handshake_with_pipelined_write(&ensemble, to).await;
    }
    fencing::delayed_write_after_leader_change(&mut ensemble).await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn stale_connections_are_fenced_after_session_moves_to_apache_follower() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::start(Some(&apache), &[Ours, Apache, Ours], 0).await;
    fencing::delayed_handshake_with_pipelined_write(&ensemble, 1).await;
    fencing::delayed_handshake_after_newer_read(&ensemble, 1).await;
    fencing::delayed_write_after_leader_change(&mut ensemble).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Apache ZooKeeper"]
async fn lock_holders_stop_work_before_session_expiry_when_apache_server_is_partitioned() {
    let apache = Distribution::from_env().unwrap();
    for tick_ms in [400, 1000] {
        partitions::isolated_holders_stop_in_time(&apache, tick_ms).await;
    }
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn work_survives_apache_rolling_restart_but_not_quorum_loss() {
    let apache = Distribution::from_env().unwrap();
    partitions::work_survives_rolling_restart_but_not_quorum_loss(&apache).await;
}

/// The ensemble id travels in trailing bytes of notifications and handshakes, which the Apache
/// member must ignore in order to vote and sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn foreign_volume_stays_out_of_mixed_ensemble() {
    let apache = Distribution::from_env().unwrap();
    let kinds = [Kind::Process, Apache, Kind::Process];
    disk_loss::foreign_volume_stays_out(Some(&apache), &kinds).await;
}

/// A member forms a new ensemble with an Apache member alone. It then runs Apache in the same
/// directory, and switches back without being taken for a foreign member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn ensemble_id_survives_bootstrap_with_apache_and_migration() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::prepare("", Some(&apache), 3, 0);
    std::fs::write(ensemble.data_dir(1).join("initialize"), "").unwrap();
    ensemble.start_member(0, Apache).await;
    ensemble.start_member(1, Ours).await;
    assert_eq!(ensemble.wait_all_serving().await, 1);
    disk_loss::create(&ensemble, 0, "/a").await;
    let id_file = |ensemble: &MixedEnsemble, it| ensemble.data_dir(it).join("version-2/ensembleId");
    let id = std::fs::read(id_file(&ensemble, 1)).unwrap();
    ensemble.start_member(2, Ours).await;
    ensemble.wait_all_serving().await;
    for (member, kind) in [(1, Apache), (2, Ours), (0, Ours), (1, Ours)] {
        ensemble.kill(member).await;
        ensemble.wait_all_serving().await;
        ensemble.start_member(member, kind).await;
        ensemble.wait_all_serving().await;
    }
    for member in 0..3 {
        assert_eq!(disk_loss::nodes(&ensemble, member).await, ["a"]);
        let stored = async || std::fs::read(id_file(&ensemble, member)).ok();
        assert_eq!(
            eventually("an id is stored", WAIT_TIMEOUT, stored).await,
            id
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Apache ZooKeeper"]
async fn our_damaged_member_resyncs_from_apache_members() {
    let apache = Distribution::from_env().unwrap();
    disk_loss::damaged_member_resyncs(Some(&apache), Apache, disk_loss::Damage::Flip).await;
}
