//! The ephemeral cleanup workload, which closes many sessions at once. Each session owns several
//! ephemeral nodes.
//!
//! Latency is the time from the first closeSession request to the last reply. By then, the server
//! must have deleted all the ephemeral nodes. The rate is the number of sessions closed per second.

use std::net::SocketAddr;
use std::time::Instant;

use super::pipelined::{Meter, Span};
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BlockingConn, BufferSize, ConnEvent, ConnPool};
use crate::load::wire::{self, Cursor};
use crate::sample::Sample;

pub(super) fn run(
    addr: SocketAddr,
    pid: Option<u32>,
    root: &str,
    sessions: usize,
    nodes_per_session: usize,
    span: Span,
) -> BenchResult<Sample> {
    let parent = format!("{root}/ephemerals");
    let mut conn = BlockingConn::open(addr)?;
    conn.call_all([wire::create(&parent, b"", wire::PERSISTENT)])?;
    let close = wire::close_session();
    let close_xid =
        i32::try_from(nodes_per_session).expect("the node count per session fits in an i32") + 1;
    let mut meter = Meter::new(pid);
    let start = Instant::now();
    let mut rounds: u64 = 0;
    while rounds == 0 || start.elapsed() < span.warm_up + span.measure {
        let mut pool = ConnPool::new()?;
        pool.open_sessions(addr, sessions, BufferSize::Small)?;
        for slot in 0..sessions {
            for (node, xid) in (1..close_xid).enumerate() {
                let create =
                    wire::create(&format!("{parent}/{slot}-{node}"), b"e", wire::EPHEMERAL);
                wire::put_request(pool.out(slot), &create, xid);
            }
            pool.flush(slot)?;
        }
        pool.poll_until(
            "ephemeral nodes to be created",
            |remaining, _, event, _| {
                let ConnEvent::Frame(frame) = event else {
                    return Err(connection_closed());
                };
                let header = Cursor::new(frame).header()?;
                ensure!(
                    header.err == 0,
                    "creating an ephemeral node failed with error code {}",
                    header.err
                );
                *remaining -= 1;
                Ok(*remaining == 0)
            },
            &mut (sessions * nodes_per_session),
        )?;
        let before = conn.children(&parent)?.len();
        ensure!(
            before == sessions * nodes_per_session,
            "found {before} ephemeral nodes, expected {}",
            sessions * nodes_per_session
        );

        let sent = Instant::now();
        let measuring = start.elapsed() >= span.warm_up;
        if measuring {
            meter.start(sent)?;
        }
        for slot in 0..sessions {
            wire::put_request(pool.out(slot), &close, close_xid);
            pool.flush(slot)?;
        }
        let mut replied = vec![false; sessions];
        pool.poll_until(
            "sessions to be closed",
            |remaining, slot, event, _| {
                match event {
                    ConnEvent::Frame(frame) => {
                        let header = Cursor::new(frame).header()?;
                        ensure!(
                            header.xid == close_xid && header.err == 0,
                            "unexpected reply to closeSession: {header:?}"
                        );
                        ensure!(
                            !std::mem::replace(&mut replied[slot], true),
                            "duplicate reply to closeSession"
                        );
                        *remaining -= 1;
                    }
                    ConnEvent::Closed if replied[slot] => {}
                    ConnEvent::Closed => return Err(connection_closed()),
                }
                Ok(*remaining == 0)
            },
            &mut sessions.clone(),
        )?;
        let elapsed = sent.elapsed();
        if measuring {
            meter.stop(Instant::now())?;
            meter.record(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX));
            rounds += 1;
        }
        let survivors = conn.children(&parent)?.len();
        ensure!(
            survivors == 0,
            "{survivors} ephemeral nodes outlived their sessions"
        );
    }
    conn.close()?;
    meter.into_sample_with_ops(rounds * sessions as u64)
}

fn connection_closed() -> BenchError {
    BenchError::Validation("connection closed with a request still in flight".into())
}
