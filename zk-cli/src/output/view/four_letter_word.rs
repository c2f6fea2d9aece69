//! What a server said to a four-letter word.

use serde_json::{Value, json};

use super::View;

/// The answer of one server.
#[derive(Debug)]
pub(crate) struct FourLetterWordReply<'a> {
    pub(crate) server: &'a str,
    pub(crate) reply: &'a [u8],
    /// Whether to say which server it was.
    pub(crate) show_server: bool,
}

impl View for FourLetterWordReply<'_> {
    fn text(&self) -> Vec<u8> {
        let header = match self.show_server {
            true => format!("{}:\n", self.server),
            false => String::new(),
        };
        [header.as_bytes(), self.reply].concat()
    }

    fn json(&self) -> Value {
        json!({ "server": self.server, "answer": String::from_utf8_lossy(self.reply) })
    }
}
