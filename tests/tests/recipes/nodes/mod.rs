//! Persistent nodes and groups.

mod group;
mod persistent;
