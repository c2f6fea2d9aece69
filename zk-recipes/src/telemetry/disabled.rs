//! Empty replacements for the metrics, used without the `metrics` feature.

use zk_proto::ZPath;

#[derive(Debug)]
pub(super) struct Timer;

impl Timer {
    pub(super) fn lock_wait(_path: ZPath<'_>, _kind: &'static str) -> Self {
        Self
    }

    pub(super) fn lock_hold(_path: ZPath<'_>, _kind: &'static str) -> Self {
        Self
    }

    pub(super) fn leadership(_path: ZPath<'_>) -> Self {
        Self
    }

    pub(super) fn delivery(_path: ZPath<'_>) -> Self {
        Self
    }

    pub(super) fn stop(&mut self, _result: &'static str) {}
}

pub(crate) fn count_delivery(_path: ZPath<'_>, _attempt: u32) {}

pub(crate) fn count_dead_letter(_path: ZPath<'_>) {}
