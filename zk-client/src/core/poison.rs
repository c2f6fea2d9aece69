//! Detection of poison requests, which make the server close the connection every time.
//!
//! The usual cause is a request that exceeds the server's `jute.maxbuffer`. Retrying it forever
//! would never succeed, and would keep failing the session's other requests. A closed connection
//! does not show which request was at fault, if any, so the client narrows it down:
//!
//! 1. After a connection is closed with requests in flight, requests are fingerprinted for a while.
//!    A healthy client does not pay for hashing.
//! 2. A fingerprinted request that is lost twice becomes a *suspect*, and is sent alone from then
//!    on. Any reply clears the suspicion, so requests that were merely in flight beside it recover.
//!    One loss is not enough: every reset would then reduce a busy client to one request per round
//!    trip.
//! 3. A suspect gets a *strike* each time the connection is closed while it is alone in flight.
//!    After its first strike, it is sent only once the connection has survived a few pings. A
//!    connection that is closed with no request in flight shows that the network is at fault, and
//!    resets the strikes.
//! 4. After [enough strikes](Fingerprint::max_strikes), the client *backs off*: the request fails
//!    without being sent. When the backoff ends, it gets one more attempt, since the server may
//!    have been reconfigured.
//!
//! Timeouts are never strikes, because they indicate an outage. Neither is a connection that is
//! closed long after the request was sent: a follower whose leader has stalled replies to pings,
//! holds writes, and closes its connections when it abandons the leader.
//!
//! An attempt that was sent always fails with an ordinary connection loss, so callers resolve its
//! outcome as usual.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::event::{Submission, Time};

/// How long requests are fingerprinted after a connection was closed or a backoff ended.
const SUSPICION_MS: u64 = 120_000;
/// The number of strikes that start a backoff. Together with the three losses that make it a
/// suspect, this stays below the ten retries of the default policy.
const MAX_STRIKES: u32 = 5;
/// The number of strikes for a request that is too small to exceed any realistic `jute.maxbuffer`.
/// A run of bad luck is then the more likely cause, so it takes more evidence.
const MAX_STRIKES_IF_SMALL: u32 = 17;
const SMALL_REQUEST_BYTES: usize = 1024;
/// The number of sequential pings per strike that precede a suspect. The total varies between
/// attempts, so that a connection with a fixed lifetime cannot always end at the suspect.
const PINGS_PER_STRIKE: u32 = 2;
/// How soon after a suspect is sent the connection must be closed for that to be a strike.
const STRIKE_WINDOW_MS: u64 = 1_000;
/// The first backoff's duration, which doubles with each further strike.
const MIN_BACKOFF_MS: u64 = 30_000;
const MAX_BACKOFF_MS: u64 = 600_000;
/// The number of suspects above which those without strikes are forgotten. A request that is never
/// retried would otherwise remain a suspect for as long as connections keep closing.
const MAX_SUSPECTS: usize = 16_384;

/// A hash of a request's opcode and body, which identifies its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fingerprint {
    hash: u64,
    is_small: bool,
}

impl Fingerprint {
    fn max_strikes(self) -> u32 {
        if self.is_small {
            MAX_STRIKES_IF_SMALL
        } else {
            MAX_STRIKES
        }
    }
}

/// How a request must be treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Innocent,
    /// The request must be sent alone.
    Suspect,
    /// The request must be sent alone, and the connection must first survive another ping.
    NeedsPing,
    BackingOff,
}

#[derive(Debug, Default)]
struct Suspect {
    /// False after the first loss, when the request is only remembered.
    is_lost_again: bool,
    strikes: u32,
    backoff_until: Time,
}

#[derive(Debug, Default)]
pub(super) struct PoisonDetector {
    suspects: BTreeMap<Fingerprint, Suspect>,
    /// The time at which fingerprinting stops and all suspects are forgotten.
    active_until: Time,
    /// The suspect that is alone in flight.
    isolated: Option<Fingerprint>,
    /// The time at which that suspect was sent.
    isolated_at: Time,
    /// The number of control pings sent since the last suspect.
    pings: u32,
}

impl PoisonDetector {
    /// Returns the request's fingerprint, or `None` if no connection was closed recently.
    pub(super) fn fingerprint(
        &mut self,
        now: Time,
        request: &Submission<'_>,
    ) -> Option<Fingerprint> {
        if now >= self.active_until {
            if !self.suspects.is_empty() {
                self.suspects.clear();
            }
            return None;
        }
        let mut hasher = DefaultHasher::new();
        (request.op.0, &*request.body).hash(&mut hasher);
        Some(Fingerprint {
            hash: hasher.finish(),
            is_small: request.body.len() < SMALL_REQUEST_BYTES,
        })
    }

    pub(super) fn verdict(&self, now: Time, request: Option<Fingerprint>) -> Verdict {
        let Some((request, suspect)) =
            request.and_then(|request| self.suspects.get_key_value(&request))
        else {
            return Verdict::Innocent;
        };
        if !suspect.is_lost_again {
            Verdict::Innocent
        } else if now < suspect.backoff_until {
            Verdict::BackingOff
        } else if self.pings < suspect.strikes.min(request.max_strikes()) * PINGS_PER_STRIKE {
            Verdict::NeedsPing
        } else {
            Verdict::Suspect
        }
    }

    pub(super) fn on_ping_sent(&mut self) {
        self.pings += 1;
    }

    /// Records that a suspect was sent with no other request in flight.
    pub(super) fn on_isolated(&mut self, now: Time, request: Option<Fingerprint>) {
        (self.isolated, self.isolated_at, self.pings) = (request, now, 0);
    }

    pub(super) fn on_reply(&mut self, request: Fingerprint) {
        self.suspects.remove(&request);
        self.isolated = None;
    }

    /// Records that the connection was closed while the application's `in_flight` requests were
    /// awaiting replies. Returns `true` if this starts a backoff.
    pub(super) fn on_closed(&mut self, now: Time, in_flight: &[Option<Fingerprint>]) -> bool {
        if in_flight.is_empty() {
            for (request, suspect) in &mut self.suspects {
                if suspect.strikes < request.max_strikes() {
                    suspect.strikes = 0;
                }
            }
            return false;
        }
        self.active_until = self.active_until.max(now.plus(SUSPICION_MS));
        if self.suspects.len() > MAX_SUSPECTS {
            self.suspects.retain(|_, suspect| suspect.strikes > 0);
        }
        // Identical requests that are lost together count once.
        for request in BTreeSet::from_iter(in_flight.iter().flatten()) {
            let suspect = self.suspects.entry(*request);
            suspect
                .and_modify(|it| it.is_lost_again = true)
                .or_default();
        }
        let is_prompt = now <= self.isolated_at.plus(STRIKE_WINDOW_MS);
        let Some(request) = self.isolated.filter(|_| is_prompt && in_flight.len() == 1) else {
            return false;
        };
        let suspect = self.suspects.entry(request).or_default();
        suspect.strikes = suspect.strikes.saturating_add(1);
        let Some(doublings) = suspect.strikes.checked_sub(request.max_strikes()) else {
            return false;
        };
        let backoff_ms = (MIN_BACKOFF_MS << doublings.min(16)).min(MAX_BACKOFF_MS);
        suspect.backoff_until = now.plus(backoff_ms);
        self.active_until = self.active_until.max(now.plus(backoff_ms + SUSPICION_MS));
        true
    }

    /// Resets the per-connection state. Called however the connection ends.
    pub(super) fn on_connection_lost(&mut self) {
        (self.isolated, self.pings) = (None, 0);
    }
}
