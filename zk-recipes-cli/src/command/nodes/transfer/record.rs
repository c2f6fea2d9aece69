//! The export format: one line of JSON per node.
//!
//! The keys for the start, the end, the sequence counter and null data are optional. Exports of
//! version 0.1.0 have none of them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use zk_client::{Acl, Id};

use crate::output::view::{acl_json, with_bytes};
use crate::permissions::parse_perms;

pub(super) const START_KEY: &str = "export_start";
const END_KEY: &str = "export_end";
const NULL_KEY: &str = "null_data";
const SEQUENCE_KEY: &str = "next_sequence";

/// An exported node. The stat is not included, because the server maintains it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::command::nodes) struct Record {
    /// The path relative to the exported root: empty for the root, otherwise starting with a slash.
    pub(in crate::command::nodes) path: String,
    pub(in crate::command::nodes) data: Bytes,
    /// Whether empty `data` stands for null. `None` if the data is not empty, or if the export is
    /// too old to tell.
    pub(in crate::command::nodes) is_null: Option<bool>,
    pub(in crate::command::nodes) acl: Vec<Acl>,
    pub(in crate::command::nodes) is_ephemeral: bool,
    /// The number that the next sequential child would get, if that is above 0.
    pub(super) next_sequence: Option<u32>,
    /// Whether this is the first record of an export. If so, a last one must follow.
    pub(super) is_first: bool,
    pub(super) is_last: bool,
}

impl Record {
    /// Returns whether `stored`, in which `None` stands for null, is this record's data.
    pub(super) fn has_data(&self, stored: Option<&Bytes>) -> bool {
        match stored {
            Some(data) => *data == self.data && self.is_null != Some(true),
            None => self.data.is_empty() && self.is_null != Some(false),
        }
    }

    /// Serializes the record as a line of JSON, including the newline.
    pub(super) fn to_line(&self) -> String {
        let mut record = json!({ "path": self.path, "acl": acl_json(&self.acl), "ephemeral": self.is_ephemeral });
        if let Some(next_sequence) = self.next_sequence {
            record[SEQUENCE_KEY] = next_sequence.into();
        }
        if let Some(is_null) = self.is_null {
            record[NULL_KEY] = is_null.into();
        }
        if self.is_first {
            record[START_KEY] = true.into();
        }
        if self.is_last {
            record[END_KEY] = true.into();
        }
        format!("{}\n", with_bytes(record, "data", &self.data))
    }

    pub(super) fn parse(line: &[u8]) -> Result<Self, String> {
        let value: Value = serde_json::from_slice(line).map_err(|error| {
            if error.is_eof() {
                format!("{error}; the export is probably truncated, so export it again")
            } else {
                error.to_string()
            }
        })?;
        let string_field = |value: &Value, name: &str| {
            let text = value[name].as_str().map(str::to_owned);
            text.ok_or_else(|| format!("field {name:?} is missing or not a string"))
        };
        let path = string_field(&value, "path")?;
        if !path.is_empty() && !path.starts_with('/') {
            return Err(format!("path {path:?} must be empty or start with /"));
        }
        let data: Bytes = match &value["data_base64"] {
            Value::Null => string_field(&value, "data")?.into(),
            _ => {
                let data = STANDARD.decode(string_field(&value, "data_base64")?);
                data.map_err(|error| format!("field \"data_base64\" is not valid base64: {error}"))?
                    .into()
            }
        };
        let acl = value["acl"]
            .as_array()
            .ok_or("field \"acl\" is missing or not an array")?;
        let acl = acl.iter().map(|entry| {
            let perms = parse_perms(&string_field(entry, "perms")?)?;
            let id = Id::new(string_field(entry, "scheme")?, string_field(entry, "id")?);
            Ok(Acl { perms, id })
        });
        let flag = |name: &str| match &value[name] {
            Value::Null => Ok(None),
            Value::Bool(flag) => Ok(Some(*flag)),
            _ => Err(format!("field {name:?} is not a boolean")),
        };
        let next_sequence = serde_json::from_value(value[SEQUENCE_KEY].clone())
            .map_err(|_| format!("field {SEQUENCE_KEY:?} is not a sequence number"))?;
        Ok(Self {
            path,
            // A filter that fills in the data need not know about this key.
            is_null: flag(NULL_KEY)?.filter(|_| data.is_empty()),
            data,
            acl: acl.collect::<Result<_, String>>()?,
            is_ephemeral: flag("ephemeral")?.unwrap_or(false),
            next_sequence,
            is_first: flag(START_KEY)?.unwrap_or(false),
            is_last: flag(END_KEY)?.unwrap_or(false),
        })
    }
}

#[cfg(test)]
mod tests {
    use zk_client::Perms;

    use super::*;

    #[test]
    fn record_is_unchanged_after_json_round_trip() {
        for (data, is_ephemeral) in [("on \"{\n", false), ("", true)] {
            let record = Record {
                path: "/a/ü \"b\"".to_owned(),
                data: data.into(),
                is_null: data.is_empty().then_some(true),
                acl: vec![
                    Acl::read_unsafe(),
                    Acl {
                        perms: Perms::ALL,
                        id: Id::new("digest", "bob:x="),
                    },
                ],
                is_ephemeral,
                next_sequence: Some(7),
                is_first: is_ephemeral,
                is_last: !is_ephemeral,
            };
            let line = record.to_line();
            assert_eq!(line.matches('\n').count(), 1);
            assert_eq!(Record::parse(line.as_bytes()), Ok(record));
        }
        let binary = Record {
            path: String::new(),
            data: Bytes::from_static(&[0xff, 0]),
            acl: vec![Acl::open_unsafe()],
            ..Record::default()
        };
        assert_eq!(
            binary.to_line(),
            "{\"acl\":[{\"id\":\"anyone\",\"perms\":\"cdrwa\",\"scheme\":\"world\"}],\"data_base64\":\"/wA=\",\
             \"ephemeral\":false,\"path\":\"\"}\n"
        );
        assert_eq!(Record::parse(binary.to_line().as_bytes()), Ok(binary));
    }

    #[test]
    fn invalid_record_is_rejected_with_reason() {
        for (line, reason) in [
            ("", "EOF"),
            ("{}", "\"path\" is missing"),
            (r#"{"path":"a","data":"","acl":[]}"#, "start with /"),
            (r#"{"path":"/a","acl":[]}"#, "\"data\" is missing"),
            (r#"{"path":"/a","data_base64":"?","acl":[]}"#, "data_base64"),
            (
                r#"{"path":"/a","data_base64":5}"#,
                "\"data_base64\" is missing or not a string",
            ),
            (r#"{"path":"/a","data":""}"#, "\"acl\" is missing"),
            (
                r#"{"path":"/a","data":"","acl":[],"ephemeral":"no"}"#,
                "not a boolean",
            ),
            (
                r#"{"path":"/a","data":"","acl":[{"perms":"x","scheme":"a","id":""}]}"#,
                "'x'",
            ),
        ] {
            let error = Record::parse(line.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
