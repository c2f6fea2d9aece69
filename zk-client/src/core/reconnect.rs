//! Host selection and reconnect backoff. Both are deterministic for a given seed.
//!
//! The host list is shuffled once and then tried round-robin, with no delay within a round. After
//! each failed round the backoff doubles, from [`MIN_BACKOFF_MS`] up to [`MAX_BACKOFF_MS`]. Half of
//! the backoff is random jitter, so that clients that lost the same server do not reconnect
//! together (fs C13). Hosts that have recently timed out come last in a round.
//!
//! A successful handshake alone does not reset the backoff. The connection must also serve a
//! request or a ping, or stay up for [`MAX_BACKOFF_MS`].

use super::event::Time;

const MIN_BACKOFF_MS: u64 = 200;
const MAX_BACKOFF_MS: u64 = 5_000;
/// Bounds the doubling of the backoff, so that the shift cannot overflow.
const MAX_BACKOFF_DOUBLINGS: u32 = 16;

#[derive(Debug)]
pub(crate) struct HostRotation {
    order: Vec<usize>,
    next: usize,
    /// When each host last timed out, unless it has responded since.
    silent_at: Vec<Option<Time>>,
    /// Failed attempts since the last success.
    failed_attempts: usize,
    /// Failed rounds since the last success.
    failed_rounds: u32,
    /// The time at which the handshake completed. This is reset to `None` once the server replies
    /// to a request or a ping.
    unproven_since: Option<Time>,
    /// The maximum random delay before the first attempt after a connection loss.
    max_jitter_ms: u64,
    rng: fastrand::Rng,
}

impl HostRotation {
    pub(crate) fn new(hosts: usize, max_jitter_ms: u64, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut order: Vec<_> = (0..hosts.max(1)).collect();
        rng.shuffle(&mut order);
        Self {
            silent_at: vec![None; order.len()],
            order,
            next: 0,
            failed_attempts: 0,
            failed_rounds: 0,
            unproven_since: None,
            max_jitter_ms,
            rng,
        }
    }

    pub(crate) fn host_count(&self) -> usize {
        self.order.len()
    }

    /// Returns the next host to try and advances the rotation.
    pub(crate) fn next_host(&mut self) -> usize {
        let host = self.order[self.next % self.order.len()];
        self.next = (self.next + 1) % self.order.len();
        host
    }

    /// Records when `host` timed out, or `None` if it has responded.
    pub(crate) fn set_silent(&mut self, host: usize, at: Option<Time>) {
        if let Some(silent_at) = self.silent_at.get_mut(host) {
            *silent_at = at;
        }
    }

    pub(crate) fn is_silent(&self, host: usize) -> bool {
        self.silent_at.get(host).is_some_and(Option::is_some)
    }

    /// Returns the host that timed out last, if that was after `since`.
    pub(crate) fn last_silent_since(&self, since: Time) -> Option<usize> {
        let host = (0..self.host_count()).max_by_key(|host| self.silent_at[*host]);
        host.filter(|host| self.silent_at[*host] > Some(since))
    }

    /// At the start of a round, moves the hosts that have timed out `since` then to its end.
    pub(crate) fn put_silent_last(&mut self, since: Time) {
        if self.failed_attempts.is_multiple_of(self.order.len()) {
            for silent_at in &mut self.silent_at {
                silent_at.take_if(|at| *at < since);
            }
            self.order.rotate_left(std::mem::take(&mut self.next));
            self.order.sort_by_key(|host| self.silent_at[*host]);
        }
    }

    /// Returns the next host other than `exclude`, if any, without advancing the rotation.
    pub(crate) fn peek_other(&self, exclude: usize) -> Option<usize> {
        (0..self.order.len())
            .map(|ahead| self.order[(self.next + ahead) % self.order.len()])
            .find(|host| *host != exclude)
    }

    /// Makes `host` the next host to try.
    pub(crate) fn prefer(&mut self, host: usize) {
        if let Some(position) = self.order.iter().position(|other| *other == host) {
            self.next = position;
            self.silent_at[host] = None;
        }
    }

