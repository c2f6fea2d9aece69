//! Output formatting for command results, with one submodule per topic, plus shared formatting
//! helpers.

use anstyle::AnsiColor;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::{View, escape};

#[cfg(feature = "ui")]
mod console;
mod data_file;
mod difference;
mod event;
mod file;
mod four_letter_word;
mod group;
mod load;
mod lock;
mod node;
mod number;
mod occupancy;
mod quota;
mod search;
mod shell;
mod status;
mod summary;
mod timestamp;
mod transfer;
mod version;
mod work_queue;

#[cfg(feature = "ui")]
pub(crate) use console::ConsoleUrl;
pub(crate) use data_file::{DataRecord, Repair, Replay, VerifiedFile, describe_damage};
pub(crate) use difference::{Difference, DifferenceKind};
pub(crate) use event::{CacheEvent, Event};
pub(crate) use file::File;
pub(crate) use four_letter_word::FourLetterWordReply;
pub(crate) use group::{InstanceEvent, Instances, MemberEvent, Members};
pub(crate) use load::{ConnectionLoad, Load, ServerLoad};
pub(crate) use lock::{
    Acquired, Explanation, Leader, Lost, Participants, WaitingForHolder, WaitingForMembers,
};
#[cfg(feature = "ui")]
pub(crate) use node::stat_json;
pub(crate) use node::{
    Children, Data, Edited, Encoding, Identities, NodeAcl, NodePath, NodeStat, Paths, Tree,
    Written, acl_json,
};
pub(crate) use number::Number;
pub(crate) use occupancy::OccupancyReport;
pub(crate) use quota::Quota;
pub(crate) use search::{Match, Subtree};
pub(crate) use shell::{History, Note, SessionEvent};
pub(crate) use status::{MemberStatus, Status, Verdict};
#[cfg(feature = "ui")]
pub(crate) use summary::Row as SummaryRow;
pub(crate) use summary::{RecipeList, RecipeStatus, Resumed, SetChange, StoredSet};
pub(crate) use transfer::CopySummary;
pub(crate) use version::Version;
pub(crate) use work_queue::{Item, Put, Retried};

/// Sets the JSON field `name` if `field` is `Some`.
fn with_optional(mut value: Value, name: &str, field: Option<Value>) -> Value {
    if let Some(field) = field {
        value[name] = field;
    }
    value
}

fn colorize(color: AnsiColor, text: &str) -> String {
    let style = color.on_default();
    format!("{style}{text}{style:#}")
}

fn join_lines(names: &[String]) -> Vec<u8> {
    names
        .iter()
        .flat_map(|name| [name.as_bytes(), b"\n"].concat())
        .collect()
}

/// Adds `bytes` to a JSON object as the string field `name`. If the bytes are not valid UTF-8, they
/// are base64-encoded and stored in `{name}_base64` instead.
pub(crate) fn with_bytes(mut value: Value, name: &str, bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => value[name] = text.into(),
        Err(_) => value[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
    }
    value
}

/// Losslessly escapes arbitrary bytes for use in a line of tab-separated fields.
///
/// Newlines and tabs are escaped, but quotes are not. Invalid UTF-8 is written as `\xff`.
pub(crate) fn escape_line(bytes: &[u8]) -> String {
    let escape_char = |ch: char| match ch {
        '"' | '\'' => ch.to_string(),
        _ => ch.escape_debug().to_string(),
    };
    let chunks = bytes.utf8_chunks();
    let escaped = chunks.flat_map(|chunk| {
        [
            chunk.valid().chars().map(escape_char).collect(),
            chunk.invalid().escape_ascii().to_string(),
        ]
    });
    escaped.collect()
}
