//! Counters and values that many clients update atomically.

mod cached;
mod number;
mod value;

pub use cached::{CachedAtomicInteger, CachedAtomicLong};
pub use number::{DistributedAtomicInteger, DistributedAtomicLong};
pub use value::DistributedAtomicValue;
