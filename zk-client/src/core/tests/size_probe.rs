//! Tests for requests that exceed the server's size limit.

use std::assert_matches;

use super::*;

/// Replies to requests in order until there are none left, or until `closes` matches one. In that
/// case, the client reconnects, and the replies that were ready at that point are lost.
fn serve(script: &mut Script, mut closes: impl FnMut(&Request) -> bool) {
    loop {
        let sent = script.sent();
        if sent.is_empty() {
            return;
        }
        if sent.iter().any(&mut closes) {
            script.disconnect();
            script.attach(SESSION);
            return;
        }
        for request in sent {
            script.receive(&reply(request.xid, 1, ErrorCode::OK));
        }
    }
}

fn is_oversized(request: &Request) -> bool {
    request.body.len() > 2_000
}

/// Retries a read of each path until it succeeds or fails permanently. Returns the failed paths and
/// the number of lost connections.
fn read_all<'p>(
    script: &mut Script,
    paths: &[&'p str],
    mut closes: impl FnMut(&Request) -> bool,
) -> (Vec<&'p str>, usize) {
    script.log.clear();
    let submit = |script: &mut Script, path| (path, script.submit(OpCode::GET_DATA, path, None));
    let mut pending = Vec::from_iter(paths.iter().map(|path| submit(script, *path)));
    let mut failed = Vec::new();
    while !pending.is_empty() {
        serve(script, &mut closes);
        for (path, caller) in std::mem::take(&mut pending) {
            match script.result(caller) {
                None => pending.push((path, caller)),
                Some(Ok(_)) => {}
                Some(Err(error)) if error.is_temporary() => pending.push(submit(script, path)),
                Some(Err(error)) => {
                    assert_matches!(error.kind(), ErrorKind::RequestClosesConnection { .. });
                    assert_eq!(error.outcome(), Outcome::NotDone);
                    failed.push(path);
                }
            }
        }
    }
    let states = script.states();
    (
        failed,
        states.iter().filter(|state| !state.is_connected()).count(),
    )
}

/// Advances time while keeping the session alive.
fn idle(script: &mut Script, seconds: u64) {
    for _ in 0..seconds {
        script.advance(1_000);
        serve(script, |_| false);
    }
}

#[test]
fn oversized_requests_fail_and_smaller_ones_succeed() {
    let mut script = Script::connected(config(1));
    let [fits, large, other] =
        [("/a", 900), ("/a", 1_000), ("/b", 1_000)].map(|(name, n)| name.repeat(n));
    for (path, losses) in [(&*large, 9), (&*other, 0)] {
        let result = read_all(&mut script, &["/one", path, &fits], is_oversized);
        assert_eq!(result, (vec![path], losses));
    }
}

#[test]
fn size_is_tested_again_after_a_growing_delay_or_a_reconnect() {
    let (mut script, path) = (Script::connected(config(1)), "/a".repeat(1_000));
    for losses in [9, 1, 0, 1] {
        let result = read_all(&mut script, &[&path], is_oversized);
        assert_eq!(result, (vec![&*path], losses));
        idle(&mut script, 30);
    }
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(read_all(&mut script, &[&path], |_| false), (vec![], 0));
}

/// Asserts that large reads succeed although `closes` ends the first 100 connections.
fn assert_not_blamed(mut closes: impl FnMut(&Request) -> bool) {
    let (mut script, path) = (Script::connected(config(1)), "/a".repeat(1_000));
    let mut losses = 0;
    let (failed, _) = read_all(&mut script, &[&*path; 12], |request| {
        let closes = losses < 100 && closes(request);
        losses += u32::from(closes);
        closes
    });
    assert_eq!(failed.len(), 0);
}

#[test]
fn request_is_not_blamed_for_a_flaky_network() {
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    for lifetime in 1..12 {
        let mut frames = (1..=lifetime).cycle();
        assert_not_blamed(|_| frames.next() == Some(lifetime));
        assert_not_blamed(|_| rng.u32(..lifetime) == 0);
    }
}

#[test]
fn request_is_not_blamed_if_server_only_replies_to_pings() {
    assert_not_blamed(|request| request.op != OpCode::PING);
}

#[test]
fn request_is_not_blamed_for_timeouts() {
    let mut script = Script::connected(config(1));
    for _ in 0..20 {
        let caller = script.submit(OpCode::GET_DATA, &"/a".repeat(1_000), None);
        script.advance(T * 2 / 3);
        assert_matches!(script.failure(caller).0, ErrorKind::ConnectionLost);
        script.attach(SESSION);
    }
}
