//! Output formatting for `zk ui`.

use serde_json::{Value, json};

use super::View;

/// The link that opens the console, including the token.
#[derive(Debug)]
pub(crate) struct ConsoleUrl<'a>(pub(crate) &'a str);

impl View for ConsoleUrl<'_> {
    fn text(&self) -> Vec<u8> {
        format!("console ready at {}\n", self.0).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "event": "ready", "url": self.0 })
    }
}
