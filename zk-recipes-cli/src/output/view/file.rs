//! Output formatting for generated files, such as completion scripts and man pages.

use serde_json::{Value, json};

use super::View;

/// The contents of a text file.
#[derive(Debug)]
pub(crate) struct File<'a>(pub(crate) &'a [u8]);

impl View for File<'_> {
    fn text(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    fn json(&self) -> Value {
        json!({ "file": String::from_utf8_lossy(self.0) })
    }
}
