//! Runs one session through a random history of network faults, and checks that every answer is true.
//!
//! A failure prints the seed: `ZK_TEST_SEED=7` replays it, and `ZK_CHAOS_ROUNDS` makes the history longer. A second
//! client, without the faulty network, reads the true state.

use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::WAIT_TIMEOUT;
use tests::session_fixture::{SessionFixture, retrying, wait_connected};
use zk_client::{Error, ErrorKind, EventKind, OpCode, Outcome, Stat, Zxid};

const DEFAULT_ROUNDS: u64 = 150;
const MAX_PIPELINE_LEN: usize = 6;

/// A number that the environment may choose.
fn env_or(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}={text}: a number is wanted")),
        Err(_) => default,
    }
}

/// Lets something go wrong, at once or soon.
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

/// What may be claimed of a pipeline of writes to one node: what was applied is its beginning, no success is missing in it
/// and nothing that is said not to be done is in it.
fn check_pipeline(results: &[Result<Stat, Error>], applied: usize, first_version: i32) {
    for (index, result) in results.iter().enumerate() {
        let was_applied = index < applied;
        match result {
            Ok(stat) => {
                assert!(
                    was_applied,
                    "write {index} is claimed, {applied} were applied"
                );
                let offset = i32::try_from(index).expect("a short pipeline");
                assert_eq!(stat.version, first_version + 1 + offset);
            }
            Err(error) if error.outcome() == Outcome::NotDone => {
                assert!(!was_applied, "write {index} was applied: {error}");
            }
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::ConnectionLost), "{error}");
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
                // First polled in this order, and so sent.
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
            results.push(result.expect("answered in time").expect("no panic"));
        }
        if rng.bool() {
            inject_fault(&mut rng, &fixture.proxy);
        }
        direct.set_data("/watched", round.to_string()).await?;
        fixture.proxy.heal();
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch)
            .await
            .expect("an event");
        assert_eq!(event.kind, EventKind::DataChanged, "round {round}");
        // What the server still had of an older connection is done by then.
        wait_connected(client).await;
        retrying(client).sync("/a").await?;
        direct.sync("/a").await?;
        let expected = direct.get_data("/a").await?;
        let applied = usize::try_from(expected.stat.version - before).expect("versions grow");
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
        // The session's own view is no older than what it has seen.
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
    // The faults were felt, and not everything fell to them.
    assert!(
        rounds < DEFAULT_ROUNDS || complete > 10 && partial > 10 && unknown > 10,
        "{complete} whole, {partial} cut short, {unknown} unknown"
    );
    Ok(())
}
