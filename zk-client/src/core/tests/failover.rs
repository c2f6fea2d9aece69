//! Tests of how long the client waits for a silent server.

use std::assert_matches;

use super::*;
use crate::core::Phase;

/// What a server does with a pending handshake.
enum Server {
    Silent,
    Refuses,
    Accepts,
}

impl Script {
    fn host(&self) -> usize {
        self.core.phase.host().unwrap()
    }

    /// Runs until the session resumes or ends, and returns whether it resumed. `server` gets the
    /// host, the time and the age of the attempt. An established connection stays silent.
    fn reconnect(&mut self, server: impl Fn(usize, u64, u64) -> Server) -> bool {
        while self.core.session.is_some() {
            let age = self.now - self.core.attempt_started.0;
            match self.core.phase {
                Phase::Connecting { .. } => drop(self.start_handshake()),
                Phase::Handshaking { host, .. } => match server(host, self.now, age) {
                    Server::Silent => self.advance(10),
                    Server::Refuses => self.disconnect(),
                    Server::Accepts => {
                        self.receive(&connect_response(SESSION, T, false));
                        return true;
                    }
                },
                _ => self.advance(10),
            }
        }
        false
    }

    /// Returns the hosts that were tried since the last call, which must be one at a time.
    fn take_attempts(&mut self) -> Vec<usize> {
        let (mut hosts, mut is_open) = (Vec::new(), false);
        for output in self.log.drain(..) {
            match output {
                Output::Connect { host, .. } => {
                    assert!(!std::mem::replace(&mut is_open, true));
                    hosts.push(host);
                }
                Output::Disconnect { .. } => is_open = false,
                _ => {}
            }
        }
        hosts
    }
}

/// Like Apache ZooKeeper's, the followers are silent until they give up on their leader, and then
/// refuse connections until they have a new one.
#[test]
fn session_survives_a_frozen_leader_if_a_quorum_is_back_in_time_for_one_round() {
    for seed in 0..600 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let hosts = [3, 5][rng.usize(..2)];
        let mut script = Script::connected(Config {
            seed,
            ..config(hosts)
        });
        script.input(Input::Holding(rng.bool()));
        script.serve(rng.u64(..T), ErrorCode::OK);
        let expiry = script.core.session_expiry().unwrap().0;
        let (leader, elected) = (rng.usize(..hosts), expiry - T / 14 - rng.u64(..T / 3));
        let noticed = elected - rng.u64(..T / 2);
        let has_resumed = script.reconnect(|host, now, _| match now {
            _ if host == leader || now < noticed => Server::Silent,
            _ if now < elected => Server::Refuses,
            _ => Server::Accepts,
        });
        assert!(has_resumed, "seed {seed}: {:?}", script.take_attempts());
    }
}

#[test]
fn backoff_is_kept_but_does_not_outlast_the_session() {
    for (hosts, seed) in [1, 3].into_iter().cycle().zip(0..100) {
        let mut script = Script::connected(Config {
            seed,
            ..config(hosts)
        });
        let restarted = script.core.session_expiry().unwrap().0 - T / 25;
        script.disconnect();
        let has_resumed = script.reconnect(|_, now, _| match now < restarted {
            true => Server::Refuses,
            false => Server::Accepts,
        });
        let rounds = script.take_attempts().len().div_ceil(hosts);
        assert!(has_resumed && rounds <= 13, "seed {seed}: {rounds} rounds");
    }
}

#[test]
fn silent_server_is_tried_last_and_briefly() {
    let mut script = Script::connected(config(3));
    let frozen = script.host();
    assert!(script.reconnect(|_, _, _| Server::Accepts));
    script.serve(T / 3, ErrorCode::OK);
    script.log.clear();
    script.disconnect();
    let elected = script.now + 200;
    assert!(script.reconnect(|host, now, _| match now < elected {
        _ if host == frozen => Server::Silent,
        true => Server::Refuses,
        false => Server::Accepts,
    }));
    let attempts = script.take_attempts();
    assert_eq!((attempts[2], attempts.len()), (frozen, 4));
    assert!(script.now <= elected + T / 8);
}

