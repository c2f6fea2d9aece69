//! Output formatting for events, which are printed one per line.

use serde_json::{Value, json};
use zk_client::Zxid;
use zk_recipes::cache::CachedNode;

use super::{View, escape_line, with_bytes, with_optional};

/// A watch event, or a change in a command's state.
#[derive(Debug)]
pub(crate) struct Event<'a> {
    pub(crate) event: &'a str,
    pub(crate) path: &'a str,
    pub(crate) zxid: Option<Zxid>,
}

impl View for Event<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{} {}\n", self.event, self.path).into_bytes()
    }

    fn json(&self) -> Value {
        let value = json!({ "event": self.event, "path": self.path });
        with_optional(value, "zxid", self.zxid.map(|zxid| zxid.to_string().into()))
    }
}

/// A change to a cached node.
#[derive(Debug)]
pub(crate) struct CacheEvent<'a> {
    pub(crate) event: &'a str,
    pub(crate) node: &'a CachedNode,
    pub(crate) old: Option<&'a CachedNode>,
}

impl View for CacheEvent<'_> {
    fn text(&self) -> Vec<u8> {
        let data = escape_line(self.node.data());
        format!("{}\t{}\t{data}\n", self.event, self.node.path()).into_bytes()
    }

    fn json(&self) -> Value {
        let value = json!({ "event": self.event, "path": self.node.path().as_str() });
        let value = with_bytes(value, "data", self.node.data());
        match self.old {
            Some(old) => with_bytes(value, "old_data", old.data()),
            None => value,
        }
    }
}
