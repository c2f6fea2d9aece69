//! A snapshot may be taken while transactions go on, and replay then repeats some of what it holds. Random histories with a
//! snapshot at every step, and one whose walk is spread over several steps, must all end in the tree that served.
//!
//! While serving, a transaction is applied as it was prepared; recovery applies what the log has of it. Each snapshot here,
//! the empty one at the start too, is brought up by the log alone, so all of this compares the two ways.

use std::collections::BTreeMap;

use crate::support::{Client, Harness, Received, config};
use crate::tree_image::{JavaWalk, Walk, audit, image};
use bytes::Bytes;
use proptest::prelude::*;
use zk_proto::session::*;
use zk_proto::txn::decode_txn;
use zk_proto::{Acl, Id, OpCode, Perms, SessionId, Zxid};
use zk_server_lite::pipeline::{Budget, Database, EngineConfig, Work};
use zk_server_lite::tree::DataTree;

/// What a client does, by small numbers, so that paths meet.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Create(usize, u8, i32),
    Delete(u8),
    SetData(u8, u8),
    SetAcl(u8, u8),
    /// Kinds of operations and where.
    Multi(usize, Vec<(u8, u8)>),
    Close(usize),
}

fn path(number: u8) -> String {
    // Two levels of few names: parents are deleted and made again.
    match number % 13 {
        12 => "/".to_owned(),
        n @ 0..4 => format!("/{n}"),
        n => format!("/{}/{}", n % 4, n / 4),
    }
}

fn list(number: u8) -> Vec<Acl> {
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
        5 => (0..2usize, any::<u8>(), 0..5i32).prop_map(|(who, at, flags)| Step::Create(who, at, flags)),
        4 => any::<u8>().prop_map(Step::Delete),
        3 => (any::<u8>(), any::<u8>()).prop_map(|(at, data)| Step::SetData(at, data)),
        2 => (any::<u8>(), any::<u8>()).prop_map(|(at, acl)| Step::SetAcl(at, acl)),
        3 => (0..2usize, prop::collection::vec((any::<u8>(), any::<u8>()), 1..6))
            .prop_map(|(who, ops)| Step::Multi(who, ops)),
        1 => (0..2usize).prop_map(Step::Close),
    ]
}