/// Each attempt has the time that ZooKeeper's client gives it, whether or not the network was
/// already slow, and whether the connection was reset or timed out.
#[test]
fn slow_handshakes_need_one_attempt() {
    for hosts in [1, 2, 3, 5] {
        for is_reset in [true, false] {
            let handshake_ms = T / hosts.max(2) as u64 - 50;
            let mut script = Script::connected(config(hosts));
            for _ in 0..10 {
                if is_reset {
                    script.disconnect();
                }
                assert!(script.reconnect(|_, _, age| match age < handshake_ms {
                    true => Server::Silent,
                    false => Server::Accepts,
                }));
                assert_eq!(script.take_attempts().len(), 1, "{hosts} hosts");
                script.serve(T / 3, ErrorCode::OK);
            }
        }
    }
}

#[test]
fn last_round_allows_for_a_network_that_has_become_slow() {
    for (seed, handshake_ms) in (0..100).zip([400, 800, 1_600].into_iter().cycle()) {
        let mut script = Script::connected(Config { seed, ..config(3) });
        script.input(Input::Holding(true));
        let elected = script.core.session_expiry().unwrap().0 - handshake_ms - T / 30;
        script.disconnect();
        let has_resumed = script.reconnect(|_, now, age| match now < elected {
            _ if age < handshake_ms => Server::Silent,
            true => Server::Refuses,
            false => Server::Accepts,
        });
        assert!(has_resumed, "seed {seed}");
    }
}

#[test]
fn timeout_of_a_holders_short_attempt_does_not_shorten_later_ones() {
    let mut script = Script::connected(config(2));
    script.input(Input::Holding(true));
    script.serve(T / 2, ErrorCode::OK);
    script.disconnect();
    // One host is dead, and connecting to the other takes a fifth of the session timeout.
    let dead = script.advance_until_connect();
    while script.advance_until_connect() == dead
        || script.now < script.core.attempt_started.0 + T / 5
    {
        match script.host() == dead {
            true => script.disconnect(),
            false => script.advance(10),
        }
    }
    assert_eq!(script.core.session_id(), SESSION);
}

#[test]
fn close_reaches_a_healthy_server_past_a_frozen_minority() {
    for seed in 0..100 {
        let mut script = Script::connected(Config { seed, ..config(5) });
        // One slow reply does not excuse a server's silence.
        script.submit(OpCode::SET_DATA, "/a", None);
        script.advance(1_600);
        script.receive(&reply(1, 9, ErrorCode::OK));
        if seed % 3 == 0 {
            script.disconnect();
            script.advance_until_connect();
        }
        let frozen = [script.host(), (script.host() + 1) % 5];
        script.input(Input::Close);
        let has_resumed = script.reconnect(|host, _, _| match frozen.contains(&host) {
            true => Server::Silent,
            false => Server::Accepts,
        });
        assert!(has_resumed, "seed {seed}: {:?}", script.take_attempts());
        assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    }
}

#[test]
fn close_waits_for_a_write_on_a_slow_server() {
    let mut script = Script::connected(config(3));
    let write = script.submit(OpCode::SET_DATA, "/a", None);
    script.input(Input::Close);
    script.advance(1_900);
    script.receive(&reply(1, 9, ErrorCode::OK));
    script.advance(1_000);
    script.receive(&reply(2, 10, ErrorCode::OK));
    assert!(script.result(write).unwrap().is_ok());
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: true })
    );
    assert_eq!(script.take_attempts(), [0; 0]);
}

#[test]
fn read_only_server_without_local_sessions_is_not_called_malformed() {
    let mut script = Script::new(config(1));
    script.start_handshake();
    script.receive(&reply(0, 7, ErrorCode::NOT_READ_ONLY));
    let reason = script.core.unreachable_reason(0);
    assert!(reason.contains("localSessionsEnabled"), "{reason}");
}
