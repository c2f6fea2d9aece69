//! Values that any client can read, set and watch.
//!
//! [`SharedCount`] holds an integer, and [`SharedValue`] arbitrary bytes. For read-modify-write
//! updates, see [`atomic`](crate::atomic).

mod count;
mod value;

pub use count::{SharedCount, VersionedCount};
pub use value::{SharedValue, VersionedValue};
