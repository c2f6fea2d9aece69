//! Tests for requests that close the connection every time.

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

fn is_poison(request: &Request) -> bool {
    request.body.ends_with(b"/bad\0")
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
                Some(Err(error)) if error.is_transient() => pending.push(submit(script, path)),
                Some(Err(error)) => {
                    assert!(matches!(
                        error.kind(),
                        ErrorKind::RequestClosesConnection { .. }
                    ));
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
fn poison_request_fails_and_requests_beside_it_succeed() {
    let mut script = Script::connected(config(1));
    let paths = ["/one", "/bad", "/two"];
    assert_eq!(read_all(&mut script, &paths, is_poison), (vec!["/bad"], 20));
    assert_eq!(read_all(&mut script, &paths, is_poison), (vec!["/bad"], 0));
}

#[test]
fn large_poison_request_fails_after_fewer_attempts() {
    let mut script = Script::connected(config(1));
    let path = format!("/{}/bad", "x".repeat(1024));
    assert_eq!(
        read_all(&mut script, &[&path], is_poison),
        (vec![&*path], 8)
    );
}

#[test]
fn poison_request_gets_one_attempt_after_each_backoff() {
    let mut script = Script::connected(config(1));
    read_all(&mut script, &["/bad"], is_poison);
    idle(&mut script, 30);
    assert_eq!(
        read_all(&mut script, &["/bad"], is_poison),
        (vec!["/bad"], 1)
    );
    idle(&mut script, 30);
    assert_eq!(
        read_all(&mut script, &["/bad"], |_| false),
        (vec!["/bad"], 0)
    );
    idle(&mut script, 30);
    assert_eq!(read_all(&mut script, &["/bad"], |_| false), (vec![], 0));
}

#[test]
fn request_is_not_blamed_if_connection_also_closes_without_it() {
    // Each connection survives this many frames, whatever they are.
    for lifetime in 0..10 {
        let mut script = Script::connected(config(1));
        let (mut frames, mut losses) = (0, 0);
        let closes = |_: &Request| {
            frames += 1;
            let closes = frames > lifetime && losses < 30;
            if closes {
                (frames, losses) = (0, losses + 1);
            }
            closes
        };
        let (failed, _) = read_all(&mut script, &["/a", "/b", "/c", "/d"], closes);
        assert!(failed.is_empty(), "{failed:?} with lifetime {lifetime}");
    }
}

#[test]
fn request_is_not_blamed_for_timeouts() {
    let mut script = Script::connected(config(1));
    for _ in 0..20 {
        let caller = script.submit(OpCode::GET_DATA, "/a", None);
        script.advance(T * 2 / 3);
        assert!(matches!(
            script.failure(caller).0,
            ErrorKind::ConnectionLost
        ));
        script.attach(SESSION);
    }
}

#[test]
fn request_is_not_blamed_if_server_holds_it_before_closing() {
    let mut script = Script::connected(config(1));
    for _ in 0..20 {
        let caller = script.submit(OpCode::GET_DATA, "/a", None);
        while let [request] = &script.sent()[..]
            && request.op == OpCode::PING
        {
            script.receive(&reply(request.xid, 1, ErrorCode::OK));
        }
        script.advance(1_500);
        script.disconnect();
        assert!(matches!(
            script.failure(caller).0,
            ErrorKind::ConnectionLost
        ));
        script.attach(SESSION);
    }
}
