//! Commands that read, write, search, copy and watch nodes.

pub(crate) mod acl;
pub(crate) mod diff;
pub(crate) mod du;
pub(crate) mod edit;
pub(crate) mod find;
pub(crate) mod grep;
pub(crate) mod list;
pub(crate) mod node;
mod target_ensemble;
pub(crate) mod transfer;
mod walk;
pub(crate) mod watch;
