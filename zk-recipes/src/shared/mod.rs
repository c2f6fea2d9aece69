//! Values that any client can read, set and watch.

mod count;
mod value;

pub use count::{CountChanges, SharedCount, VersionedCount};
pub use value::{SharedValue, ValueChanges, VersionedValue};
