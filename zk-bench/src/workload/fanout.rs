//! Every session watches the data of one node, and another session sets it. The latency is the time from the set until
//! the last notification; the rate counts notifications.

use std::net::SocketAddr;
use std::time::Instant;

use super::pipelined::{Meter, Span};
use crate::conn::{BlockingConn, BufferSize, ConnEvent, ConnPool};
use crate::error::{BenchError, BenchResult, ensure};
use crate::sample::Sample;
use crate::wire::{self, Cursor};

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
                    "odd reply to a watching getData: {header:?}"
                );
                ensure!(
                    !std::mem::replace(&mut registered[slot], true),
                    "two replies to one request"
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
        // The setter's reply ends a round too, but is not part of the latency.
        pool.poll_until(
            "notifications",
            |remaining, slot, event, _| {
                let ConnEvent::Frame(frame) = event else {
                    return Err(connection_closed());
                };
                let mut cursor = Cursor::new(frame);
                let header = cursor.header()?;
                if slot == setter {
                    ensure!(
                        header.xid == xid && header.err == 0,
                        "odd reply to setData: {header:?}"
                    );
                } else {
                    ensure!(
                        header.xid == wire::XID_NOTIFICATION && header.err == 0,
                        "{header:?} instead of a notification"
                    );
                    let (kind, event_path) = wire::parse_watch_event(&mut cursor)?;
                    ensure!(
                        kind == wire::EVENT_DATA_CHANGED && event_path == path.as_bytes(),
                        "event {kind} at {}",
                        event_path.escape_ascii()
                    );
                    ensure!(
                        !std::mem::replace(&mut notified[slot], true),
                        "two notifications for one change"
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
    BenchError::Validation("the server closed a watcher's connection".into())
}
