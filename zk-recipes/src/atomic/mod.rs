//! Counters and values that many clients update atomically.
//!
//! * [`DistributedAtomicLong`] and [`DistributedAtomicInteger`] are counters.
//! * [`DistributedAtomicValue`] holds arbitrary bytes.
//! * [`CachedAtomicLong`] and [`CachedAtomicInteger`] allocate unique numbers in blocks.

mod cached;
mod number;
mod value;

pub use cached::{CachedAtomicInteger, CachedAtomicLong};
pub use number::{DistributedAtomicInteger, DistributedAtomicLong};
pub use value::DistributedAtomicValue;
