//! Property tests for recovery from a fuzzy snapshot and the log.
//!
//! A snapshot is taken while transactions are being applied, so replay may repeat changes that the
//! snapshot already contains. These tests run a random sequence of operations and start a snapshot
//! before each one. Some snapshots span many operations. Recovery from each snapshot must reproduce
//! the live tree.
//!
//! The tests also compare two ways of applying a transaction. A running server applies the
//! in-memory result of preparing the request, whereas recovery decodes the transaction from the
//! log. Every snapshot here, including the initial empty one, is brought up to date using only the
//! log.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::*;
use zk_proto::txn::{NodeEntry, decode_txn};
use zk_proto::{Acl, Id, OpCode, Perms, SessionId, Zxid};
use zk_server_lite::engine::{Budget, Database, EngineConfig, Work};
use zk_server_lite::state::tree::DataTree;

use super::support::{Client, Harness, Received, config, replay_log};
use super::tree_checks::{JavaSnapshotWalk, SnapshotWalk, audit, dump_tree};
use crate::request;

/// A randomly generated client operation.
///
/// Paths are drawn from a small set so that operations often affect the same node.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Create(usize, u8, i32),
    Delete(u8),
    SetData(u8, u8),
    SetAcl(u8, u8),
    /// A `multi` request. Holds the index of the client, and an operation type and path id for each
    /// operation.
    Multi(usize, Vec<(u8, u8)>),
    Close(usize),
}

fn path(number: u8) -> String {
    // The paths have only two levels and a few names, so parents are often deleted and recreated.
    match number % 13 {
        12 => "/".to_owned(),
        n @ 0..4 => format!("/{n}"),
        n => format!("/{}/{}", n % 4, n / 4),
    }
}

fn acl_for(number: u8) -> Vec<Acl> {
    let digest = |user: &'static str| Acl {
        perms: Perms::ALL,
        id: Id::new("digest", user),
    };
    match number % 3 {
        0 => vec![Acl::open_unsafe()],
        1 => vec![Acl::open_unsafe(), digest("a:b")],
        _ => vec![digest("c:d"), Acl::open_unsafe()],
    }
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (0..2usize, any::<u8>(), 0..5i32).prop_map(|(client_index, path_id, flags)| Step::Create(client_index, path_id, flags)),
        4 => any::<u8>().prop_map(Step::Delete),
        3 => (any::<u8>(), any::<u8>()).prop_map(|(path_id, data)| Step::SetData(path_id, data)),
        2 => (any::<u8>(), any::<u8>()).prop_map(|(path_id, acl)| Step::SetAcl(path_id, acl)),
        3 => (0..2usize, prop::collection::vec((any::<u8>(), any::<u8>()), 1..6))
            .prop_map(|(client_index, ops)| Step::Multi(client_index, ops)),
        1 => (0..2usize).prop_map(Step::Close),
    ]
}

