//! Output formatting for the `version` command.

use serde_json::{Value, json};

use super::View;

/// A version number.
#[derive(Debug)]
pub(crate) struct Version(pub(crate) &'static str);

impl View for Version {
    fn text(&self) -> Vec<u8> {
        format!("zk {}\n", self.0).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "version": self.0 })
    }
}
