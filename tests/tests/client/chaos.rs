//! Injects random network faults into one session and checks every reported result.
//!
//! A second client that bypasses the proxy reads the actual server state. A failure prints its
//! seed; replay it with `ZK_TEST_SEED=<seed>`. Set `ZK_CHAOS_ROUNDS` for a longer run.

use std::assert_matches;
use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::WAIT_TIMEOUT;
use tests::session_fixture::{SessionFixture, retrying, wait_connected};
use zk_client::{Error, ErrorKind, EventKind, OpCode, Outcome, Stat, Zxid};

const DEFAULT_ROUNDS: u64 = 150;
const MAX_PIPELINE_LEN: usize = 6;

fn env_or(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, got {text:?}")),
        Err(_) => default,
    }
}

/// Injects a random fault, or occasionally none. The fault may trigger immediately or on later
/// traffic.
fn inject_fault(rng: &mut fastrand::Rng, proxy: &Proxy) {
    let direction = if rng.bool() {
        Direction::ToServer
    } else {
        Direction::ToClient
    };
    let operation = [OpCode::SET_DATA, OpCode::GET_DATA, OpCode::SET_WATCHES][rng.usize(0..3)];
    match rng.u8(0..8) {
        0 => proxy.disconnect_all(),
        1 => proxy.reset_all(),
        2 | 3 => proxy.disconnect_after_bytes(direction, rng.usize(0..400)),
        4 => proxy.drop_next_reply(operation, true),
        5 => {
            let fate = if rng.bool() {
                RequestFate::Withheld
            } else {
                RequestFate::Delivered
            };
            proxy.disconnect_at_request(operation, rng.usize(1..5), fate);
        }
        6 => proxy.delay(direction, Duration::from_millis(rng.u64(1..20))),
        _ => {}
    }
}

/// Checks the results of pipelined writes to one node.
///
/// Only the first `applied` writes took effect on the server. None of these may report `NotDone`,
/// and none of the remaining writes may report success.
fn check_pipeline(results: &[Result<Stat, Error>], applied: usize, first_version: i32) {
    for (index, result) in results.iter().enumerate() {
        let was_applied = index < applied;
        match result {
            Ok(stat) => {
                assert!(
                    was_applied,
                    "write {index} succeeded, but only {applied} writes were applied"
                );
                let offset = i32::try_from(index).expect("pipeline index fits in i32");
                assert_eq!(stat.version, first_version + 1 + offset);
            }
            Err(error) if error.outcome() == Outcome::NotDone => {
                assert!(
                    !was_applied,
                    "write {index} was applied but reported as NotDone: {error}"
                );
            }
            Err(error) => {
                assert_matches!(error.kind(), ErrorKind::ConnectionLost, "{error}");
            }
        }
    }
}

#[tokio::test]
async fn fs_c18_results_match_server_state_under_random_faults() -> Result<(), Error> {
    let seed = testkit::seed();
    let rounds = env_or("ZK_CHAOS_ROUNDS", DEFAULT_ROUNDS);
    let mut rng = fastrand::Rng::with_seed(seed);
    let fixture = SessionFixture::start(Duration::from_secs(60)).await;
    let (client, direct) = (&fixture.client, &fixture.direct);
    let session = client.session_id();
    direct.create("/watched", "").await?;
    let mut last_mzxid = Zxid(0);
    let (mut complete, mut partial, mut unknown) = (0, 0, 0);
    for round in 0..rounds {
        let (_, watch) = retrying(client).get_data("/watched").watch().await?;
        let before = direct.get_data("/a").await?.stat.version;
        inject_fault(&mut rng, &fixture.proxy);
        let writes: Vec<_> = (0..rng.usize(1..=MAX_PIPELINE_LEN))
            .map(|index| {
                let client = client.clone();
                // Tasks are first polled in spawn order, so the writes are sent in that order.
                tokio::spawn(async move {
                    client
                        .set_data("/a", format!("{round}-{index}"))
                        .send()
                        .await
                })
            })
            .collect();
        let mut results = Vec::new();
        for write in writes {
            let result = tokio::time::timeout(WAIT_TIMEOUT, write).await;
            results.push(
                result
                    .expect("write should complete in time")
                    .expect("write task should not panic"),
            );
        }
        if rng.bool() {
            inject_fault(&mut rng, &fixture.proxy);
        }
        direct.set_data("/watched", round.to_string()).await?;
        fixture.proxy.heal();
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch)
            .await
            .expect("watch should fire");
        assert_eq!(event.kind, EventKind::DataChanged, "round {round}");
        // After the client has reconnected and synced, no requests from earlier connections are
        // pending.
        wait_connected(client).await;
        retrying(client).sync("/a").await?;
        direct.sync("/a").await?;
        let expected = direct.get_data("/a").await?;
        let applied =
            usize::try_from(expected.stat.version - before).expect("versions never decrease");
        assert!(
            applied <= results.len(),
            "round {round}: a write was sent twice"
        );
        check_pipeline(&results, applied, before);
        *if applied == results.len() {
            &mut complete
        } else {
            &mut partial
        } += 1;
        let is_unknown = |result: &&Result<Stat, Error>| matches!(result, Err(error) if error.outcome() == Outcome::Unknown);
        unknown += results.iter().filter(is_unknown).count();
        if applied > 0 {
            assert_eq!(
                expected.data,
                format!("{round}-{}", applied - 1),
                "round {round}"
            );
        }
        // The session must never read state older than what it has already seen.
        let actual = retrying(client).get_data("/a").await?;
        assert_eq!(
            (actual.stat, actual.data),
            (expected.stat, expected.data),
            "round {round}"
        );
        assert!(actual.stat.mzxid >= last_mzxid, "round {round}");
        last_mzxid = actual.stat.mzxid;
        assert_eq!(client.session_id(), session, "round {round}");
    }
    // Check coverage: the faults must have hit many pipelines, but not all of them.
    assert!(
        rounds < DEFAULT_ROUNDS || complete > 10 && partial > 10 && unknown > 10,
        "poor fault coverage: {complete} pipelines fully applied, {partial} interrupted, {unknown} \
         writes with an unknown outcome"
    );
    Ok(())
}
