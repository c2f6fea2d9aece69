//! Zero-sized replacements for the metrics types.

use std::marker::PhantomData;
use std::time::Duration;

use zk_proto::OpCode;

use crate::error::Error;

#[derive(Debug)]
pub(crate) struct Metrics;

impl Metrics {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn connection_changed(&self, _is_connected: bool) {}

    pub(crate) fn reconnected(&self, _after: Duration) {}

    pub(crate) fn session_lost(&self) {}

    #[inline]
    pub(crate) fn request_timer(&self, _op: OpCode) -> RequestTimer<'_> {
        RequestTimer(PhantomData)
    }
}

pub(crate) struct RequestTimer<'a>(PhantomData<&'a Metrics>);

impl RequestTimer<'_> {
    #[inline]
    pub(crate) fn finish(&mut self, _error: Option<&Error>) {}
}
