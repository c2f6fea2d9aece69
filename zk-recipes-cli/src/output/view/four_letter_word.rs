//! Output formatting for replies to four-letter words.

use serde_json::{Value, json};

use super::View;

/// A server's reply to a four-letter word.
#[derive(Debug)]
pub(crate) struct FourLetterWordReply<'a> {
    pub(crate) server: &'a str,
    pub(crate) reply: &'a [u8],
    /// Whether to print the server's address before the reply.
    pub(crate) show_server: bool,
}

impl View for FourLetterWordReply<'_> {
    fn text(&self) -> Vec<u8> {
        let header = if self.show_server {
            format!("{}:\n", self.server)
        } else {
            String::new()
        };
        [header.as_bytes(), self.reply].concat()
    }

    fn json(&self) -> Value {
        json!({ "server": self.server, "answer": String::from_utf8_lossy(self.reply) })
    }
}
