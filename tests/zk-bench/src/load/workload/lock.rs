//! The lock workload, which implements ZooKeeper's lock recipe with raw operations.
//!
//! Each contender creates an ephemeral sequential node, lists the children and watches its
//! predecessor. When a contender acquires the lock, it releases it immediately and rejoins the
//! queue, so there is always a waiter.
//!
//! The reported latency is the handoff time. A handoff starts when the holder sends its delete
//! request. It ends when the next contender receives a getChildren reply in which its own node is
//! first. The workload checks that the lock is granted in sequence number order and never has two
//! holders.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::pipelined::{Meter, Span};
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BufferSize, ConnPool, REPLY_TIMEOUT};
use crate::load::wire::{self, Cursor};
use crate::sample::Sample;

/// The reply or event that a contender is waiting for.
enum State {
    Create,
    Children,
    /// Waiting for the reply to the `exists` request for the predecessor node.
    Exists,
    /// Waiting for the notification that the predecessor node was deleted.
    Event,
    /// Waiting for the reply to the `exists` request. The watch event has already arrived.
    ExistsAfterEvent,
    Delete,
}

struct Contender {
    state: State,
    xid: i32,
    /// The name of this contender's node under the lock path.
    name: String,
    predecessor: String,
}

impl Contender {
    fn send(&mut self, state: State, request: &[u8], out: &mut Vec<u8>) {
        self.state = state;
        self.xid += 1;
        wire::put_request(out, request, self.xid);
    }
}

/// State shared by all contenders.
struct SharedState {
    parent: String,
    create_request: Vec<u8>,
    children_request: Vec<u8>,
    /// Sequence number of the most recent holder's node. Each new holder must have a higher number.
    last_granted: Option<u64>,
    /// The time at which the previous holder sent its delete request. This marks the start of the
    /// handoff.
    last_release: Option<Instant>,
    meter: Meter,
    grants: u64,
}

pub(super) fn run(
    addr: SocketAddr,
    pid: Option<u32>,
    root: &str,
    contenders: usize,
    span: Span,
) -> BenchResult<Sample> {
    let parent = format!("{root}/lock");
    let mut conn = crate::load::conn::BlockingConn::open(addr)?;
    conn.call_all([wire::create(&parent, b"", wire::PERSISTENT)])?;
    conn.close()?;
    let mut shared = SharedState {
        create_request: wire::create(&format!("{parent}/lock-"), b"", wire::EPHEMERAL_SEQUENTIAL),
        children_request: wire::get_children(&parent),
        parent,
        last_granted: None,
        last_release: None,
        meter: Meter::new(pid),
        grants: 0,
    };
    let mut pool = ConnPool::new()?;
    pool.open_sessions(addr, contenders, BufferSize::Small)?;
    let mut contender_states = Vec::new();
    for slot in 0..contenders {
        let mut contender = Contender {
            state: State::Create,
            xid: 0,
            name: String::new(),
            predecessor: String::new(),
        };
        contender.send(State::Create, &shared.create_request, pool.out(slot));
        pool.flush(slot)?;
        contender_states.push(contender);
    }
    let start = Instant::now();
    let mut last_progress = start;
    loop {
        let now = Instant::now();
        if !shared.meter.running && now - start >= span.warm_up {
            shared.meter.start(now)?;
        }
        if now - start >= span.warm_up + span.measure && shared.meter.recorded() > 0 {
            shared.meter.stop(now)?;
            return shared.meter.into_sample_with_ops(shared.grants);
        }
        let had_events = pool.poll_once(Duration::from_millis(200), |slot, frame, out| {
            shared.on_frame(&mut contender_states[slot], frame, out)
        })?;
        if had_events {
            last_progress = now;
        } else if last_progress.elapsed() > REPLY_TIMEOUT {
            return Err(BenchError::TimedOut(
                "the lock did not pass to another contender within 60 s".into(),
            ));
        }
    }
}