pub(crate) fn request(step: &Step) -> Option<(usize, OpCode, Request<'static>)> {
    let create = |path_id: u8, flags| CreateRequest {
        path: path(path_id).into(),
        data: Some(Bytes::from(vec![path_id; usize::from(path_id % 5)])),
        acl: Some(acl_for(path_id)),
        flags,
    };
    Some(match step {
        Step::Create(client_index, path_id, 4) => (
            *client_index,
            OpCode::CREATE_CONTAINER,
            Request::Create(create(*path_id, 4)),
        ),
        Step::Create(client_index, path_id, flags) => (
            *client_index,
            OpCode::CREATE,
            Request::Create(create(*path_id, *flags)),
        ),
        Step::Delete(path_id) => (
            0,
            OpCode::DELETE,
            Request::Delete(request::delete(&path(*path_id), -1)),
        ),
        Step::SetData(path_id, data) => (
            0,
            OpCode::SET_DATA,
            Request::SetData(request::set_data(
                &path(*path_id),
                (data % 7 > 0).then(|| vec![*data; usize::from(data % 7)].into()),
                -1,
            )),
        ),
        Step::SetAcl(path_id, acl) => (
            0,
            OpCode::SET_ACL,
            Request::SetAcl(request::set_acl(&path(*path_id), Some(acl_for(*acl)), -1)),
        ),
        Step::Multi(client_index, ops) => {
            let ops = ops.iter().map(|(kind, path_id)| match kind % 11 {
                0 | 1 => MultiOp::Create(create(*path_id, 0)),
                2 => MultiOp::Create(create(*path_id, 2)),
                3 => MultiOp::Create2(create(*path_id, 1)),
                4 => MultiOp::Create(create(*path_id, 4)),
                5 => MultiOp::CreateContainer(create(*path_id, 4)),
                6 => {
                    let CreateRequest {
                        path, data, acl, ..
                    } = create(*path_id, 0);
                    MultiOp::CreateTtl(CreateTtlRequest {
                        path,
                        data,
                        acl,
                        flags: 5,
                        ttl: 1000,
                    })
                }
                7 | 8 => MultiOp::Delete(request::delete(&path(*path_id), -1)),
                9 => MultiOp::Check(request::check(&path(*path_id), i32::from(kind % 2) - 1)),
                _ => MultiOp::SetData(request::set_data(
                    &path(*path_id),
                    (path_id % 3 > 0).then(|| vec![*path_id; usize::from(path_id % 3)].into()),
                    -1,
                )),
            });
            (
                *client_index,
                OpCode::MULTI,
                Request::Multi(MultiRequest { ops: ops.collect() }),
            )
        }
        Step::Close(_) => return None,
    })
}

fn run(steps: &[Step]) -> Result<(), TestCaseError> {
    let mut harness = Harness::new(config());
    let mut clients: Vec<Client> = (0..2).map(|_| harness.connect()).collect();
    let (mut walks, mut java_walks) = (Vec::new(), Vec::new());
    for step in steps {
        let tree = harness.engine.tree();
        let sessions: Vec<_> = harness.engine.sessions().collect();
        java_walks.push(JavaSnapshotWalk::start(tree, sessions.clone()));
        walks.push(SnapshotWalk::start(tree, sessions));
        match (request(step), step) {
            (Some((client_index, op, request)), _) => {
                harness.call(&mut clients[client_index], op, &request);
            }
            (None, Step::Close(client_index)) => {
                harness.call(
                    &mut clients[*client_index],
                    OpCode::CLOSE_SESSION,
                    &Request::Empty,
                );
                clients[*client_index] = harness.connect();
            }
            (None, _) => {}
        }
        // Half of the snapshots advance by one node per step, so they see many versions of the
        // tree. The others see only the final version.
        let tree = harness.engine.tree();
        for walk in walks.iter_mut().step_by(2) {
            walk.advance(tree, 1);
        }
        for walk in java_walks.iter_mut().step_by(2) {
            walk.advance(tree, 1);
        }
    }
    let live = harness.engine.tree();
    audit(live, true);
    for mut walk in walks {
        walk.advance(live, usize::MAX);
        assert_matches_live_tree(
            &walk.restore(true, &harness.log),
            &harness,
            walk.cursor.zxid,
        )?;
    }
    for mut walk in java_walks {
        walk.advance(live, usize::MAX);
        let zxid = walk.zxid;
        assert_matches_live_tree(&walk.restore(&harness.log), &harness, zxid)?;
    }
    prop_assert_eq!(live.last_zxid(), Zxid(harness.log.len() as i64));
    for start in (0..harness.log.len()).step_by(8) {
        assert_copy_ignores_later_txns(&harness.log, start);
    }
    Ok(())
}

