//! Tests for writing and recovering logs and snapshots, including corrupt files and files written
//! by Apache ZooKeeper.

mod corruption;
mod damage;
mod log;
mod member_store;
mod outages;
mod repair;
mod restart;
mod samples;
mod support;
