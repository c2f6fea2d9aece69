//! The version of `zk`.

use serde_json::{Value, json};

use super::View;

/// Its numbers.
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
