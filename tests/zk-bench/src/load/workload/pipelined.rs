//! The driver for pipelined workloads, which keep a fixed number of requests in flight on each
//! connection.
//!
//! The driver runs on one thread. It queues a new request as soon as a reply arrives, and writes
//! the queued requests once per readiness event. It reads the clock only once per poll, so a
//! latency can be off by up to the time taken to process one batch of events.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::requests::DataRequests;
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{ConnPool, REPLY_TIMEOUT};
use crate::load::wire::Cursor;
use crate::machine::procfs;
use crate::sample::{Latency, Sample};

/// The warm-up and measurement durations of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    /// How long the workload runs before measurement starts.
    pub(crate) warm_up: Duration,
    /// The measurement period, which follows the warm-up.
    pub(crate) measure: Duration,
}

/// The xids and send times of one connection's outstanding requests.
struct InFlight {
    next_xid: i32,
    expected_xid: i32,
    /// The batches of outstanding requests, oldest first. Each entry holds the batch's send time in
    /// nanoseconds and the number of its requests that are still awaiting a reply.
    sent: VecDeque<(u64, u32)>,
    /// The zxid of the most recent reply. Used to check that zxids never decrease on this
    /// connection.
    last_zxid: i64,
}

/// Runs a pipelined workload. Opens one connection per request source and keeps `window` requests
/// in flight on each.
pub(super) fn drive(
    addr: SocketAddr,
    pids: &[u32],
    sources: &mut [DataRequests],
    window: usize,
    span: Span,
) -> BenchResult<Sample> {
    let mut pool = ConnPool::new()?;
    pool.open_sessions(addr, sources.len())?;
    let start = Instant::now();
    let mut in_flight: Vec<InFlight> = Vec::new();
    for (slot, source) in sources.iter_mut().enumerate() {
        let mut outstanding = InFlight {
            next_xid: 1,
            expected_xid: 1,
            sent: VecDeque::new(),
            last_zxid: 0,
        };
        for _ in 0..window {
            source.put_request(outstanding.next_xid, pool.out(slot));
            outstanding.next_xid += 1;
        }
        outstanding.sent.push_back((
            nanos(start.elapsed()),
            u32::try_from(window).expect("the window size fits in a u32"),
        ));
        in_flight.push(outstanding);
        pool.flush(slot)?;
    }

    let mut meter = Meter::new(pids);
    let mut stopping = false;
    let mut last_progress = Instant::now();
    loop {
        let now = Instant::now();
        let elapsed = now - start;
        if !meter.running && elapsed >= span.warm_up {
            meter.start(now)?;
        }
        let is_over = elapsed >= span.warm_up + span.measure;
        if !stopping && is_over && meter.recorded() > 0 {
            meter.stop(now)?;
            stopping = true;
        }
        let measuring = meter.running && !stopping;
        let mut timestamp = None;
        let had_events = pool.poll_once(Duration::from_millis(200), |slot, frame, out| {
            let timestamp = *timestamp.get_or_insert_with(|| nanos(start.elapsed()));
            let outstanding = &mut in_flight[slot];
            let mut cursor = Cursor::new(frame);
            let header = cursor.header()?;
            ensure!(
                header.xid == outstanding.expected_xid,
                "reply has xid {}, expected {}",
                header.xid,
                outstanding.expected_xid
            );
            ensure!(
                header.err == 0,
                "request failed unexpectedly with error code {}",
                header.err
            );
            ensure!(
                header.zxid >= outstanding.last_zxid,
                "zxid went backward: {} after {}",
                header.zxid,
                outstanding.last_zxid
            );
            outstanding.last_zxid = header.zxid;
            outstanding.expected_xid += 1;
            sources[slot].check_reply(cursor)?;
            let oldest = outstanding
                .sent
                .front_mut()
                .expect("every outstanding request has a send time");
            if measuring {
                meter.record(timestamp.saturating_sub(oldest.0));
            }
            oldest.1 -= 1;
            if oldest.1 == 0 {
                outstanding.sent.pop_front();
            }
            if !stopping {
                sources[slot].put_request(outstanding.next_xid, out);
                outstanding.next_xid += 1;
                match outstanding.sent.back_mut() {
                    Some(newest) if newest.0 == timestamp => newest.1 += 1,
                    _ => outstanding.sent.push_back((timestamp, 1)),
                }
            }
            Ok(())
        })?;
        if had_events {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > REPLY_TIMEOUT {
            return Err(BenchError::TimedOut(
                "no reply from the server within 60 s".into(),
            ));
        }
        if stopping
            && in_flight
                .iter()
                .all(|outstanding| outstanding.expected_xid == outstanding.next_xid)
        {
            return meter.into_sample();
        }
    }
}

fn nanos(elapsed: Duration) -> u64 {
    u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
}

/// Records latencies, elapsed time and CPU time for a workload.
struct Meter {
    pids: Vec<u32>,
    histogram: Histogram<u64>,
    /// The most recent latency and its repeat count. Consecutive equal latencies are batched into a
    /// single histogram update.
    pending: (u64, u64),
    running: bool,
    started: Option<(Instant, Duration, Duration)>,
    elapsed: Duration,
    server_cpu: Duration,
    generator_cpu: Duration,
}

impl Meter {
    fn new(pids: &[u32]) -> Self {
        Self {
            pids: pids.to_vec(),
            histogram: crate::sample::latency_histogram(),
            pending: (0, 0),
            running: false,
            started: None,
            elapsed: Duration::ZERO,
            server_cpu: Duration::ZERO,
            generator_cpu: Duration::ZERO,
        }
    }

    fn server_cpu_time(&self) -> BenchResult<Duration> {
        let pids = self.pids.iter().copied();
        pids.map(procfs::process_cpu_time).sum()
    }

    fn start(&mut self, now: Instant) -> BenchResult<()> {
        self.running = true;
        self.started = Some((now, self.server_cpu_time()?, procfs::thread_cpu_time()?));
        Ok(())
    }

    /// Stops the meter and adds the elapsed time and CPU time since [`Self::start`] to the totals.
    fn stop(&mut self, now: Instant) -> BenchResult<()> {
        let (started, server_cpu, generator_cpu) =
            self.started.take().expect("the meter was started");
        self.elapsed += now - started;
        self.server_cpu += self.server_cpu_time()?.saturating_sub(server_cpu);
        self.generator_cpu += procfs::thread_cpu_time()?.saturating_sub(generator_cpu);
        self.running = false;
        Ok(())
    }

    fn record(&mut self, nanos: u64) {
        if self.pending.0 != nanos {
            self.flush_pending();
            self.pending.0 = nanos;
        }
        self.pending.1 += 1;
    }

    fn flush_pending(&mut self) {
        // Saturation is harmless: the run times out before a latency exceeds the histogram's range.
        self.histogram
            .saturating_record_n(self.pending.0, self.pending.1);
        self.pending.1 = 0;
    }

    /// Returns the number of recorded latencies.
    ///
    /// A workload keeps running past its deadline until it has recorded at least one latency. If
    /// the machine stalls, the run then reports a low rate instead of failing.
    fn recorded(&self) -> u64 {
        self.histogram.len() + self.pending.1
    }

    /// Converts the measurements into a [`Sample`]. The operation count is the number of recorded
    /// latencies.
    #[expect(
        clippy::cast_precision_loss,
        reason = "the operation count of a short run is far below 2^52"
    )]
    fn into_sample(mut self) -> BenchResult<Sample> {
        let ops = self.recorded();
        self.flush_pending();
        if ops == 0 || self.elapsed.is_zero() {
            return Err(BenchError::TimedOut(
                "no operation completed during the measurement period".into(),
            ));
        }
        let seconds = self.elapsed.as_secs_f64();
        Ok(Sample {
            rate: ops as f64 / seconds,
            latency: Latency::from_histogram(&self.histogram),
            cpu_us: Some(self.server_cpu)
                .filter(|cpu| !cpu.is_zero())
                .map(|cpu| cpu.as_secs_f64() * 1e6 / ops as f64),
            generator_cores: self.generator_cpu.as_secs_f64() / seconds,
        })
    }
}
