//! Barriers.

mod basics;
