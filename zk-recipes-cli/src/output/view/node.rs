//! Output formatting for node data, paths, stats and ACLs.

use std::fmt::Write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use zk_client::{Acl, Identity, Stat};

use super::timestamp::Timestamp;
use super::{View, escape, join_lines, with_bytes, with_optional};

/// A node's data, with its stat if requested.
#[derive(Debug)]
pub(crate) struct Data<'a> {
    pub(crate) path: &'a str,
    pub(crate) data: &'a Bytes,
    pub(crate) encoding: Encoding,
    pub(crate) stat: Option<Stat>,
}

/// The encoding in which node data is printed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Encoding {
    /// The unmodified bytes.
    Raw,
    Base64,
    /// Hexadecimal and ASCII, 16 bytes per line.
    HexDump,
}

impl View for Data<'_> {
    fn text(&self) -> Vec<u8> {
        let text = match self.encoding {
            Encoding::Raw => self.data.to_vec(),
            Encoding::Base64 => format!("{}\n", STANDARD.encode(self.data)).into_bytes(),
            Encoding::HexDump => hex_dump(self.data).into_bytes(),
        };
        with_stat(text, self.stat.as_ref())
    }

    fn json(&self) -> Value {
        let mut value = json!({ "path": self.path });
        match self.encoding {
            Encoding::Raw => value = with_bytes(value, "data", self.data),
            Encoding::Base64 => value["data_base64"] = STANDARD.encode(self.data).into(),
            Encoding::HexDump => value["data_hex"] = hex(self.data, "").into(),
        }
        with_optional(value, "stat", self.stat.as_ref().map(stat_json))
    }
}

fn hex(bytes: &[u8], separator: &str) -> String {
    let numbers: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    numbers.join(separator)
}

/// Formats `data` like `hexdump -C`: offset, hexadecimal bytes and ASCII.
fn hex_dump(data: &[u8]) -> String {
    let printable = |byte: &u8| match byte {
        b' '..=b'~' => char::from(*byte),
        _ => '.',
    };
    let lines = data.chunks(16).enumerate().map(|(index, bytes)| {
        let ascii: String = bytes.iter().map(printable).collect();
        format!("{:08x}  {:<47}  |{ascii}|\n", index * 16, hex(bytes, " "))
    });
    lines.collect()
}

/// The names of a node's children.
#[derive(Debug)]
pub(crate) struct Children<'a> {
    pub(crate) path: &'a str,
    pub(crate) names: &'a [String],
    pub(crate) stat: Option<Stat>,
}

impl View for Children<'_> {
    fn text(&self) -> Vec<u8> {
        with_stat(join_lines(self.names), self.stat.as_ref())
    }

    fn json(&self) -> Value {
        let value = json!({ "path": self.path, "children": self.names });
        with_optional(value, "stat", self.stat.as_ref().map(stat_json))
    }
}

/// A list of paths related to a node, such as its descendants.
#[derive(Debug)]
pub(crate) struct Paths<'a> {
    pub(crate) path: &'a str,
    pub(crate) paths: &'a [String],
    /// The stat of the node at `path`, if requested.
    pub(crate) stat: Option<Stat>,
}

impl View for Paths<'_> {
    fn text(&self) -> Vec<u8> {
        with_stat(join_lines(self.paths), self.stat.as_ref())
    }

    fn json(&self) -> Value {
        let value = json!({ "path": self.path, "paths": self.paths });
        with_optional(value, "stat", self.stat.as_ref().map(stat_json))
    }
}

/// A node and its descendants.
#[derive(Debug)]
pub(crate) struct Tree {
    /// The node's name, or its full path for the root of the tree.
    pub(crate) name: String,
    pub(crate) children: Vec<Self>,
}

impl Tree {
    /// Appends one line per descendant to `text`, using box-drawing characters to show the tree
    /// structure.
    fn write_branches(&self, prefix: &str, text: &mut String) {
        for (index, child) in self.children.iter().enumerate() {
            let (branch, indent) = if index + 1 == self.children.len() {
                ("└── ", "    ")
            } else {
                ("├── ", "│   ")
            };
            text.push_str(&format!("{prefix}{branch}{}\n", child.name));
            child.write_branches(&format!("{prefix}{indent}"), text);
        }
    }
}

impl View for Tree {
    fn text(&self) -> Vec<u8> {
        let mut text = format!("{}\n", self.name);
        self.write_branches("", &mut text);
        text.into_bytes()
    }

    fn json(&self) -> Value {
        let children: Value = self.children.iter().map(Self::json).collect();
        json!({ "name": self.name, "children": children })
    }
}

/// A node's stat.
#[derive(Debug)]
pub(crate) struct NodeStat<'a> {
    pub(crate) path: &'a str,
    pub(crate) stat: Stat,
}

impl View for NodeStat<'_> {
    fn text(&self) -> Vec<u8> {
        stat_text(&self.stat).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "stat": stat_json(&self.stat) })
    }
}

/// The result of a write. The text output is empty unless the stat was requested.
#[derive(Debug)]
pub(crate) struct Written<'a> {
    pub(crate) path: &'a str,
    pub(crate) stat: Stat,
    pub(crate) show_stat: bool,
}

impl View for Written<'_> {
    fn text(&self) -> Vec<u8> {
        if self.show_stat {
            stat_text(&self.stat).into_bytes()
        } else {
            Vec::new()
        }
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "stat": stat_json(&self.stat) })
    }
}

/// The path and stat of a node that was created or found. The text output shows only the path.
#[derive(Debug)]
pub(crate) struct NodePath<'a> {
    pub(crate) path: &'a str,
    pub(crate) stat: Stat,
}

