//! What became of nodes that were copied.

use serde_json::{Value, json};

use super::View;

/// So many of them. Each node counts once.
#[derive(Debug, Default)]
pub(crate) struct CopySummary {
    pub(crate) path: String,
    pub(crate) created: usize,
    pub(crate) unchanged: usize,
    pub(crate) overwritten: usize,
    /// Left out: such a node belongs to the session that creates it.
    pub(crate) ephemeral: usize,
    /// Others may have been written: a connection was lost, or a node was written in part.
    pub(crate) may_have_written_more: bool,
}

impl CopySummary {
    /// None yet.
    pub(crate) fn new(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..Self::default()
        }
    }

    /// For a copy that ends too early.
    pub(crate) fn progress_note(&self) -> String {
        let written = match self.created + self.overwritten {
            0 if self.may_have_written_more => {
                return "it is not known whether anything was written".to_owned();
            }
            0 => return "nothing was written".to_owned(),
            1 => "1 node was written".to_owned(),
            written => format!("{written} nodes were written"),
        };
        match self.may_have_written_more {
            true => format!("{written}, and perhaps more"),
            false => written,
        }
    }
}

impl View for CopySummary {
    fn text(&self) -> Vec<u8> {
        let counts = [
            (self.created, "created"),
            (self.unchanged, "unchanged"),
            (self.overwritten, "overwritten"),
            (self.ephemeral, "ephemeral and left out"),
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
