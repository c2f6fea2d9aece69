//! Division of named partitions among the live members of a group.
//!
//! Every process starts a [`Partitioner`] with the same path, and runs a task for each
//! [`Partition`] that it owns. Any process can read each member's [`Share`].
//!
//! | Node | Content |
//! |---|---|
//! | `<path>/members/<id>@<uuid>` | The partitions that a member can run, as a JSON array |
//! | `<path>/assignments/<id>@<uuid>` | The partitions that it should run |
//! | `<path>/leader` | The election of the member that writes the assignments |
//! | `<path>/partition-locks/<name>` | The lock that a partition's task holds |
//!
//! The assignment only tells members which locks to ask for. Exclusion comes from the locks, so it
//! also holds while members have different views of the assignment.

mod balance;
mod layout;
mod leader;
mod member;
mod partition;
mod partitioner;
mod share;

pub use self::partition::Partition;
pub use self::partitioner::{Partitioner, PartitionerBuilder};
pub use self::share::Share;