pub(crate) fn request(step: &Step) -> Option<(usize, OpCode, Request<'static>)> {
    let create = |at: u8, flags| CreateRequest {
        path: path(at).into(),
        data: Some(Bytes::from(vec![at; usize::from(at % 5)])),
        acl: Some(list(at)),
        flags,
    };
    Some(match step {
        Step::Create(who, at, 4) => (
            *who,
            OpCode::CREATE_CONTAINER,
            Request::Create(create(*at, 4)),
        ),
        Step::Create(who, at, flags) => {
            (*who, OpCode::CREATE, Request::Create(create(*at, *flags)))
        }
        Step::Delete(at) => (
            0,
            OpCode::DELETE,
            Request::Delete(DeleteRequest {
                path: path(*at).into(),
                version: -1,
            }),
        ),
        Step::SetData(at, data) => (
            0,
            OpCode::SET_DATA,
            Request::SetData(SetDataRequest {
                path: path(*at).into(),
                data: (data % 7 > 0).then(|| vec![*data; usize::from(data % 7)].into()),
                version: -1,
            }),
        ),
        Step::SetAcl(at, acl) => (
            0,
            OpCode::SET_ACL,
            Request::SetAcl(SetAclRequest {
                path: path(*at).into(),
                acl: Some(list(*acl)),
                version: -1,
            }),
        ),
        Step::Multi(who, ops) => {
            let delete = |at: u8| DeleteRequest {
                path: path(at).into(),
                version: -1,
            };
            let ops = ops.iter().map(|(kind, at)| match kind % 11 {
                0 | 1 => MultiOp::Create(create(*at, 0)),
                2 => MultiOp::Create(create(*at, 2)),
                3 => MultiOp::Create2(create(*at, 1)),
                4 => MultiOp::Create(create(*at, 4)),
                5 => MultiOp::CreateContainer(create(*at, 4)),
                6 => {
                    let CreateRequest {
                        path, data, acl, ..
                    } = create(*at, 0);
                    MultiOp::CreateTtl(CreateTtlRequest {
                        path,
                        data,
                        acl,
                        flags: 5,
                        ttl: 1000,
                    })
                }
                7 | 8 => MultiOp::Delete(delete(*at)),
                9 => MultiOp::Check(CheckVersionRequest {
                    path: path(*at).into(),
                    version: i32::from(kind % 2) - 1,
                }),
                _ => MultiOp::SetData(SetDataRequest {
                    path: path(*at).into(),
                    data: (at % 3 > 0).then(|| vec![*at; usize::from(at % 3)].into()),
                    version: -1,
                }),
            });
            (
                *who,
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
        java_walks.push(JavaWalk::begin(tree, sessions.clone()));
        walks.push(Walk::begin(tree, sessions));
        match (request(step), step) {
            (Some((who, op, request)), _) => {
                harness.call(&mut clients[who], op, &request);
            }
            (None, Step::Close(who)) => {
                harness.call(
                    &mut clients[*who],
                    OpCode::CLOSE_SESSION,
                    &crate::support::Raw(vec![]),
                );
                clients[*who] = harness.connect();
            }
            (None, _) => {}
        }
        // Every other walk goes on by one node, so it sees the tree at many times; the rest see only its end.
        let tree = harness.engine.tree();
        for walk in walks.iter_mut().step_by(2) {
            walk.go(tree, 1);
        }
        for walk in java_walks.iter_mut().step_by(2) {
            walk.go(tree, 1);
        }
    }
    let served = harness.engine.tree();
    audit(served, true);
    for mut walk in walks {
        walk.go(served, usize::MAX);
        same(
            &walk.restore(true, &harness.log),
            &harness,
            walk.cursor.zxid,
        )?;
    }
    for mut walk in java_walks {
        walk.go(served, usize::MAX);
        let zxid = walk.zxid;
        same(&walk.restore(&harness.log), &harness, zxid)?;
    }
    prop_assert_eq!(served.last_zxid(), Zxid(harness.log.len() as i64));
    Ok(())
}

/// Whether what a snapshot and the log lead to is what served.
fn same(restored: &Database, harness: &Harness, from: Zxid) -> Result<(), TestCaseError> {
    let served = harness.engine.tree();
    prop_assert_eq!(image(&restored.tree), image(served), "from {:?}", from);
    prop_assert_eq!(restored.tree.digest(), served.digest());
    prop_assert_eq!(restored.tree.data_size(), served.data_size());
    prop_assert_eq!(restored.tree.last_zxid(), served.last_zxid());
    let sessions: BTreeMap<_, _> = harness.engine.sessions().collect();
    prop_assert_eq!(&restored.sessions, &sessions);
    let ephemerals = |tree: &DataTree| -> Vec<(SessionId, Vec<String>)> {
        tree.all_ephemerals()
            .map(|(id, paths)| (id, paths.iter().map(|path| path.to_string()).collect()))
            .collect()
    };
    prop_assert_eq!(ephemerals(&restored.tree), ephemerals(served));
    Ok(())
}

/// What the log does after a step.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pace {
    Waits,
    ForcesHalf,
    ForcesAll,
}

pub(crate) fn pace() -> impl Strategy<Value = Pace> {
    prop_oneof![3 => Just(Pace::Waits), 1 => Just(Pace::ForcesHalf), 1 => Just(Pace::ForcesAll)]
}

/// Lets the log catch up with a part of what it was not told to be safe yet.
fn force(harness: &mut Harness, pace: Pace) {
    harness.engine.take_appends(&mut harness.log);
    let safe = harness.engine.tree().last_zxid().0;
    let last = harness.log.last().map_or(0, |append| append.zxid.0);
    let up_to = match pace {
        Pace::Waits => return,
        Pace::ForcesHalf => safe + (last - safe) / 2,
        Pace::ForcesAll => last,
    };
    let now = harness.now();
    harness.engine.on_persisted(Zxid(up_to), now);
}

/// Runs steps while the log keeps its pace and the engine does `piece` in each call. Returns all there was to see: the log,
/// what each client received, and the events of those that watch.
fn paced(steps: &[(Step, Pace)], piece: Work) -> (Harness, Vec<Vec<Received>>) {
    let mut harness = Harness::new(EngineConfig {
        work_limit: piece,
        ..config()
    });
    let mut clients: Vec<Client> = (0..2).map(|_| harness.connect()).collect();
    let mut watchers: Vec<Client> = (0..20).map(|_| harness.connect()).collect();
    for watcher in &mut watchers {
        for mode in [AddWatchMode::PERSISTENT, AddWatchMode::PERSISTENT_RECURSIVE] {
            let path = "/".into();
            harness.call(watcher, OpCode::ADD_WATCH, &AddWatchRequest { path, mode });
        }
        // One-shot watches, of which a step may use up several.
        for number in 0..13 {
            let path = path(number).into();
            let request = PathWatchRequest { path, watch: true };
            harness.call(watcher, OpCode::EXISTS, &request);
        }
    }
    let mut seen = [Vec::new(), Vec::new()];
    for (number, (step, pace)) in steps.iter().enumerate() {
        let asking = &mut watchers[number % 20];
        harness.send(asking, OpCode::PING, &crate::support::Raw(vec![]));
        match (request(step), step) {
            (Some((who, op, request)), _) => {
                harness.send(&mut clients[who], op, &request);
            }
            (None, Step::Close(who)) => {
                harness.send(
                    &mut clients[*who],
                    OpCode::CLOSE_SESSION,
                    &crate::support::Raw(vec![]),
                );
                force(&mut harness, Pace::ForcesAll);
                harness.commit();
                seen[*who].extend(harness.received(&mut clients[*who]));
                clients[*who] = harness.connect();
            }
            (None, _) => {}
        }
        force(&mut harness, *pace);
    }
    force(&mut harness, Pace::ForcesAll);
    harness.commit();
    let mut seen = Vec::from(seen);
    for (seen, client) in seen.iter_mut().zip(&mut clients) {
        seen.extend(harness.received(client));
    }
    seen.extend(
        watchers
            .iter_mut()
            .map(|client| events(harness.received(client))),
    );
    (harness, seen)
}

/// The events in what a client received. Each comes before any reply that shows its change.
fn events(received: Vec<Received>) -> Vec<Received> {
    let mut shown = Zxid(0);
    received
        .into_iter()
        .filter(|received| match received {
            Received::Event(_, path, zxid) => {
                assert!(*zxid > shown, "{path} at {zxid} after a reply at {shown}");
                true
            }
            Received::Reply(header, _) => {
                shown = header.zxid;
                false
            }
        })
        .collect()
}

fn how_late_and_how_slow_does_not_matter(
    steps: &[(Step, Pace)],
    piece: Work,
) -> Result<(), TestCaseError> {
    let at_once: Vec<_> = steps
        .iter()
        .map(|(step, _)| (step.clone(), Pace::ForcesAll))
        .collect();
    let (late, told_late) = paced(steps, piece);
    let (prompt, told_promptly) = paced(&at_once, Budget::DEFAULT_LIMIT);
    prop_assert_eq!(&late.log, &prompt.log);
    prop_assert_eq!(told_late, told_promptly);
    prop_assert_eq!(image(late.engine.tree()), image(prompt.engine.tree()));
    let mut replayed = Database::empty(true);
    for append in &late.log {
        let (header, txn, digest) = decode_txn(&append.payload).unwrap();
        replayed.replay(&header, &txn, digest);
    }
    prop_assert_eq!(image(&replayed.tree), image(late.engine.tree()));
    prop_assert_eq!(replayed.tree.digest(), late.engine.tree().digest());
    prop_assert_eq!(replayed.tree.data_size(), late.engine.tree().data_size());
    prop_assert_eq!(replayed.tree.last_zxid(), late.engine.tree().last_zxid());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(40, 200), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_fuzzy_snapshot_and_the_log_lead_to_the_tree_that_served(steps in prop::collection::vec(step(), 1..50)) {
        run(&steps)?;
    }

    #[test]
    fn answers_events_and_log_do_not_depend_on_how_fast_the_log_and_the_engine_are(
        steps in prop::collection::vec((step(), pace()), 1..80),
        items in prop_oneof![Just(1), 2..100_u64],
    ) {
        how_late_and_how_slow_does_not_matter(&steps, Work { items, ..Budget::DEFAULT_LIMIT })?;
    }
}

/// A node that was deleted and made again, with a child by the time the walk meets it: the log's word on the first one must
/// not reach the second.
#[test]
fn a_transaction_does_not_touch_a_later_node_of_its_path() {
    let steps = [
        Step::Create(0, 0, 0),
        Step::SetData(0, 1),
        Step::Delete(0),
        Step::Create(0, 0, 0),
        Step::Create(0, 4, 0),
    ];
    run(&steps).unwrap();
}