impl View for NodePath<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{}\n", self.path).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "stat": stat_json(&self.stat) })
    }
}

/// The result of `zk edit`.
#[derive(Debug)]
pub(crate) struct Edited<'a> {
    pub(crate) path: &'a str,
    pub(crate) stat: Stat,
    pub(crate) is_written: bool,
}

impl View for Edited<'_> {
    fn text(&self) -> Vec<u8> {
        let Self { path, stat, .. } = self;
        let status = if self.is_written {
            format!("written as version {}", stat.version)
        } else {
            "unchanged".to_owned()
        };
        format!("{path}: {status}\n").into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "written": self.is_written, "stat": stat_json(&self.stat) })
    }
}

/// A node's ACL, with its stat if requested.
#[derive(Debug)]
pub(crate) struct NodeAcl<'a> {
    pub(crate) path: &'a str,
    pub(crate) acl: &'a [Acl],
    pub(crate) stat: Option<Stat>,
}

impl View for NodeAcl<'_> {
    fn text(&self) -> Vec<u8> {
        let entries: Vec<_> = self.acl.iter().map(Acl::to_string).collect();
        with_stat(join_lines(&entries), self.stat.as_ref())
    }

    fn terminal_text(&self, _use_color: bool) -> String {
        let entries = self.acl.iter().map(Acl::to_string);
        let entries: Vec<_> = entries.map(|entry| escape::name(&entry)).collect();
        escape::data(&with_stat(join_lines(&entries), self.stat.as_ref()))
    }

    fn json(&self) -> Value {
        let value = json!({ "path": self.path, "acl": acl_json(self.acl) });
        with_optional(value, "stat", self.stat.as_ref().map(stat_json))
    }
}

/// The identities that the session is authenticated as.
#[derive(Debug)]
pub(crate) struct Identities<'a>(pub(crate) &'a [Identity]);

impl Identities<'_> {
    fn rows(&self) -> impl Iterator<Item = String> {
        let rows = self.0.iter();
        rows.map(|Identity { scheme, user, .. }| format!("{scheme}:{user}"))
    }
}

impl View for Identities<'_> {
    fn text(&self) -> Vec<u8> {
        join_lines(&self.rows().collect::<Vec<_>>())
    }

    fn terminal_text(&self, _use_color: bool) -> String {
        self.rows().map(|row| escape::name(&row) + "\n").collect()
    }

    fn json(&self) -> Value {
        let all = self.0.iter();
        all.map(|Identity { scheme, user, .. }| json!({ "scheme": scheme, "user": user }))
            .collect()
    }
}

pub(crate) fn acl_json(acl: &[Acl]) -> Value {
    let entries = acl.iter().map(
        |Acl { perms, id }| json!({ "scheme": id.scheme, "id": id.id, "perms": perms.to_string() }),
    );
    entries.collect()
}

/// Appends `stat`, if any, to `text`, starting on a new line.
fn with_stat(mut text: Vec<u8>, stat: Option<&Stat>) -> Vec<u8> {
    if let Some(stat) = stat {
        if text.last().is_some_and(|last| *last != b'\n') {
            text.push(b'\n');
        }
        text.extend(stat_text(stat).into_bytes());
    }
    text
}

/// Formats a stat with the field names that `zkCli.sh` uses.
fn stat_text(stat: &Stat) -> String {
    let mut text = String::new();
    for (name, value) in stat_fields(stat) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            text,
            "{name} = {}",
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        );
    }
    text
}

pub(crate) fn stat_json(stat: &Stat) -> Value {
    let fields = stat_fields(stat).into_iter();
    Value::Object(
        fields
            .map(|(name, value)| (name.to_owned(), value))
            .collect(),
    )
}

/// Returns the fields of a stat. 64-bit values are strings, because many JSON parsers round them.
fn stat_fields(stat: &Stat) -> [(&'static str, Value); 11] {
    [
        ("cZxid", stat.czxid.to_string().into()),
        ("ctime", Timestamp(stat.ctime).to_string().into()),
        ("mZxid", stat.mzxid.to_string().into()),
        ("mtime", Timestamp(stat.mtime).to_string().into()),
        ("pZxid", stat.pzxid.to_string().into()),
        ("cversion", stat.cversion.into()),
        ("dataVersion", stat.version.into()),
        ("aclVersion", stat.aversion.into()),
        ("ephemeralOwner", stat.ephemeral_owner.to_string().into()),
        ("dataLength", stat.data_length.into()),
        ("numChildren", stat.num_children.into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_data_is_base64_encoded_in_json() {
        let render = |data: &'static [u8]| {
            let data = Bytes::from_static(data);
            let (path, stat) = ("/a", None);
            let view = Data {
                path,
                data: &data,
                encoding: Encoding::Raw,
                stat,
            };
            (view.text(), view.json().to_string())
        };
        assert_eq!(
            render(b"on"),
            (b"on".to_vec(), r#"{"data":"on","path":"/a"}"#.to_owned())
        );
        assert_eq!(
            render(&[0xff, 0]),
            (
                vec![0xff, 0],
                r#"{"data_base64":"/wA=","path":"/a"}"#.to_owned()
            )
        );
    }

    #[test]
    fn tree_is_rendered_with_branch_lines() {
        let leaf = |name: &str| Tree {
            name: name.to_owned(),
            children: Vec::new(),
        };
        let tree = Tree {
            name: "/app".to_owned(),
            children: vec![
                Tree {
                    name: "a".to_owned(),
                    children: vec![leaf("b")],
                },
                leaf("c"),
            ],
        };
        let text = String::from_utf8(tree.text()).unwrap();
        assert_eq!(text, "/app\n├── a\n│   └── b\n└── c\n");
    }
}
