//! The quorum timeouts and the intervals that derive from them.

use std::time::Duration;

const MIN_PING_INTERVAL: Duration = Duration::from_micros(500);
const MAX_PING_INTERVAL: Duration = Duration::from_millis(300);
const MAX_EPOCH_BACKOFF: Duration = Duration::from_secs(3);
/// A partial partition can spoil a few elections, so the wait for a quorum stays short for this
/// many failures.
const FAILURES_BEFORE_BACKOFF: u32 = 3;
/// The epoch backoff is at most this fraction of `initLimit`, after which the learners give up.
const EPOCH_BACKOFF_DIVISOR: u32 = 2;
/// A suspicion lasts this multiple of the candidate's first wait for a quorum, to outlast it.
const SUSPICION_FACTOR: u32 = 2;
/// Apache ZooKeeper's leader pings this often.
const PINGS_PER_TICK: u32 = 2;
/// A peer misses at least this many heartbeats before it counts as silent.
const PINGS_PER_SILENCE: u32 = 4;

/// The quorum timeouts, as configured in `zoo.cfg`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// The length of one tick (`tickTime`).
    pub tick_time: Duration,
    /// The number of ticks that a sync with the leader may go without progress (`initLimit`).
    pub init_limit: u32,
    /// The number of ticks that a serving peer may go without progress (`syncLimit`).
    pub sync_limit: u32,
    /// How long a leader and a quorum of `zk-zab` members may be cut off from each other.
    /// `syncLimit` applies if it is shorter.
    ///
    /// With `None`, only `initLimit` and `syncLimit` apply, as in Apache ZooKeeper.
    pub peer_timeout: Option<Duration>,
    /// How long a new leader waits for FOLLOWERINFO before it steps down because one of its voters
    /// is LOOKING again (`leader.maxTimeToWaitForEpoch`).
    pub max_epoch_wait: Option<Duration>,
}

impl Timeouts {
    /// The default [`peer_timeout`](Self::peer_timeout), which lets failover finish within two
    /// seconds.
    pub const DEFAULT_PEER_TIMEOUT: Duration = Duration::from_millis(1200);

    /// Creates timeouts from `tickTime`, `initLimit` and `syncLimit`, with defaults for the rest.
    #[must_use]
    pub const fn new(tick_time: Duration, init_limit: u32, sync_limit: u32) -> Self {
        Self {
            tick_time,
            init_limit,
            sync_limit,
            peer_timeout: Some(Self::DEFAULT_PEER_TIMEOUT),
            max_epoch_wait: None,
        }
    }

    pub(super) fn init(&self) -> Duration {
        self.tick_time.saturating_mul(self.init_limit)
    }

    pub(super) fn sync(&self) -> Duration {
        self.tick_time.saturating_mul(self.sync_limit)
    }

    /// Returns how long a peer that is expected to send heartbeats may send nothing before it
    /// counts as silent (B7), or `None` if it never does.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.peer_timeout.map(|timeout| timeout.min(self.sync()))
    }

    /// Returns how long a disk may stall if the other members cannot do without it (B8, B11).
    pub(super) fn disk_stall(&self) -> Duration {
        self.init().max(self.sync())
    }

    /// Returns how long a new leader waits for a quorum, or a learner for its first reply, after
    /// `failures` failed attempts (P11).
    ///
    /// Learners normally connect at once, and a partial partition can spoil a few elections, so the
    /// first four waits are short. Later ones back off, or learners that are slow to connect
    /// (because of DNS or latency, for example) would never get a leader.
    pub(super) fn quorum_wait(&self, failures: u32) -> Duration {
        let Some(silence) = self.silence() else {
            return self.init();
        };
        let factor = 2u32.saturating_pow(failures.saturating_sub(FAILURES_BEFORE_BACKOFF));
        let wait = silence.saturating_mul(factor);
        wait.min(self.init()).max(silence)
    }

    /// Returns how long a leader whose terms keep failing waits before it proposes an epoch (P13).
    /// Its learners give up after `initLimit`.
    pub(super) fn epoch_backoff(&self) -> Duration {
        MAX_EPOCH_BACKOFF.min(self.init() / EPOCH_BACKOFF_DIVISOR)
    }

    /// Returns how long an election avoids a candidate that failed to lead (E18). It outlasts that
    /// candidate's wait for a quorum, which may hold up some voters.
    pub(super) fn suspicion(&self) -> Duration {
        self.quorum_wait(0).saturating_mul(SUSPICION_FACTOR)
    }

    /// Returns the interval between PINGs, and between heartbeats (B6).
    pub(super) fn ping_interval(&self) -> Duration {
        let mut interval = self.tick_time / PINGS_PER_TICK;
        if let Some(silence) = self.silence() {
            interval = interval
                .min(silence / PINGS_PER_SILENCE)
                .min(MAX_PING_INTERVAL);
        }
        interval.max(MIN_PING_INTERVAL)
    }
}
