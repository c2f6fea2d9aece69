//! The names and the order of the nodes in a wait queue. This module performs no I/O.

pub(crate) mod kind;
pub(crate) mod names;
pub(crate) mod order;
pub(crate) mod sequence;