    /// Replaces the host list and returns whether the client should switch to another host.
    ///
    /// `old_indices` maps each host in the new list to its index in the old list. `current` is the
    /// old index of the current host.
    ///
    /// This follows ZooKeeper's rebalancing algorithm, which distributes clients evenly while
    /// moving as few of them as possible. If the list grows, a client moves to a new host with
    /// probability `1 - old_count / new_count`. If a host is removed, its clients move to the hosts
    /// that have less than their share of clients.
    pub(crate) fn replace_hosts(
        &mut self,
        old_indices: &[Option<usize>],
        current: Option<usize>,
    ) -> bool {
        let old_count = self.order.len();
        let new_count = old_indices.len();
        let (mut kept, mut added): (Vec<_>, Vec<_>) =
            (0..new_count).partition(|host| old_indices[*host].is_some());
        self.rng.shuffle(&mut kept);
        self.rng.shuffle(&mut added);
        let is_removed = current.is_some_and(|current| !old_indices.contains(&Some(current)));
        #[expect(clippy::cast_precision_loss, reason = "host counts are far below 2^52")]
        let share = |part: usize, whole: usize| part as f64 / whole as f64;
        let should_move = current.is_some()
            && (is_removed
                || new_count > old_count && self.rng.f64() >= share(old_count, new_count));
        // If the current host was removed and the list did not grow, choose at random between the
        // remaining hosts and the new ones. Each group is weighted by the number of clients it
        // needs for an even distribution. A remaining host already has some clients, while a new
        // host has none.
        let prefer_kept = is_removed
            && new_count <= old_count
            && self.rng.f64()
                < share(
                    kept.len() * (old_count - new_count),
                    new_count * (old_count - kept.len()),
                );
        self.order = if prefer_kept {
            [kept, added].concat()
        } else {
            [added, kept].concat()
        };
        if !should_move {
            self.rng.shuffle(&mut self.order);
        }
        let silent_at = old_indices.iter().map(|old| self.silent_at[(*old)?]);
        self.silent_at = silent_at.collect();
        self.next = 0;
        self.failed_attempts = 0;
        self.failed_rounds = 0;
        should_move
    }

    /// Records a successful handshake. This does not reset the backoff.
    pub(crate) fn on_attached(&mut self, now: Time) {
        self.unproven_since = Some(now);
    }

    /// Resets the backoff. Called when the server replies to an application request or a ping.
    pub(crate) fn on_success(&mut self) {
        self.failed_attempts = 0;
        self.failed_rounds = 0;
        self.unproven_since = None;
    }

    /// Returns the time of the next connection attempt after an established connection is lost.
    pub(crate) fn retry_at_after_loss(&mut self, now: Time) -> Time {
        let jitter_ms = self.random_jitter_ms();
        let at = match self.unproven_since {
            // The connection was short-lived, so back off. Otherwise a server that accepts the
            // session and then drops it would cause a busy loop.
            Some(attached_at) if now < attached_at.plus(MAX_BACKOFF_MS) => {
                self.retry_at_after_failure(now)
            }
            _ => {
                self.on_success();
                now
            }
        };
        at.plus(jitter_ms)
    }

    /// Returns the time of the next connection attempt after the session has expired.
    ///
    /// Starting a new session is not a retry, so only jitter is applied and there is no backoff.
    pub(crate) fn retry_at_after_expiry(&mut self, now: Time) -> Time {
        now.plus(self.random_jitter_ms())
    }

    pub(crate) fn random_jitter_ms(&mut self) -> u64 {
        self.rng.u64(0..=self.max_jitter_ms)
    }

    /// Returns whether an attempt has failed since the backoff was last reset.
    pub(crate) fn is_failing(&self) -> bool {
        self.failed_attempts > 0
    }

