//! Output formatting for numbers, such as shared counters and node counts.

use serde_json::{Value, json};

use super::View;

/// A 64-bit integer. JSON output encodes it as a string, because many JSON parsers round large
/// numbers.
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
