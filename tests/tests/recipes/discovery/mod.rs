//! Service discovery.

mod basics;
