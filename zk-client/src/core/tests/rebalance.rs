//! Tests for moving between servers after the host list changes.

use std::assert_matches;

use super::*;

fn host_names(numbers: &[usize]) -> Vec<String> {
    numbers
        .iter()
        .map(|number| format!("host-{number}"))
        .collect()
}

/// Returns the host index of the latest connection attempt.
fn last_connect_host(script: &Script) -> Option<usize> {
    script.log.iter().rev().find_map(|output| match output {
        Output::Connect { host, .. } => Some(*host),
        _ => None,
    })
}

fn has_disconnected(script: &Script) -> bool {
    let mut log = script.log.iter();
    log.any(|output| matches!(output, Output::Disconnect { .. }))
}

#[test]
fn client_waits_for_replies_before_disconnecting_from_removed_host() {
    let mut script = Script::connected(config(1));
    let in_flight = script.submit(OpCode::CREATE, "/a", None);
    script.sent();
    script.input(Input::UpdateHosts(host_names(&[2])));
    script.advance(100);
    assert!(
        !has_disconnected(&script),
        "the client should wait for the outstanding reply before switching servers"
    );
    // New requests now wait for the next connection.
    let queued = script.submit(OpCode::CREATE, "/b", None);
    assert_eq!(script.ops(), []);
    script.receive(&reply(1, 7, ErrorCode::OK));
    assert!(script.result(in_flight).unwrap().is_ok());
    assert_eq!(
        script.states(),
        [SessionState::Suspended { session: SESSION }]
    );
    assert_eq!(
        last_connect_host(&script),
        Some(0),
        "the client should connect to the only host immediately"
    );
    assert_eq!(script.attach(SESSION).session_id, SESSION);
    assert_eq!(script.ops(), [OpCode::CREATE]);
    script.receive(&reply(2, 8, ErrorCode::OK));
    assert!(script.result(queued).unwrap().is_ok());
}

#[test]
fn client_waits_for_slow_removed_host_until_the_read_timeout() {
    let mut script = Script::connected(config(1));
    let in_flight = script.submit(OpCode::CREATE, "/a", None);
    script.input(Input::UpdateHosts(host_names(&[2])));
    script.advance(T * 2 / 3 - 1);
    assert!(!has_disconnected(&script));
    script.advance(1);
    let (kind, outcome) = script.failure(in_flight);
    assert_matches!(kind, ErrorKind::ConnectionLost);
    assert_eq!(outcome, Outcome::Unknown);
}

#[test]
fn client_stays_connected_when_hosts_are_reordered() {
    let mut script = Script::connected(config(3));
    script.input(Input::UpdateHosts(host_names(&[3, 1, 2])));
    script.advance(200);
    assert!(!has_disconnected(&script));
}

#[test]
fn pending_server_switch_is_canceled_when_new_hosts_are_removed() {
    let mut script = Script::connected(config(1));
    let many: Vec<_> = (1..100).collect();
    script.input(Input::UpdateHosts(host_names(&many)));
    let in_flight = script.submit(OpCode::EXISTS, "/a", None);
    script.advance(100);
    script.sent();
    let queued = script.submit(OpCode::EXISTS, "/a", None);
    assert_eq!(script.ops(), []);
    script.input(Input::UpdateHosts(host_names(&[1])));
    assert_eq!(script.ops(), [OpCode::EXISTS]);
    for (xid, caller) in [(1, in_flight), (2, queued)] {
        script.receive(&reply(xid, 7, ErrorCode::OK));
        assert!(script.result(caller).unwrap().is_ok());
    }
    assert!(!has_disconnected(&script));
}

#[test]
fn connect_attempt_to_removed_host_is_aborted() {
    let mut script = Script::new(config(2));
    let tried = script.advance_until_connect();
    let other = 2 - tried;
    script.input(Input::UpdateHosts(host_names(&[other])));
    assert!(has_disconnected(&script));
    script.advance_until_connect();
    script.attach(SESSION);
    assert_eq!(script.states(), [connected(SESSION)]);
    // While disconnected, the client simply uses the new list.
    script.disconnect();
    script.log.clear();
    script.input(Input::UpdateHosts(host_names(&[7, 8])));
    assert!(script.advance_until_connect() < 2);
}

#[test]
fn probe_is_restarted_when_host_list_changes() {
    let mut script = Script::new(Config {
        allow_read_only: true,
        ..config(2)
    });
    script.start_handshake();
    script.receive(&connect_response(SESSION, T, true));
    script.advance(100);
    let probed = |script: &Script| {
        let probes = script.log.iter().filter_map(|output| match output {
            Output::Probe { host } => Some(*host),
            _ => None,
        });
        probes.collect::<Vec<_>>()
    };
    assert_eq!(probed(&script).len(), 1);
    script.input(Input::UpdateHosts(host_names(&[1, 2])));
    script.tick();
    assert_eq!(
        probed(&script).len(),
        2,
        "a new probe should be sent immediately"
    );
}
