//! The session churn workload, which repeatedly opens and closes sessions with a fixed level of
//! concurrency.
//!
//! Latency is the time to open a session. The rate is the number of sessions opened and closed per
//! second.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::pipelined::{Meter, Span};
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BufferSize, ConnEvent, ConnPool, REPLY_TIMEOUT};
use crate::load::wire;
use crate::sample::Sample;

enum State {
    Connecting(Instant),
    Closing,
}

pub(super) fn run(
    addr: SocketAddr,
    pid: Option<u32>,
    concurrency: usize,
    span: Span,
) -> BenchResult<Sample> {
    let mut pool = ConnPool::new()?;
    let mut states = Vec::new();
    for _ in 0..concurrency {
        states.push(Some(State::Connecting(Instant::now())));
        pool.connect(addr, BufferSize::Small)?;
    }
    let close = wire::close_session();
    let mut meter = Meter::new(pid);
    let mut sessions = 0;
    let start = Instant::now();
    let mut last_progress = start;
    let mut finished = Vec::new();
    loop {
        let now = Instant::now();
        if !meter.running && now - start >= span.warm_up {
            meter.start(now)?;
        }
        if now - start >= span.warm_up + span.measure && meter.recorded() > 0 {
            meter.stop(now)?;
            return meter.into_sample_with_ops(sessions);
        }
        finished.clear();
        pool.poll_once(Duration::from_millis(200), |slot, event, out| {
            match (event, states[slot].take()) {
                (ConnEvent::Frame(frame), Some(State::Connecting(since))) => {
                    wire::parse_connect_response(frame)?;
                    if meter.running {
                        meter.record(u64::try_from(since.elapsed().as_nanos()).unwrap_or(u64::MAX));
                    }
                    wire::put_request(out, &close, 1);
                    states[slot] = Some(State::Closing);
                }
                (ConnEvent::Frame(frame), Some(State::Closing)) => {
                    let header = wire::Cursor::new(frame).header()?;
                    ensure!(
                        header.xid == 1 && header.err == 0 && frame.len() == 16,
                        "unexpected reply to closeSession: {header:?}"
                    );
                    sessions += u64::from(meter.running);
                    finished.push(slot);
                }
                (ConnEvent::Frame(_), None) => {
                    return Err(BenchError::Validation(
                        "unexpected frame after the reply to closeSession".into(),
                    ));
                }
                // The server closes the connection after replying. Any earlier close is an error.
                (ConnEvent::Closed, None) => {}
                (ConnEvent::Closed, Some(_)) => {
                    return Err(BenchError::Validation(
                        "connection closed before the reply to closeSession".into(),
                    ));
                }
            }
            Ok(())
        })?;
        for slot in finished.drain(..) {
            last_progress = now;
            pool.close(slot);
            states[slot] = Some(State::Connecting(Instant::now()));
            pool.reconnect(slot, addr, BufferSize::Small)?;
        }
        if last_progress.elapsed() > REPLY_TIMEOUT {
            return Err(BenchError::TimedOut(
                "still waiting for a session to close after 60 s".into(),
            ));
        }
    }
}
