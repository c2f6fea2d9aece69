//! The watch fan-out workload, in which many sessions watch one node and another session updates
//! that node.
//!
//! Latency is the time from the setData request to the last notification. The rate is the number of
//! notifications per second.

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
    watchers: usize,
    span: Span,
) -> BenchResult<Sample> {
    let path = format!("{root}/watched");
    let mut conn = BlockingConn::open(addr)?;
    conn.call_all([wire::create(&path, b"0", wire::PERSISTENT)])?;
    let mut pool = ConnPool::new()?;
    pool.open_sessions(addr, watchers, BufferSize::Small)?;
    let setter = watchers;
    pool.open_sessions(addr, 1, BufferSize::Small)?;

    let watch = wire::get_data(&path, true);
    let set = wire::set_data(&path, b"1");
    let mut meter = Meter::new(pid);
    let start = Instant::now();
    let mut rounds: u64 = 0;
    for xid in 1.. {
        for slot in 0..watchers {
            wire::put_request(pool.out(slot), &watch, xid);
            pool.flush(slot)?;
        }
        let mut registered = vec![false; watchers];
        pool.poll_until(
            "watches to be registered",
            |remaining, slot, event, _| {
                let ConnEvent::Frame(frame) = event else {
                    return Err(connection_closed());
                };
                let header = Cursor::new(frame).header()?;
                ensure!(
                    header.xid == xid && header.err == 0,
                    "unexpected reply to getData with a watch: {header:?}"
                );
                ensure!(
                    !std::mem::replace(&mut registered[slot], true),
                    "duplicate reply to getData"
                );
                *remaining -= 1;
                Ok(*remaining == 0)
            },
            &mut watchers.clone(),
        )?;

        let now = Instant::now();
        let measuring = now - start >= span.warm_up;
        if now - start >= span.warm_up + span.measure && rounds > 0 {
            break;
        }
        if measuring {
            meter.start(now)?;
        }
        let sent = Instant::now();
        wire::put_request(pool.out(setter), &set, xid);
        pool.flush(setter)?;
        let mut notified = vec![false; watchers];
        let mut last_notified = sent;
        // Also wait for the setData reply, but do not include it in the measured latency.
        pool.poll_until(
            "watch notifications",
            |remaining, slot, event, _| {
                let ConnEvent::Frame(frame) = event else {
                    return Err(connection_closed());
                };
                let mut cursor = Cursor::new(frame);
                let header = cursor.header()?;
                if slot == setter {
                    ensure!(
                        header.xid == xid && header.err == 0,
                        "unexpected reply to setData: {header:?}"
                    );
                } else {
                    ensure!(
                        header.xid == wire::XID_NOTIFICATION && header.err == 0,
                        "expected a watch notification, got {header:?}"
                    );
                    let (kind, event_path) = wire::parse_watch_event(&mut cursor)?;
                    ensure!(
                        kind == wire::EVENT_DATA_CHANGED && event_path == path.as_bytes(),
                        "unexpected watch event of type {kind} for {}",
                        event_path.escape_ascii()
                    );
                    ensure!(
                        !std::mem::replace(&mut notified[slot], true),
                        "duplicate watch notification for one change"
                    );
                    last_notified = Instant::now();
                }
                *remaining -= 1;
                Ok(*remaining == 0)
            },
            &mut (watchers + 1),
        )?;
        if measuring {
            meter.stop(Instant::now())?;
            meter.record(u64::try_from((last_notified - sent).as_nanos()).unwrap_or(u64::MAX));
            rounds += 1;
        }
    }
    conn.close()?;
    meter.into_sample_with_ops(rounds * watchers as u64)
}

fn connection_closed() -> BenchError {
    BenchError::Validation("a watcher's connection was closed".into())
}