/// Starts a copy of the tree before `log[start]`, and advances it by one node per transaction.
fn assert_copy_ignores_later_txns(log: &[zk_zab::Txn], start: usize) {
    let (mut live, mut copy) = (replay_log(&log[..start]), DataTree::for_restore(true));
    for (id, acl) in live.tree.acls().iter_stored() {
        copy.restore_acl(id, acl);
    }
    let (expected, mut later) = (dump_tree(&live.tree), log[start..].iter());
    live.tree.start_copy(1 << 20);
    while let Some(chunk) = live
        .tree
        .continue_copy(Work { items: 1, bytes: 1 })
        .unwrap()
    {
        let mut reader = Reader::new(&chunk, "Snapshot");
        while reader.remaining() > 0 {
            copy.restore_node(&NodeEntry::decode(&mut reader).unwrap())
                .unwrap();
        }
        if let Some(append) = later.next() {
            let (header, txn, digest) = decode_txn(&append.bytes).unwrap();
            live.replay(&header, &txn, digest);
        }
    }
    assert_eq!(dump_tree(&copy), expected, "from transaction {start}");
}

/// Checks that the restored database matches the live database.
///
/// `from` is the zxid of the snapshot that was restored. It is used only in the failure message.
fn assert_matches_live_tree(
    restored: &Database,
    harness: &Harness,
    from: Zxid,
) -> Result<(), TestCaseError> {
    let live = harness.engine.tree();
    prop_assert_eq!(
        dump_tree(&restored.tree),
        dump_tree(live),
        "from {:?}",
        from
    );
    prop_assert_eq!(restored.tree.digest(), live.digest());
    prop_assert_eq!(restored.tree.data_size(), live.data_size());
    prop_assert_eq!(restored.tree.last_zxid(), live.last_zxid());
    let sessions: BTreeMap<_, _> = harness.engine.sessions().collect();
    prop_assert_eq!(&*restored.sessions, &sessions);
    let ephemerals = |tree: &DataTree| -> Vec<(SessionId, Vec<String>)> {
        tree.all_ephemerals()
            .map(|(id, paths)| (id, paths.iter().map(|path| path.to_string()).collect()))
            .collect()
    };
    prop_assert_eq!(ephemerals(&restored.tree), ephemerals(live));
    Ok(())
}

/// The fraction of pending transactions that become durable after a test step.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FsyncProgress {
    Stalled,
    Half,
    All,
}

pub(crate) fn fsync_progress() -> impl Strategy<Value = FsyncProgress> {
    prop_oneof![3 => Just(FsyncProgress::Stalled), 1 => Just(FsyncProgress::Half), 1 => Just(FsyncProgress::All)]
}

/// Reports none, half or all of the unsynced transactions as durable.
fn advance_fsync(harness: &mut Harness, progress: FsyncProgress) {
    harness.take_writes();
    let durable = harness.engine.tree().last_zxid().0;
    let last = harness.log.last().map_or(0, |append| append.zxid.0);
    let up_to = match progress {
        FsyncProgress::Stalled => return,
        FsyncProgress::Half => durable + (last - durable) / 2,
        FsyncProgress::All => last,
    };
    harness.persist_up_to(Zxid(up_to));
}

/// Runs `steps` without waiting for replies. After each step, its [`FsyncProgress`] determines how
/// many transactions become durable. `limit` is the work budget for each engine call.
///
/// Returns the harness, which holds the log, and the messages that each client received. For
/// clients that only set watches, replies are omitted.
fn run_pipelined(steps: &[(Step, FsyncProgress)], limit: Work) -> (Harness, Vec<Vec<Received>>) {
    let mut harness = Harness::new(EngineConfig {
        work_limit: limit,
        ..config()
    });
    let mut clients: Vec<Client> = (0..2).map(|_| harness.connect()).collect();
    let mut watchers: Vec<Client> = (0..20).map(|_| harness.connect()).collect();
    for watcher in &mut watchers {
        for mode in [AddWatchMode::PERSISTENT, AddWatchMode::PERSISTENT_RECURSIVE] {
            let path = "/".into();
            harness.call(watcher, OpCode::ADD_WATCH, &AddWatchRequest { path, mode });
        }
        // Set one-shot watches too. A single step may trigger several of them.
        for number in 0..13 {
            let path = path(number).into();
            let request = PathWatchRequest { path, watch: true };
            harness.call(watcher, OpCode::EXISTS, &request);
        }
    }
    let mut received = [Vec::new(), Vec::new()];
    for (number, (step, progress)) in steps.iter().enumerate() {
        let pinger = &mut watchers[number % 20];
        harness.send(pinger, OpCode::PING, &Request::Empty);
        match (request(step), step) {
            (Some((client_index, op, request)), _) => {
                harness.send(&mut clients[client_index], op, &request);
            }
            (None, Step::Close(client_index)) => {
                harness.send(
                    &mut clients[*client_index],
                    OpCode::CLOSE_SESSION,
                    &Request::Empty,
                );
                advance_fsync(&mut harness, FsyncProgress::All);
                harness.commit();
                received[*client_index].extend(harness.received(&mut clients[*client_index]));
                clients[*client_index] = harness.connect();
            }
            (None, _) => {}
        }
        advance_fsync(&mut harness, *progress);
    }
    advance_fsync(&mut harness, FsyncProgress::All);
    harness.commit();
    let mut received = Vec::from(received);
    for (received, client) in received.iter_mut().zip(&mut clients) {
        received.extend(harness.received(client));
    }
    received.extend(
        watchers
            .iter_mut()
            .map(|client| events(harness.received(client))),
    );
    (harness, received)
}

