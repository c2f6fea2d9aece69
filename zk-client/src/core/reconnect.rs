//! Which host is tried next, and when. Pure arithmetic over a seed; it must not know names or sockets.
//!
//! The list is shuffled once, then walked round and round. Inside of a round there is no wait; a round without success is
//! followed by a wait that doubles from [`MIN_BACKOFF_MS`] to [`MAX_BACKOFF_MS`], with half of it left to chance: clients
//! that lost one server together must not come back together (fs C13). A server that takes the session and then is of no
//! use has not ended the round: the wait begins anew only with a connection that did its work, or stood for long.

use super::event::Time;

const MIN_BACKOFF_MS: u64 = 200;
const MAX_BACKOFF_MS: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct HostRotation {
    order: Vec<usize>,
    next: usize,
    /// Attempts since the last success.
    failed_attempts: usize,
    /// Rounds that failed since the last success.
    failed_rounds: u32,
    /// When the session was attached, as long as the connection has shown no use.
    unproven_since: Option<Time>,
    /// The longest wait before the first attempt after a lost connection; all of it is left to chance.
    max_jitter_ms: u64,
    rng: fastrand::Rng,
}

impl HostRotation {
    pub(crate) fn new(hosts: usize, max_jitter_ms: u64, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut order: Vec<_> = (0..hosts.max(1)).collect();
        rng.shuffle(&mut order);
        Self {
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

    /// The host to try now.
    pub(crate) fn next_host(&mut self) -> usize {
        let host = self.order[self.next % self.order.len()];
        self.next = (self.next + 1) % self.order.len();
        host
    }

    /// The host that would be next, without taking it, other than `exclude` if there is another.
    pub(crate) fn peek_other(&self, exclude: usize) -> Option<usize> {
        (0..self.order.len())
            .map(|ahead| self.order[(self.next + ahead) % self.order.len()])
            .find(|host| *host != exclude)
    }

    /// Makes this host the next one.
    pub(crate) fn prefer(&mut self, host: usize) {
        if let Some(position) = self.order.iter().position(|other| *other == host) {
            self.next = position;
        }
    }

    /// Another list of hosts. `known` has for each of them the number that it had before, and `at` is the number of the one that the client is
    /// connected to. Says whether the client is to leave it.
    ///
    /// All clients together are spread over all hosts afterwards if they were before, and no more of them move than have to: that is ZooKeeper's
    /// own rule. If there are more hosts than before, clients leave for a new one as often as the share of their host has become smaller. Clients of
    /// a host that is gone go to those that have room.
    pub(crate) fn replace_hosts(
        &mut self,
        old_indices: &[Option<usize>],
        current: Option<usize>,
    ) -> bool {
        let (old_count, new_count) = (self.order.len(), old_indices.len());
        let (mut kept, mut added): (Vec<_>, Vec<_>) =
            (0..new_count).partition(|host| old_indices[*host].is_some());
        self.rng.shuffle(&mut kept);
        self.rng.shuffle(&mut added);
        let is_removed = current.is_some_and(|current| !old_indices.contains(&Some(current)));
        #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 servers")]
        let share = |part: usize, whole: usize| part as f64 / whole as f64;
        let should_move = current.is_some()
            && (is_removed
                || new_count > old_count && self.rng.f64() >= share(old_count, new_count));
        // Where a host is gone, and there are not more than before: the others' share grows by that much, and new ones need a whole one.
        let prefer_kept = is_removed
            && new_count <= old_count
            && self.rng.f64()
                < share(
                    kept.len() * (old_count - new_count),
                    new_count * (old_count - kept.len()),
                );
        self.order = match prefer_kept {
            true => [kept, added].concat(),
            false => [added, kept].concat(),
        };
        if !should_move {
            self.rng.shuffle(&mut self.order);
        }
        (self.next, self.failed_attempts, self.failed_rounds) = (0, 0, 0);
        should_move
    }

    /// A server has taken the session; whether it is of any use is not known.
    pub(crate) fn on_attached(&mut self, now: Time) {
        self.unproven_since = Some(now);
    }

    /// The connection is of use: somebody's request was answered, or a ping.
    pub(crate) fn on_success(&mut self) {
        (
            self.failed_attempts,
            self.failed_rounds,
            self.unproven_since,
        ) = (0, 0, None);
    }

    /// When to try after a connection with a session is lost.
    pub(crate) fn retry_at_after_loss(&mut self, now: Time) -> Time {
        let jitter_ms = self.random_jitter_ms();
        let at = match self.unproven_since {
            // It was taken and dropped at once: without a wait that grows this would go on at full speed.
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

    /// When to try after the session is lost: to get a new one is no repetition.
    pub(crate) fn retry_at_after_expiry(&mut self, now: Time) -> Time {
        now.plus(self.random_jitter_ms())
    }

    pub(crate) fn random_jitter_ms(&mut self) -> u64 {
        self.rng.u64(0..=self.max_jitter_ms)
    }

    /// How many times all hosts were tried in vain since the last connection that was of use.
    pub(crate) fn failed_rounds(&self) -> u32 {
        self.failed_rounds
    }

    /// When to try after an attempt failed.
    pub(crate) fn retry_at_after_failure(&mut self, now: Time) -> Time {
        self.failed_attempts += 1;
        if !self.failed_attempts.is_multiple_of(self.order.len()) {
            return now;
        }
        let backoff = MIN_BACKOFF_MS
            .saturating_mul(1 << self.failed_rounds.min(16))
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
    fn fs_c13_jitter_spreads_out_mass_reconnect() {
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
    fn backoff_resets_only_after_useful_or_long_lived_connection() {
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
        // It stood for long, though nobody asked it for anything.
        assert_eq!(lost_after(&mut rotation, MAX_BACKOFF_MS), 0);
        assert!(lost_after(&mut rotation, 1) <= 200);
        rotation.on_attached(Time(0));
        rotation.on_success();
        assert_eq!(rotation.retry_at_after_loss(Time(1)), Time(1));
    }

    /// 12,000 clients, spread evenly over servers of which some go and others come.
    #[test]
    fn host_list_update_moves_fair_share_of_clients() {
        for (old_count, old_indices, must_move) in [
            // One more; two more; the same.
            (3, vec![Some(0), Some(1), Some(2), None], 0.25),
            (1, vec![None, Some(0), None], 2.0 / 3.0),
            (3, vec![Some(2), Some(0), Some(1)], 0.0),
            // One fewer; one replaced; one replaced and one fewer; all replaced; one of three stays, and there are more.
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
                    false => kept_index.expect("nobody stays with a host that is gone"),
                };
                moved += f64::from(u8::from(kept_index != Some(host))) / 12_000.0;
                clients[host] += 1.0 / 12_000.0;
            }
            let fair = 1.0 / old_indices.len() as f64;
            let is_fair = clients.iter().all(|share| (share - fair).abs() < 0.02);
            assert!(is_fair, "{old_indices:?}: {clients:?}");
            assert!((moved - must_move).abs() < 0.02, "{old_indices:?}: {moved}");
        }
        // Who is not connected has all to choose from.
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
