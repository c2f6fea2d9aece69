//! Division of named partitions among the live members of a group.
//!
//! **Experimental:** any release may change this module's API or znode layout.
//!
//! Every process starts a [`Partitioner`] with the same path, and runs a task for each
//! [`Partition`] that it owns. Any process can read the [`GroupStatus`].
//!
//! | Node | Content |
//! |---|---|
//! | `<path>/members/<member>` | A live member's failing partitions, and those that it can run |
//! | `<path>/assignments/<member>` | The partitions that it should run |
//! | `<path>/partitions` | The stored set, if any, which overrides the members' lists |
//! | `<path>/leader` | The election of the member that writes the assignments |
//! | `<path>/partition-locks/<name>` | The lock that a partition's task holds |
//!
//! A member is named `<id>@static`, or `<address>@<uuid>` if it has no id.
//!
//! The assignment only tells members which locks to ask for. Exclusion comes from the locks, so it
//! also holds while members have different views of the assignment.

mod balance;
mod health;
mod layout;
mod leader;
mod member;
#[cfg(test)]
mod model;
mod partition;
mod partitioner;
mod plan;
mod status;

pub use self::partition::Partition;
pub use self::partitioner::{Partitioner, PartitionerBuilder};
pub use self::status::{GroupStatus, Share};