/// Returns only the watch events in `received`.
///
/// Asserts that the event for a change arrived before any reply that reflects that change.
fn events(received: Vec<Received>) -> Vec<Received> {
    let mut last_reply_zxid = Zxid(0);
    received
        .into_iter()
        .filter(|received| match received {
            Received::Event(_, path, zxid) => {
                assert!(
                    *zxid > last_reply_zxid,
                    "event for {path} at zxid {zxid} arrived after a reply at zxid \
                     {last_reply_zxid}"
                );
                true
            }
            Received::Reply(header, _) => {
                last_reply_zxid = header.zxid;
                false
            }
        })
        .collect()
}

fn assert_timing_independent(
    steps: &[(Step, FsyncProgress)],
    limit: Work,
) -> Result<(), TestCaseError> {
    let synchronous_steps: Vec<_> = steps
        .iter()
        .map(|(step, _)| (step.clone(), FsyncProgress::All))
        .collect();
    let (slow, slow_received) = run_pipelined(steps, limit);
    let (fast, fast_received) = run_pipelined(&synchronous_steps, Budget::DEFAULT_LIMIT);
    prop_assert_eq!(&slow.log, &fast.log);
    prop_assert_eq!(slow_received, fast_received);
    prop_assert_eq!(dump_tree(slow.engine.tree()), dump_tree(fast.engine.tree()));
    let replayed = replay_log(&slow.log);
    prop_assert_eq!(dump_tree(&replayed.tree), dump_tree(slow.engine.tree()));
    prop_assert_eq!(replayed.tree.digest(), slow.engine.tree().digest());
    prop_assert_eq!(replayed.tree.data_size(), slow.engine.tree().data_size());
    prop_assert_eq!(replayed.tree.last_zxid(), slow.engine.tree().last_zxid());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(20, 200), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn recovery_from_fuzzy_snapshot_reproduces_live_tree(steps in prop::collection::vec(step(), 1..50)) {
        run(&steps)?;
    }

    #[test]
    fn results_do_not_depend_on_fsync_timing_or_batch_size(
        steps in prop::collection::vec((step(), fsync_progress()), 1..80),
        items in prop_oneof![Just(1), 2..100_u64],
    ) {
        assert_timing_independent(&steps, Work { items, ..Budget::DEFAULT_LIMIT })?;
    }
}

/// A node is deleted and recreated with a child before the snapshot visits it. Replaying the
/// transactions for the original node must not affect the new node.
#[test]
fn replayed_transaction_does_not_affect_recreated_node() {
    let steps = [
        Step::Create(0, 0, 0),
        Step::SetData(0, 1),
        Step::Delete(0),
        Step::Create(0, 0, 0),
        Step::Create(0, 4, 0),
    ];
    run(&steps).unwrap();
}

#[test]
fn fuzzy_snapshot_is_recovered_across_session_close() {
    run(&[Step::Create(1, 24, 1), Step::SetData(0, 0), Step::Close(1)]).unwrap();
}
