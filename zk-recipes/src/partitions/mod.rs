//! Division of named partitions among the live members of a group.
//!
//! **Experimental:** any release may change this module's API. Its znodes stay readable, unchanged
//! or through a migration.
//!
//! Every process starts a [`Partitioner`] with the same path, and runs a task for each
//! [`Partition`] that it owns. Any process can read the [`GroupStatus`].
//!
//! Either the members list the partitions, or the group has a stored [`PartitionSet`].
//!
//! | Node | Content |
//! |---|---|
//! | `<path>/members/<member>` | A live member's failing partitions, and those that it can run |
//! | `<path>/members/<id>@duplicate-<uuid>` | A live process whose id a newer one has taken |
//! | `<path>/assignments/<member>` | The partitions that a member should run, and its recent crashes |
//! | `<path>/partition-set` | The stored set, if the group has one |
//! | `<path>/leader` | The election of the *coordinator*, the member that writes the assignments |
//! | `<path>/partition-locks/<name>` | The lock that a partition's task holds |
//!
//! A member is named `<id>@static`, or `<address>@<uuid>` if it has no id.
//!
//! The assignment only tells members which locks to ask for. Exclusion comes from the locks, so it
//! also holds while members have different views of the assignment.

mod balance;
mod crash_loop;
mod health;
mod layout;
mod leader;
mod member;
#[cfg(test)]
mod model;
mod partition;
mod partitioner;
mod plan;
mod set;
mod status;

pub use self::partition::Partition;
pub use self::partitioner::{Partitioner, PartitionerBuilder};
pub use self::set::PartitionSet;
pub use self::status::{GroupStatus, MemberState, Share};
