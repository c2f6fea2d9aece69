//! Reduces a history to a minimal one for which the servers still behave differently.
//!
//! The shrinker first removes groups of steps, from large groups to small ones. It then removes
//! single requests from pipelines. A removal is kept only if the servers still differ.
//!
//! Each attempt is slow because it needs two fresh servers. After a timeout, the shrinker returns
//! the smallest history found so far.

use std::time::{Duration, Instant};

use super::step::Step;

/// Removes as many steps as possible while `differs` still returns `true`. Returns the smallest
/// history found within `timeout`.
pub fn shrink(
    steps: Vec<Step>,
    timeout: Duration,
    mut differs: impl FnMut(&[Step]) -> bool,
) -> Vec<Step> {
    let deadline = Instant::now() + timeout;
    let mut best = steps;
    let mut chunk = best.len().div_ceil(2);
    while chunk > 0 {
        let mut at = 0;
        let mut smaller = false;
        while at < best.len() {
            if Instant::now() >= deadline {
                return best;
            }
            let end = (at + chunk).min(best.len());
            let candidate = [&best[..at], &best[end..]].concat();
            if !candidate.is_empty() && differs(&candidate) {
                best = candidate;
                smaller = true;
            } else {
                at = end;
            }
        }
        if !(smaller && chunk == 1) {
            chunk /= 2;
        }
    }
    shrink_pipelines(best, deadline, differs)
}

fn shrink_pipelines(
    mut best: Vec<Step>,
    deadline: Instant,
    mut differs: impl FnMut(&[Step]) -> bool,
) -> Vec<Step> {
    for at in 0..best.len() {
        let mut index = 0;
        while let Step::Requests { ops, .. } = &best[at] {
            if ops.len() < 2 || index >= ops.len() || Instant::now() >= deadline {
                break;
            }
            let mut candidate = best.clone();
            if let Step::Requests { ops, .. } = &mut candidate[at] {
                ops.remove(index);
            }
            if differs(&candidate) {
                best = candidate;
            } else {
                index += 1;
            }
        }
    }
    best
}
