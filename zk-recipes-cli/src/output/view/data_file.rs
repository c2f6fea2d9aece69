//! Output formatting for `zk dump`, `verify` and `repair`. All text in a file is untrusted.

use std::path::Path;

use bytes::Bytes;
use serde_json::{Value, json};
use zk_proto::jute::Ustring;
use zk_proto::txn::{NodeEntry, Txn};
use zk_proto::{Acl, Zxid};
use zk_server_lite::StorageError;
use zk_server_lite::inspect::{self, Damage, DamageKind, FileReport, Record};

use super::timestamp::Timestamp;
use super::{View, escape_line, with_bytes};
use crate::redact::HIDDEN;

/// The fields that start a line of text, without their names.
const LEADING_FIELDS: [&str; 4] = ["zxid", "time", "type", "path"];

/// A record of a transaction log or snapshot.
#[derive(Debug)]
pub(crate) struct DataRecord<'a> {
    pub(crate) file: &'a Path,
    pub(crate) record: Record<'a>,
    pub(crate) show_data: bool,
}

impl DataRecord<'_> {
    fn fields(&self) -> Value {
        match &self.record {
            Record::Txn {
                offset,
                header,
                txn,
                digest,
            } => {
                let mut fields = self.txn_fields(txn);
                fields["zxid"] = header.zxid.to_string().into();
                fields["time"] = Timestamp(header.time).to_string().into();
                fields["session"] = header.client_id.to_string().into();
                fields["cxid"] = header.cxid.0.into();
                fields["offset"] = (*offset).into();
                fields["digest"] = json!(digest.map(|digest| hex(digest.tree_digest)));
                fields
            }
            Record::Session(id, timeout_ms) => {
                json!({ "type": "session", "session": id.to_string(), "timeout_ms": timeout_ms })
            }
            Record::Acl(id, acl) => json!({ "type": "acl", "acl_id": id, "acl": redact(acl) }),
            Record::Node(node) => self.snapshot_node_fields(node),
        }
    }

    fn snapshot_node_fields(&self, node: &NodeEntry<'_>) -> Value {
        let stat = &node.stat;
        let fields = json!({
            "type": "node",
            "acl_id": node.acl_id,
            "czxid": stat.czxid.to_string(),
            "mzxid": stat.mzxid.to_string(),
            "pzxid": stat.pzxid.to_string(),
            "ctime": Timestamp(stat.ctime).to_string(),
            "mtime": Timestamp(stat.mtime).to_string(),
            "version": stat.version,
            "cversion": stat.cversion,
            "aversion": stat.aversion,
            "ephemeral_owner": hex(stat.ephemeral_owner),
        });
        self.with_node(fields, &node.path, node.data.as_ref())
    }

    fn txn_fields(&self, txn: &Txn<'_>) -> Value {
        let acl = |acl: &Option<Vec<Acl>>| redact(acl.as_deref().unwrap_or_default());
        let mut fields = match txn {
            Txn::CreateSession { timeout } => json!({ "timeout_ms": timeout }),
            Txn::CloseSession { paths } => {
                let paths = paths.iter().flatten().map(Ustring::or_empty);
                json!({ "deleted": paths.collect::<Value>() })
            }
            Txn::Create(txn) | Txn::Create2(txn) => {
                let fields = json!({ "acl": acl(&txn.acl), "ephemeral": txn.ephemeral });
                self.with_node(fields, &txn.path, txn.data.as_ref())
            }
            Txn::CreateContainer(txn) => {
                let fields = json!({ "acl": acl(&txn.acl) });
                self.with_node(fields, &txn.path, txn.data.as_ref())
            }
            Txn::CreateTtl(txn) => {
                let fields = json!({ "acl": acl(&txn.acl), "ttl_ms": txn.ttl });
                self.with_node(fields, &txn.path, txn.data.as_ref())
            }
            Txn::Delete(txn) | Txn::DeleteContainer(txn) => json!({ "path": txn.path.or_empty() }),
            Txn::SetData(txn) | Txn::Reconfig(txn) => {
                let fields = json!({ "version": txn.version });
                self.with_node(fields, &txn.path, txn.data.as_ref())
            }
            Txn::SetAcl(txn) => {
                json!({ "path": txn.path.or_empty(), "acl": acl(&txn.acl), "version": txn.version })
            }
            Txn::Check(txn) => json!({ "path": txn.path.or_empty(), "version": txn.version }),
            Txn::Multi(txns) => {
                json!({ "ops": txns.iter().map(|txn| self.txn_fields(txn)).collect::<Value>() })
            }
            Txn::Error(code) => json!({ "error": code.to_string(), "code": code.0 }),
            _ => json!({}),
        };
        fields["type"] = txn.op().to_string().into();
        fields
    }

    fn with_node(&self, mut fields: Value, path: &Ustring<'_>, data: Option<&Bytes>) -> Value {
        fields["path"] = match path.or_empty() {
            "" => "/".into(),
            path => path.into(),
        };
        let data = data.map_or(&[][..], |data| data);
        fields["data_length"] = data.len().into();
        if self.show_data {
            with_bytes(fields, "data", data)
        } else {
            fields
        }
    }
}

