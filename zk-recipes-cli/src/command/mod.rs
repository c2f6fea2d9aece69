//! The `zk` subcommands and their arguments.
//!
//! Each command has a `run` method that uses a [`Session`] and passes its results to an [`Output`].
//! Commands do not parse the command line or format their own output.
//!
//! [`Session`]: crate::session::Session
//! [`Output`]: crate::output::Output

pub(crate) mod admin;
pub(crate) mod nodes;
pub(crate) mod recipes;
