//! A number that many clients set, or add to, or that counts nodes.

use serde_json::{Value, json};

use super::View;

/// It is text in JSON, because many readers of JSON round numbers of 64 bits.
#[derive(Debug)]
pub(crate) struct Number<'a> {
    pub(crate) path: &'a str,
    pub(crate) number: i64,
}

impl View for Number<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{}\n", self.number).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "number": self.number.to_string() })
    }
}