impl View for DataRecord<'_> {
    fn text(&self) -> Vec<u8> {
        (format_value(&self.fields()) + "\n").into_bytes()
    }

    fn json(&self) -> Value {
        let mut fields = self.fields();
        fields["file"] = self.file.to_string_lossy().into();
        fields
    }
}

/// Formats an object as space-separated `name=value` pairs, quoting ambiguous strings.
fn format_value(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let leading = LEADING_FIELDS.iter().filter_map(|name| fields.get(*name));
            let named = fields
                .iter()
                .filter(|(name, value)| !LEADING_FIELDS.contains(&&***name) && !value.is_null())
                .map(|(name, value)| format!("{name}={}", format_value(value)));
            let parts: Vec<_> = leading.map(format_value).chain(named).collect();
            parts.join(" ")
        }
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(format_value).collect();
            format!("[{}]", items.join(", "))
        }
        Value::String(text) => {
            let is_plain = |ch: char| ch.is_ascii_graphic() && !"\"\\[],".contains(ch);
            if !text.is_empty() && text.chars().all(is_plain) {
                text.clone()
            } else {
                format!("{text:?}")
            }
        }
        other => other.to_string(),
    }
}

fn hex(number: i64) -> String {
    format!("{number:#x}")
}

/// Formats an ACL without the password hashes of its digest entries.
fn redact(acl: &[Acl]) -> Value {
    let entries = acl.iter().map(|entry| match &*entry.id.scheme {
        "digest" => {
            let user = entry.id.id.split_once(':').map_or("", |(user, _)| user);
            format!("digest:{user}:{HIDDEN}:{}", entry.perms)
        }
        _ => entry.to_string(),
    });
    entries.collect()
}

/// The result of verifying one file.
#[derive(Debug)]
pub(crate) struct VerifiedFile<'a>(pub(crate) &'a FileReport);

impl View for VerifiedFile<'_> {
    fn text(&self) -> Vec<u8> {
        let report = self.0;
        let kinds: Vec<_> = report.damage.iter().map(kind_name).collect();
        let state = if kinds.is_empty() {
            "ok".to_owned()
        } else {
            kinds.join(", ")
        };
        let zxids = report.zxids;
        let zxids = zxids.map(|(first, last)| format!(", zxid {first} to {last}"));
        let (file, records) = (escape_path(&report.path), report.records);
        let zxids = zxids.unwrap_or_default();
        format!("{file}: {state} ({records} records{zxids})\n").into_bytes()
    }

    fn json(&self) -> Value {
        let report = self.0;
        let damage = report.damage.iter().map(|damage| {
            json!({
                "kind": kind_name(damage),
                "offset": damage.offset,
                "last_good_zxid": damage.last_good_zxid.map(|zxid| zxid.to_string()),
                "reason": damage.reason,
            })
        });
        json!({
            "type": "file",
            "file": report.path.to_string_lossy(),
            "records": report.records,
            "first_zxid": report.zxids.map(|(first, _)| first.to_string()),
            "last_zxid": report.zxids.map(|(_, last)| last.to_string()),
            "damage": damage.collect::<Value>(),
        })
    }
}

/// The result of checking the history. Both fields are `None` if that step was skipped.
#[derive(Debug)]
pub(crate) struct Replay<'a> {
    pub(crate) last_zxid: Option<Zxid>,
    pub(crate) error: Option<&'a str>,
}

impl View for Replay<'_> {
    fn text(&self) -> Vec<u8> {
        let text = match (self.error, self.last_zxid) {
            (Some(error), _) => format!("replay failed: {error}\n"),
            (None, Some(zxid)) => format!("the data is at zxid {zxid}\n"),
            (None, None) => {
                "checked each file; to check a server's history, pass its dataDir and dataLogDir\n"
                    .to_owned()
            }
        };
        text.into_bytes()
    }

    fn json(&self) -> Value {
        let last_zxid = self.last_zxid.map(|zxid| zxid.to_string());
        json!({ "type": "replay", "last_zxid": last_zxid, "error": self.error })
    }
}

