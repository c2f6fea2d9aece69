//! Limits the rate at which one address can guess a password.
//!
//! Delaying only the reply to a failed login would not work, because an attacker could take the
//! silence for a failure and reconnect. Instead, once an address has used up its failures, its
//! logins wait before they are checked, whether they are right or wrong.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

/// One failure is allowed per interval, after a burst of [`BURST`].
const INTERVAL: Duration = Duration::from_millis(100);
const BURST: u32 = 20;
/// How long the throttle can outlast an attack.
const MAX_DEBT: Duration = Duration::from_secs(10);
/// Keys share buckets, which bounds the memory. The hash is random, so no key can be targeted.
const BUCKETS: u64 = 4096;

/// Identifies the logins that are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key(u64);

#[derive(Debug, Default)]
pub(crate) struct LoginThrottle(HashMap<Key, Bucket>);

#[derive(Debug, Default)]
struct Bucket {
    /// When the failures so far will have been paid off, at one per [`INTERVAL`].
    paid_at: Option<Instant>,
    /// The hashes of the latest `digest` credentials.
    recent: [u64; 4],
}

impl LoginThrottle {
    /// Returns the key for the logins of `user`, or of all users if it is `None`, from `ip`.
    pub(crate) fn key(&self, ip: IpAddr, user: Option<&[u8]>) -> Key {
        Key(self.0.hasher().hash_one((network(ip), user)) % BUCKETS)
    }

    /// Returns the time until another failure is allowed.
    pub(crate) fn delay(&self, key: Key, now: Instant) -> Duration {
        let paid_at = self.0.get(&key).and_then(|bucket| bucket.paid_at);
        paid_at.map_or(Duration::ZERO, |at| {
            at.duration_since(now + INTERVAL * BURST)
        })
    }

    pub(crate) fn on_failure(&mut self, key: Key, now: Instant) {
        let paid_at = &mut self.0.entry(key).or_default().paid_at;
        *paid_at = Some(paid_at.unwrap_or(now).clamp(now, now + MAX_DEBT) + INTERVAL);
    }

    /// Records the `user:password` of an auth packet.
    ///
    /// Any password yields an identity, so such a login never fails. Instead, credentials count as
    /// a failure unless they repeat recent ones.
    pub(crate) fn on_digest_login(&mut self, key: Key, credentials: &[u8], now: Instant) {
        let hash = self.0.hasher().hash_one(credentials);
        let recent = &mut self.0.entry(key).or_default().recent;
        if !recent.contains(&hash) {
            recent.rotate_right(1);
            recent[0] = hash;
            self.on_failure(key, now);
        }
    }
}

/// Returns one address for all those that a single host can choose from.
fn network(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) if ip.is_loopback() => ip.min(Ipv4Addr::new(127, 0, 0, 2)).into(),
        IpAddr::V4(_) => ip,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of the logins, one per millisecond for five seconds, need not wait.
    fn prompt_logins(host: fn(u16) -> IpAddr, login: fn(u16) -> (u16, u16)) -> usize {
        let (mut throttle, start) = (LoginThrottle::default(), Instant::now());
        let is_prompt = |number: &u16| {
            let (user, password) = login(*number);
            let key = throttle.key(host(*number), Some(&user.to_be_bytes()));
            let now = start + Duration::from_millis((*number).into());
            let is_prompt = throttle.delay(key, now).is_zero();
            if is_prompt {
                throttle.on_digest_login(key, format!("{user}:{password}").as_bytes(), now);
            }
            is_prompt
        };
        (0..5000).filter(is_prompt).count()
    }

    #[test]
    fn guesses_are_limited_per_host_but_many_users_and_repeated_credentials_are_not() {
        let hosts: [fn(u16) -> IpAddr; 3] = [
            |_| [10, 0, 0, 1].into(),
            |n| [127, 1, (n >> 8) as u8, n as u8].into(),
            |n| [0x2001, 0xdb8, 0, 0, 0, 0, 0, n].into(),
        ];
        for host in hosts {
            assert_eq!(prompt_logins(host, |n| (0, n)), 70);
            assert_eq!(prompt_logins(host, |n| (n, 0)), 5000);
            assert_eq!(prompt_logins(host, |n| (0, n % 2)), 5000);
        }
    }
}
