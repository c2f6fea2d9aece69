//! The terms in which a row describes its callers. Times are in milliseconds.

use std::time::Duration;

/// The recipe that the callers of a row share.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Recipe {
    Mutex,
    ReadWriteLock,
    Semaphore {
        limit: u32,
    },
    /// One consumer with this `prefetch` drains the queue.
    Queue {
        max_items: u32,
        prefetch: usize,
    },
}

/// A mix of callers.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) recipe: Recipe,
    pub(crate) window: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) kinds: Vec<Kind>,
}

impl Row {
    pub(crate) fn new(recipe: Recipe) -> Self {
        Self {
            recipe,
            window: Duration::from_secs(8),
            round_trip: Duration::from_millis(2),
            kinds: Vec::new(),
        }
    }

    /// Sets how long new calls are counted, after a quarter of that as a warm-up.
    ///
    /// The load then goes on until those calls have ended, or for as long again.
    pub(crate) fn seconds(mut self, seconds: impl Into<f64>) -> Self {
        self.window = Duration::from_secs_f64(seconds.into());
        self
    }

    /// Sets the round trip of the clients that have none of their own.
    pub(crate) fn rtt(mut self, millis: u64) -> Self {
        self.round_trip = Duration::from_millis(millis);
        self
    }
}

/// What a caller asks of the recipe.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Lock,
    Read,
    Write,
    Leases(u32),
    /// This many buffered puts, and a `flush`.
    Puts(u32),
}

/// When the calls of a kind start.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Arrivals {
    /// At random times and on random clients, this many times a second.
    Rate(f64),
    /// With this period, on one client after the other.
    Every(Duration),
    /// Each client has this many tasks that call in a loop.
    Tasks(usize),
}

/// How a call limits its time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Timeout {
    None,
    /// With the SDK's timeout.
    Own(Duration),
    /// With tokio's timeout, around the wait and `Guard::run`.
    Outer(Duration),
    Try,
}

/// Callers that all behave alike.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) call: Call,
    pub(crate) arrivals: Arrivals,
    pub(crate) burst: usize,
    pub(crate) clients: usize,
    pub(crate) host: Option<&'static str>,
    pub(crate) round_trip: Option<Duration>,
    pub(crate) limit: Option<u32>,
    pub(crate) timeout: Timeout,
    hold_ms: u64,
    is_hold_exact: bool,
}

impl Kind {
    /// Returns a kind with one client, whose one task makes untimed calls in a loop.
    pub(crate) fn new(name: &'static str, call: Call) -> Self {
        Self {
            name,
            call,
            arrivals: Arrivals::Tasks(1),
            burst: 1,
            clients: 1,
            host: None,
            round_trip: None,
            limit: None,
            timeout: Timeout::None,
            hold_ms: 0,
            is_hold_exact: false,
        }
    }

    pub(crate) fn clients(mut self, clients: usize) -> Self {
        self.clients = clients;
        self
    }

    /// Shares the first clients of an earlier kind.
    pub(crate) fn on(mut self, host: &'static str) -> Self {
        self.host = Some(host);
        self
    }

    pub(crate) fn rtt(mut self, millis: u64) -> Self {
        self.round_trip = Some(Duration::from_millis(millis));
        self
    }

    /// Gives the clients a lower limit than the row's, as during a deploy that changes it.
    pub(crate) fn limit(mut self, limit: u32) -> Self {
        self.limit = Some(limit);
        self
    }

    pub(crate) fn rate(mut self, per_second: impl Into<f64>) -> Self {
        self.arrivals = Arrivals::Rate(per_second.into());
        self
    }

    pub(crate) fn every(mut self, millis: u64) -> Self {
        self.arrivals = Arrivals::Every(Duration::from_millis(millis));
        self
    }

    pub(crate) fn tasks(mut self, tasks: usize) -> Self {
        self.arrivals = Arrivals::Tasks(tasks);
        self
    }

    /// Starts this many calls at each arrival.
    pub(crate) fn burst(mut self, calls: usize) -> Self {
        self.burst = calls;
        self
    }

    pub(crate) fn own(mut self, millis: u64) -> Self {
        self.timeout = Timeout::Own(Duration::from_millis(millis));
        self
    }

    pub(crate) fn outer(mut self, millis: u64) -> Self {
        self.timeout = Timeout::Outer(Duration::from_millis(millis));
        self
    }

    pub(crate) fn tries(mut self) -> Self {
        self.timeout = Timeout::Try;
        self
    }

    /// Lets each hold take a half to one and a half times `millis`.
    pub(crate) fn hold(mut self, millis: u64) -> Self {
        self.hold_ms = millis;
        self
    }

    pub(crate) fn exact_hold(mut self, millis: u64) -> Self {
        self.is_hold_exact = true;
        self.hold(millis)
    }

    pub(crate) fn next_hold(&self, rng: &mut fastrand::Rng) -> Duration {
        let spread = if self.is_hold_exact {
            0
        } else {
            self.hold_ms / 2
        };
        Duration::from_millis(rng.u64(self.hold_ms - spread..=self.hold_ms + spread))
    }
}
