//! Reading and watching nodes, across reconnects and sessions.

pub(crate) mod children;
pub(crate) mod persistent;
pub(crate) mod wait_until;
