//! Property test for the tree digests that an ensemble leader attaches to transactions.
//!
//! After a transaction is applied, the tree's digest must equal the digest in the transaction. This
//! must hold even if other transactions were in flight when the leader proposed it.

use proptest::prelude::*;
use zk_proto::OpCode;
use zk_proto::session::Request;
use zk_proto::txn::{Txn, decode_txn};
use zk_server_lite::engine::{Database, PeerEvent};

use super::replay::{FsyncProgress, Step, fsync_progress, request, step};
use super::support::{Client, Harness, config};

fn run(steps: &[(Step, FsyncProgress)]) -> Result<(), TestCaseError> {
    let mut harness = Harness::leader(config());
    let mut clients: Vec<Client> = (0..2).map(|_| harness.connect()).collect();
    let mut unreported = None;
    for (step, pace) in steps {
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
                unreported = None;
                harness.commit();
                clients[*client_index] = harness.connect();
            }
            (None, _) => {}
        }
        // Sometimes delay or skip the `Persisted` event for a write. The event for a later write
        // also covers all earlier writes.
        let last = harness.take_writes();
        let persisted = match pace {
            FsyncProgress::Stalled => None,
            FsyncProgress::Half => std::mem::replace(&mut unreported, last),
            FsyncProgress::All => last,
        };
        if let Some(persisted) = persisted {
            harness.deliver(PeerEvent::Persisted(persisted));
        }
    }
    // Persisting the last write implies that all earlier ones are persisted.
    harness.send(&mut clients[0], OpCode::CLOSE_SESSION, &Request::Empty);
    harness.commit();
    // Let containers, TTL nodes and the idle session expire.
    for _ in 0..20 {
        harness.advance(10_000);
    }
    prop_assert_eq!(harness.engine.counters().digest_mismatches, 0);
    let mut replayed = Database::empty(true);
    for append in &harness.log {
        let (header, txn, digest) = decode_txn(&append.bytes).unwrap();
        let expects_digest = !matches!(txn, Txn::Error(_));
        prop_assert_eq!(digest.is_some(), expects_digest, "{:?}", txn);
        replayed.replay(&header, &txn, digest);
        if let Some(digest) = digest {
            let after = replayed.tree.digest().cast_signed();
            prop_assert_eq!(digest.tree_digest, after, "{:?}", txn);
        }
    }
    let live_tree = harness.engine.tree();
    prop_assert_eq!(replayed.tree.digest(), live_tree.digest());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(30, 300), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn txn_digest_matches_tree_after_apply(steps in prop::collection::vec((step(), fsync_progress()), 1..80)) {
        run(&steps)?;
    }
}
