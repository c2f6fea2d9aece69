//! The client's metrics, which are listed in `docs/operations/monitoring.md`.
//!
//! Without the `metrics` feature, the same types are empty and their methods do nothing.

#[cfg(not(feature = "metrics"))]
mod disabled;
#[cfg(feature = "metrics")]
mod enabled;

#[cfg(not(feature = "metrics"))]
pub(crate) use disabled::{Metrics, RequestTimer};
#[cfg(feature = "metrics")]
pub(crate) use enabled::{Metrics, RequestTimer};
