//! The performance goals, and the tables that results are printed in.

pub(crate) mod goals;
pub(crate) mod table;