    /// Records a failed attempt and returns when to try again.
    pub(crate) fn retry_at_after_failure(&mut self, now: Time) -> Time {
        self.failed_attempts += 1;
        if !self.failed_attempts.is_multiple_of(self.order.len()) {
            return now;
        }
        let backoff = MIN_BACKOFF_MS
            .saturating_mul(1 << self.failed_rounds.min(MAX_BACKOFF_DOUBLINGS))
            .min(MAX_BACKOFF_MS);
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        now.plus(backoff / 2 + self.rng.u64(0..=backoff / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fs_c13_each_round_tries_every_host() {
        for seed in 0..50 {
            let mut rotation = HostRotation::new(5, 100, seed);
            for _ in 0..3 {
                let mut round: Vec<_> = (0..5).map(|_| rotation.next_host()).collect();
                round.sort_unstable();
                assert_eq!(round, [0, 1, 2, 3, 4]);
            }
        }
        assert_eq!(HostRotation::new(1, 100, 7).peek_other(0), None);
    }

    #[test]
    fn fs_c13_jitter_keeps_clients_from_reconnecting_together() {
        let mut buckets = [0usize; 10];
        for seed in 0..1_000 {
            let mut rotation = HostRotation::new(3, 100, seed);
            let mut now = Time(0);
            now = rotation.retry_at_after_loss(now);
            for _ in 0..3 {
                now = rotation.retry_at_after_failure(now);
            }
            assert!((100..=300).contains(&now.0), "{now:?}");
            buckets[usize::try_from((now.0 - 100) / 20).unwrap().min(9)] += 1;
        }
        assert!(buckets.iter().all(|clients| *clients < 250), "{buckets:?}");
    }

    #[test]
    fn backoff_is_reset_only_by_reply_or_long_lived_connection() {
        let mut rotation = HostRotation::new(1, 0, 3);
        let lost_after = |rotation: &mut HostRotation, ms| {
            rotation.on_attached(Time(0));
            rotation.retry_at_after_loss(Time(ms)).0 - ms
        };
        let backoffs: Vec<_> = (0..20).map(|_| lost_after(&mut rotation, 1)).collect();
        assert!(
            (100..=200).contains(&backoffs[0]) && backoffs[10] >= 2_500,
            "{backoffs:?}"
        );
        // A long-lived connection resets the backoff even if it served no request.
        assert_eq!(lost_after(&mut rotation, MAX_BACKOFF_MS), 0);
        assert!(lost_after(&mut rotation, 1) <= 200);
        rotation.on_attached(Time(0));
        rotation.on_success();
        assert_eq!(rotation.retry_at_after_loss(Time(1)), Time(1));
    }

    /// Simulates 12,000 clients that start out evenly distributed, then adds or removes hosts.
    #[test]
    fn clients_stay_evenly_distributed_when_host_list_changes() {
        for (old_count, old_indices, must_move) in [
            // These cases add one host, add two hosts, and reorder the hosts.
            (3, vec![Some(0), Some(1), Some(2), None], 0.25),
            (1, vec![None, Some(0), None], 2.0 / 3.0),
            (3, vec![Some(2), Some(0), Some(1)], 0.0),
            // These cases, in order:
            // * Remove one host.
            // * Replace one host.
            // * Replace one host and remove another.
            // * Replace all hosts.
            // * Grow the list, but keep only one of the original three hosts.
            (4, vec![Some(0), Some(3), Some(2)], 0.25),
            (3, vec![Some(0), None, Some(2)], 1.0 / 3.0),
            (4, vec![Some(0), None, Some(2)], 0.5),
            (3, vec![None, None], 1.0),
            (3, vec![None, Some(1), None, None], 0.75),
        ] {
            let (mut clients, mut moved) = (vec![0.0; old_indices.len()], 0.0);
            for seed in 0..12_000 {
                let current = seed % old_count;
                let mut rotation = HostRotation::new(old_count, 0, seed as u64);
                let kept_index = old_indices
                    .iter()
                    .position(|old_index| *old_index == Some(current));
                let host = match rotation.replace_hosts(&old_indices, Some(current)) {
                    true => rotation.next_host(),
                    false => kept_index.expect("clients always leave a removed host"),
                };
                moved += f64::from(u8::from(kept_index != Some(host))) / 12_000.0;
                clients[host] += 1.0 / 12_000.0;
            }
            let fair = 1.0 / old_indices.len() as f64;
            let is_fair = clients.iter().all(|share| (share - fair).abs() < 0.02);
            assert!(is_fair, "{old_indices:?}: {clients:?}");
            assert!((moved - must_move).abs() < 0.02, "{old_indices:?}: {moved}");
        }
        // A disconnected client never needs to switch hosts.
        assert!(!HostRotation::new(3, 0, 1).replace_hosts(&[None, None], None));
    }

    #[test]
    fn backoff_grows_up_to_cap() {
        let mut rotation = HostRotation::new(1, 100, 3);
        let mut backoffs = Vec::new();
        for _ in 0..100 {
            backoffs.push(rotation.retry_at_after_failure(Time(0)).0);
        }
        assert!((100..=200).contains(&backoffs[0]));
        assert!(
            backoffs[50..]
                .iter()
                .all(|backoff| (2_500..=5_000).contains(backoff))
        );
    }
}
