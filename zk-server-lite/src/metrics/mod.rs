//! Statistics on durations, which the engine, the store and the runtime record and `admin` reports.

mod distribution;
mod latency;
mod summary;

pub(crate) use distribution::Distribution;
pub use latency::Latency;
pub(crate) use summary::Summary;