/// The damage that `zk repair` found, if any, and what accepting the files gives up.
#[derive(Debug)]
pub(crate) struct Repair<'a> {
    pub(crate) damage: Option<String>,
    pub(crate) found: &'a inspect::Repair,
    pub(crate) is_applied: bool,
}

impl View for Repair<'_> {
    fn text(&self) -> Vec<u8> {
        let (good, known) = (
            self.found.loss.last_good_zxid,
            self.found.loss.last_known_zxid,
        );
        let lost = match (known > good, self.found.loss.readable_txns) {
            (false, _) => {
                "no known transaction, but the files cannot rule out later ones".to_owned()
            }
            (true, 0) => format!("everything after it, up to zxid {known} or later"),
            (true, count) => format!(
                "everything after it, up to zxid {known} or later; {count} of these transactions \
                 stay readable with `zk dump`"
            ),
        };
        let lost = match &self.found.damage {
            Some(StorageError::ReplacedLog {
                previous, found, ..
            }) => {
                format!(
                    "what was logged between zxid {previous} and zxid {found}; besides that, {lost}"
                )
            }
            Some(StorageError::NoSnapshot { .. }) if good > Zxid(0) => {
                format!("anything that preceded the oldest log; besides that, {lost}")
            }
            _ => lost,
        };
        let damage = self.damage.as_deref().unwrap_or(if known > good {
            "found earlier; whatever was readable is in displaced-*"
        } else {
            "none"
        });
        let is_intact = !self.found.is_needed() && !self.found.may_have_lost_writes;
        let mut text = if is_intact {
            format!("nothing needs repair: the history is intact up to zxid {good}\n")
        } else {
            format!("damage: {damage}\nkept: the history up to zxid {good}\nlost: {lost}\n")
        };
        if !self.found.has_logs {
            text += "logs: none found; if the server has a separate dataLogDir, mount it and \
                     pass --log-dir\n";
        }
        if self.found.is_snapshot_ahead {
            text += "snapshot: the newest one may keep parts of later transactions\n";
        }
        if is_intact && !self.is_applied {
            return text.into();
        }
        text += if self.found.is_member {
            "cost: with an intact quorum, this member only resyncs. Otherwise it votes with this \
                     history: later writes can be lost on all members, zxids skip 1,000 epochs, and \
                     all sessions end. Without server.N lines, it leaves the ensemble for good\n"
        } else {
            "cost: zxids skip 1,000 epochs, and all sessions end\n"
        };
        if self.is_applied {
            text += "accepted for the next start, unless the files change first or the server has \
                     another dataLogDir; to cancel, delete repair-keep-*. Clients may hold lost \
                     locks, so stop them or keep the service down for maxSessionTimeout\n";
        }
        text.into()
    }

    fn json(&self) -> Value {
        json!({
            "damage": self.damage,
            "last_good_zxid": self.found.loss.last_good_zxid.to_string(),
            "last_known_zxid": self.found.loss.last_known_zxid.to_string(),
            "readable_txns": self.found.loss.readable_txns,
            "needed": self.found.is_needed(),
            "may_have_lost_writes": self.found.may_have_lost_writes,
            "snapshot_ahead": self.found.is_snapshot_ahead,
            "has_logs": self.found.has_logs,
            "member": self.found.is_member,
            "applied": self.is_applied,
        })
    }
}

/// Describes `damage` with its file, byte offset and last good zxid.
pub(crate) fn describe_damage(file: &Path, damage: &Damage) -> String {
    let last_good = damage.last_good_zxid;
    let last_good = last_good.map(|zxid| format!(" (last good zxid {zxid})"));
    format!(
        "{}: {} at byte {}{}: {}",
        escape_path(file),
        kind_name(damage),
        damage.offset,
        last_good.unwrap_or_default(),
        escape_line(damage.reason.as_bytes())
    )
}

fn kind_name(damage: &Damage) -> &'static str {
    match damage.kind {
        DamageKind::TornTail => "torn-tail",
        DamageKind::Corrupt => "corrupt",
        DamageKind::ZxidGap => "zxid-gap",
        DamageKind::DigestMismatch => "digest-mismatch",
        DamageKind::Unreadable => "unreadable",
    }
}

fn escape_path(path: &Path) -> String {
    escape_line(path.as_os_str().as_encoded_bytes())
}
