//! Output formatting for the summary of an `import` or `cp` command.

use serde_json::{Value, json};

use super::View;

/// Counts of the nodes that a transfer created, overwrote, left unchanged or skipped. Each node is
/// counted once.
#[derive(Debug, Default)]
pub(crate) struct CopySummary {
    pub(crate) path: String,
    pub(crate) created: usize,
    pub(crate) unchanged: usize,
    pub(crate) overwritten: usize,
    /// The number of ephemeral nodes. They are skipped because they belong to the session that
    /// created them.
    pub(crate) ephemeral: usize,
    /// Whether the counts may be too low because of a connection loss or a partial write.
    pub(crate) may_have_written_more: bool,
}

impl CopySummary {
    pub(crate) fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..Self::default()
        }
    }

    /// Returns a note on how many nodes were written. The note is appended to the error message if
    /// the transfer fails.
    pub(crate) fn progress_note(&self) -> String {
        let written = match self.created + self.overwritten {
            0 if self.may_have_written_more => {
                return "some nodes may have been written".to_owned();
            }
            0 => return "nothing was written".to_owned(),
            1 => "1 node was written".to_owned(),
            written => format!("{written} nodes were written"),
        };
        if self.may_have_written_more {
            format!("{written}, possibly more")
        } else {
            written
        }
    }
}

impl View for CopySummary {
    fn text(&self) -> Vec<u8> {
        let counts = [
            (self.created, "created"),
            (self.unchanged, "unchanged"),
            (self.overwritten, "overwritten"),
            (self.ephemeral, "ephemeral skipped"),
        ];
        let is_empty = counts.iter().all(|(count, _)| *count == 0);
        let counts = counts.iter().enumerate();
        let counts = counts.filter(|(index, (count, _))| *count > 0 || is_empty && *index == 0);
        let counts: Vec<_> = counts
            .map(|(_, (count, label))| format!("{count} {label}"))
            .collect();
        format!("{}\n", counts.join(", ")).into_bytes()
    }

    fn json(&self) -> Value {
        json!({
            "path": self.path,
            "created": self.created,
            "unchanged": self.unchanged,
            "overwritten": self.overwritten,
            "ephemeral": self.ephemeral,
        })
    }
}
