//! Detects that a member is in a crash loop. This module performs no I/O and reads no clock.
//!
//! A crash loop is only reported. It has no effect on the member's share.
//!
//! The proof of a crash is a new incarnation whose predecessor has not recorded a shutdown. An
//! absence alone proves nothing, because the member may only have lost its session.

use super::layout::{Assignment, CrashLoop, Crashes, Live};

/// A member is in a crash loop after this many crashes in a row, unless it has stayed up in between.
const MIN_CRASHES: usize = 2;
/// One more is recorded, because the latest can turn out not to be a crash.
const MAX_RECORDED_CRASHES: usize = MIN_CRASHES + 1;
/// How long a replaced process has to register as a duplicate, before a crash loop is reported.
const DUPLICATE_WAIT_MS: u64 = 2_000;
/// How long an absent member's crashes are remembered. Kubernetes delays a restart by up to five
/// minutes.
const REMEMBER_MS: u64 = 10 * 60_000;

impl Crashes {
    /// Returns the record of an absent member whose share was `old`.
    pub(super) fn of_absent(old: &Assignment, now: u64) -> Self {
        if old.has_shut_down() {
            return Self::default();
        }
        let mut crashes = old.crashes.clone();
        crashes.update_crash_loop(now);
        crashes
    }

    /// Returns the record of a live `member` whose share was `old`.
    pub(super) fn of_live(old: &Assignment, member: &Live<'_>, now: u64) -> Self {
        if old.has_shut_down() {
            return Self::default();
        }
        let mut crashes = old.crashes.clone();
        let has_restarted = old.incarnation != member.report.incarnation;
        if has_restarted {
            crashes.incarnations.insert(0, old.incarnation.clone());
        }
        // A process that was replaced can turn out not to have crashed.
        crashes.incarnations.retain(|incarnation| {
            let is_alive = *incarnation == member.report.incarnation
                || member.duplicates.contains(&incarnation.as_str());
            !is_alive && !old.shut_down.contains(incarnation)
        });
        crashes.incarnations.truncate(MAX_RECORDED_CRASHES);

        let stable_at = now.saturating_add(member.report.min_uptime_ms);
        if has_restarted || old.left_at.is_some() {
            crashes.stable_at = stable_at;
        } else {
            // The ensemble's clock may have stepped back.
            crashes.stable_at = crashes.stable_at.min(stable_at);
        }
        if crashes.incarnations.is_empty() || now >= crashes.stable_at {
            return Self::default();
        }
        crashes.update_crash_loop(now);
        crashes
    }

    fn update_crash_loop(&mut self, now: u64) {
        self.crash_loop = match self.crash_loop {
            _ if self.incarnations.len() < MIN_CRASHES => CrashLoop::No,
            CrashLoop::No => CrashLoop::StartsAt(now.saturating_add(DUPLICATE_WAIT_MS)),
            CrashLoop::StartsAt(start) if now < start => CrashLoop::StartsAt(start),
            CrashLoop::StartsAt(_) | CrashLoop::Yes => CrashLoop::Yes,
        };
    }

    /// Returns when a crash loop starts, unless a replaced incarnation turns out to be alive.
    pub(super) fn loop_starts_at(&self) -> Option<u64> {
        match self.crash_loop {
            CrashLoop::StartsAt(start) => Some(start),
            CrashLoop::No | CrashLoop::Yes => None,
        }
    }
}

impl Assignment {
    pub(super) fn has_shut_down(&self) -> bool {
        self.shut_down.contains(&self.incarnation)
    }

    pub(super) fn is_in_crash_loop(&self) -> bool {
        self.crashes.crash_loop == CrashLoop::Yes
    }

    /// Returns when an absent member is no longer expected to restart.
    pub(super) fn forgotten_at(&self) -> Option<u64> {
        Some(self.left_at?.saturating_add(REMEMBER_MS))
    }
}
