//! A safe wrapper around `gss_acquire_cred_from`, which `libgssapi` does not expose.
//!
//! **Internal:** any release may change this crate's API.
//!
//! Without it, a keytab can be selected only through process-wide environment variables.
#![cfg_attr(not(feature = "system"), doc = "Empty without the `system` feature.")]
#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::match_bool))]

#[cfg(feature = "system")]
mod acquire;

#[cfg(feature = "system")]
pub use {acquire::acquire_from, libgssapi};
