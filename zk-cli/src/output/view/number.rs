//! The view of a number, such as a shared counter or a node count.

use serde_json::{Value, json};

use super::View;

/// A 64-bit number. It is a string in JSON, because many JSON parsers would round it.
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