impl SharedState {
    fn on_frame(
        &mut self,
        contender: &mut Contender,
        frame: &[u8],
        out: &mut Vec<u8>,
    ) -> BenchResult<()> {
        let mut body = Cursor::new(frame);
        let header = body.header()?;
        if header.xid == wire::XID_NOTIFICATION {
            let (kind, path) = wire::parse_watch_event(&mut body)?;
            ensure!(
                kind == wire::EVENT_DELETED
                    && path == format!("{}/{}", self.parent, contender.predecessor).as_bytes(),
                "unexpected watch event of type {kind} for {} while waiting for {} to be deleted",
                path.escape_ascii(),
                contender.predecessor
            );
            match contender.state {
                State::Event => contender.send(State::Children, &self.children_request, out),
                State::Exists => contender.state = State::ExistsAfterEvent,
                _ => {
                    return Err(BenchError::Validation(
                        "received a NodeDeleted event, but no watch was set".into(),
                    ));
                }
            }
            return Ok(());
        }
        ensure!(
            header.xid == contender.xid,
            "reply has xid {}, expected {}",
            header.xid,
            contender.xid
        );
        match contender.state {
            State::Create => {
                ensure!(
                    header.err == 0,
                    "create failed with error code {}",
                    header.err
                );
                let path = String::from_utf8_lossy(body.buffer()?).into_owned();
                body.expect_end()?;
                let name = path
                    .strip_prefix(&self.parent)
                    .and_then(|rest| rest.strip_prefix('/'));
                contender.name = name
                    .ok_or_else(|| {
                        BenchError::Validation(format!(
                            "create returned {path}, which is not under the lock path"
                        ))
                    })?
                    .to_owned();
                contender.send(State::Children, &self.children_request, out);
            }
            State::Children => {
                ensure!(
                    header.err == 0,
                    "getChildren failed with error code {}",
                    header.err
                );
                match find_predecessor(&mut body, &contender.name)? {
                    None => {
                        self.on_grant(&contender.name)?;
                        let delete = wire::delete(&format!("{}/{}", self.parent, contender.name));
                        self.last_release = Some(Instant::now());
                        contender.send(State::Delete, &delete, out);
                    }
                    Some(before) => {
                        contender.predecessor = before;
                        let exists = wire::exists(
                            &format!("{}/{}", self.parent, contender.predecessor),
                            true,
                        );
                        contender.send(State::Exists, &exists, out);
                    }
                }
            }
            State::Exists if header.err == wire::NO_NODE => {
                contender.send(State::Children, &self.children_request, out)
            }
            State::Exists => {
                ensure!(
                    header.err == 0,
                    "exists failed with error code {}",
                    header.err
                );
                contender.state = State::Event;
            }
            State::Delete => {
                ensure!(
                    header.err == 0,
                    "deleting the lock node failed with error code {}",
                    header.err
                );
                contender.send(State::Create, &self.create_request, out);
            }
            State::Event => {
                return Err(BenchError::Validation(
                    "received an unexpected reply while waiting for a watch event".into(),
                ));
            }
            State::ExistsAfterEvent => {
                // The node existed when `exists` set the watch, so the reply must precede the
                // deletion event.
                return Err(BenchError::Validation(
                    "received a watch event before the reply to the exists request that set the \
                     watch"
                        .into(),
                ));
            }
        }
        Ok(())
    }

    fn on_grant(&mut self, name: &str) -> BenchResult<()> {
        let number = sequence_number(name)?;
        ensure!(
            self.last_granted.is_none_or(|last| number > last),
            "lock granted out of order: sequence number {number} after {:?}",
            self.last_granted
        );
        self.last_granted = Some(number);
        if self.meter.running {
            self.grants += 1;
            if let Some(last_release) = self.last_release {
                self.meter
                    .record(u64::try_from(last_release.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
        }
        Ok(())
    }
}

/// Parses the ten-digit suffix of a sequential node's name.
fn sequence_number(name: &str) -> BenchResult<u64> {
    let digits = name.len().checked_sub(10).and_then(|at| name.get(at..));
    digits
        .and_then(|digits| digits.parse().ok())
        .ok_or_else(|| BenchError::Validation(format!("{name} has no sequence number")))
}

/// Finds the predecessor of `own_name` in a getChildren reply, which may be unsorted. Returns
/// `None` if `own_name` has the lowest sequence number.
fn find_predecessor(body: &mut Cursor<'_>, own_name: &str) -> BenchResult<Option<String>> {
    let own_number = sequence_number(own_name)?;
    let mut before: Option<(u64, String)> = None;
    let mut found = false;
    for _ in 0..body.int()? {
        let name = String::from_utf8_lossy(body.buffer()?).into_owned();
        let number = sequence_number(&name)?;
        found |= number == own_number;
        if number < own_number && before.as_ref().is_none_or(|(best, _)| number > *best) {
            before = Some((number, name));
        }
    }
    body.expect_end()?;
    ensure!(
        found,
        "getChildren did not return the contender's node {own_name}"
    );
    Ok(before.map(|(_, name)| name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn children_reply(names: &[&str]) -> Vec<u8> {
        let mut body = Vec::new();
        wire::put_int(&mut body, i32::try_from(names.len()).unwrap());
        for name in names {
            wire::put_buffer(&mut body, name.as_bytes());
        }
        body
    }

    #[test]
    fn predecessor_is_child_with_next_lower_sequence_number() {
        let body = children_reply(&["lock-0000000007", "lock-0000000003", "lock-0000000005"]);
        let before = find_predecessor(&mut Cursor::new(&body), "lock-0000000007").unwrap();
        assert_eq!(before.as_deref(), Some("lock-0000000005"));
        assert_eq!(
            find_predecessor(&mut Cursor::new(&body), "lock-0000000003").unwrap(),
            None
        );
        assert!(
            find_predecessor(&mut Cursor::new(&body), "lock-0000000009").is_err(),
            "a node missing from the child list must be an error"
        );
    }

    #[test]
    fn run_fails_if_lock_is_granted_out_of_order() {
        let mut shared = SharedState {
            parent: "/l".into(),
            create_request: Vec::new(),
            children_request: Vec::new(),
            last_granted: None,
            last_release: None,
            meter: Meter::new(None),
            grants: 0,
        };
        shared.on_grant("lock-0000000002").unwrap();
        assert!(shared.on_grant("lock-0000000001").is_err());
    }
}
