//! Output formatting for messages that only `zk shell` prints.

use serde_json::{Value, json};
use zk_client::SessionState;

use super::{View, with_optional};

/// A change in the state of the shell's session.
#[derive(Debug)]
pub(crate) struct SessionEvent(pub(crate) SessionState);

impl SessionEvent {
    fn label(&self) -> &'static str {
        match self.0 {
            SessionState::Connected {
                read_only: true, ..
            } => "read-only",
            SessionState::Connected { .. } => "connected",
            SessionState::Suspended { .. } => "suspended",
            SessionState::Lost { .. } => "lost",
            SessionState::AuthFailed => "auth-failed",
            SessionState::Closed => "closed",
            _ => "connecting",
        }
    }

    fn session(&self) -> Option<String> {
        let lost = match self.0 {
            SessionState::Lost { session } => Some(session),
            _ => None,
        };
        let session = self.0.session_id().or(lost);
        session.map(|session| session.to_string())
    }
}

impl View for SessionEvent {
    fn text(&self) -> Vec<u8> {
        let session = self.session().map(|session| format!(" session={session}"));
        format!("{}{}\n", self.label(), session.unwrap_or_default()).into_bytes()
    }

    fn json(&self) -> Value {
        let session = self.session().map(Into::into);
        with_optional(json!({ "event": self.label() }), "session", session)
    }
}

/// Numbered lines from the shell's history.
#[derive(Debug)]
pub(crate) struct History<'a> {
    /// The history number of the first line.
    pub(crate) first: usize,
    pub(crate) lines: &'a [String],
}

impl History<'_> {
    fn numbered(&self) -> impl Iterator<Item = (usize, &String)> {
        (self.first..).zip(self.lines)
    }
}

impl View for History<'_> {
    fn text(&self) -> Vec<u8> {
        let lines = self.numbered();
        let lines = lines.map(|(number, line)| format!("{number} - {line}\n"));
        lines.collect::<String>().into_bytes()
    }

    fn json(&self) -> Value {
        let lines = self.numbered();
        lines
            .map(|(number, line)| json!({ "number": number, "line": line }))
            .collect()
    }
}

/// A one-line informational message.
#[derive(Debug)]
pub(crate) struct Note<'a>(pub(crate) &'a str);

impl View for Note<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{}\n", self.0).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "note": self.0 })
    }
}
