//! The command language: its grammar, dispatch, tab completion and the shell.
//!
//! These modules refer to each other because the language is recursive: `shell` is a command that
//! runs commands, and `man` is a command that describes them. Only `main` imports them.

pub(crate) mod arguments;
pub(crate) mod complete;
pub(crate) mod dispatch;
mod setup;
pub(crate) mod shell;
