//! Computes the writes needed to change a configuration from one value to another.
//!
//! Only changed keys are written, and the existing layout is preserved. A key that has its own node
//! is written to that node, and a key inside a JSON document is patched in place. A new key is
//! stored as a single node. Keys that are unknown to the application's type are preserved, because
//! a newer version of the application may need them. That includes keys inside list elements.
//!
//! A root node without keys or data looks like a recursive delete in progress. An update that
//! removes the last key therefore writes `{}` to the root node, and the next key clears it again.
//!
//! The plan also checks the versions of keys that were read but not changed, so that an update is
//! never based on their stale values.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use zk_client::{Multi, ZPathBuf};

use super::deserializer::{Content, is_key};
use crate::cache::tree_cache::record::Record;
use crate::cache::tree_cache::tree::{Entry, Tree, child_path};
use crate::error::{ConfigurationError, Error, ErrorKind, ValueError};
use crate::znode::ANY_VERSION;
use crate::znode::keeper::KEEPER_NAME;

const EMPTY_OBJECT: &str = "{}";

/// A single operation in a multi.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Op {
    pub(super) path: String,
    pub(super) kind: OpKind,
}

/// The type of an operation. Each `i32` is the expected node version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OpKind {
    Check(i32),
    Create(String),
    Set(i32, String),
    Delete(i32),
}

impl Op {
    pub(super) fn is_write(&self) -> bool {
        !matches!(self.kind, OpKind::Check(_))
    }

    /// Returns the number of path and data bytes in the operation.
    pub(super) fn len(&self) -> usize {
        match &self.kind {
            OpKind::Create(data) | OpKind::Set(_, data) => self.path.len() + data.len(),
            OpKind::Check(_) | OpKind::Delete(_) => self.path.len(),
        }
    }

    pub(super) fn add_to(&self, multi: &mut Multi<'_>) {
        match &self.kind {
            OpKind::Check(version) => {
                multi.check(&self.path).version(*version);
            }
            OpKind::Create(data) => {
                multi.create(&self.path, data);
            }
            OpKind::Set(version, data) => {
                multi.set_data(&self.path, data).version(*version);
            }
            OpKind::Delete(version) => {
                multi.delete(&self.path).version(*version);
            }
        }
    }
}

/// Returns the operations that change the configuration from `old` to `new`.
///
/// `old` is `None` when initializing a configuration.
///
/// # Errors
///
/// Fails if a key is not a valid node name or has the same name as an ephemeral node. Returns
/// [`VersionWrapped`](crate::error::ValueError::VersionWrapped) if a node to be written has version
/// -1.
pub(super) fn plan(tree: &Tree, old: Option<&Value>, new: &Value) -> Result<Vec<Op>, Error> {
    let mut planner = Planner(Vec::new());
    let path = tree.path();
    match (tree.root(), new) {
        // If the root node does not exist yet, create one child per key instead of a single JSON
        // document.
        (None, Value::Object(keys)) if !keys.is_empty() => {
            planner.add(&path, OpKind::Create(String::new()));
            for (name, value) in keys {
                planner.create(key_path(&path, name)?, value);
            }
        }
        (Some(root), Value::Object(keys))
            if is_empty_object(root) && has_changed_key(old, keys) =>
        {
            planner.set(&path, root, String::new())?;
            planner.diff_keys(&path, root, old, keys)?;
        }
        (root, new) => planner.diff(&path, root, old, Some(new))?,
    }
    if let Some(root) = tree.root()
        && (old.is_none() || matches!(Content::from_entry(Some(root)), Content::Keys(_)))
        && new.is_object()
        && !matches!(
            Content::from_entry(simulate(tree, &planner.0).root()),
            Content::Keys(_)
        )
    {
        planner.set(&path, root, EMPTY_OBJECT.to_owned())?;
    }
    if tree.root().is_some_and(may_be_container) {
        planner.keep_root(tree);
    }
    Ok(planner.0)
}

fn may_be_container(entry: &Entry) -> bool {
    entry.record.stat().version == 0 && entry.record.data().is_empty()
}

fn is_empty_object(entry: &Entry) -> bool {
    matches!(Content::from_entry(Some(entry)), Content::Json(data) if data == EMPTY_OBJECT.as_bytes())
}

fn has_changed_key(old: Option<&Value>, new: &Map<String, Value>) -> bool {
    new.iter()
        .any(|(name, new)| old.and_then(|old| old.get(name)) != Some(new))
}

fn key_path(parent: &str, name: &str) -> Result<String, Error> {
    let path = child_path(parent, name);
    if name.is_empty() || name.contains('/') {
        return Err(Error::new(parent, ErrorKind::BadName(name.to_owned())));
    }
    match ZPathBuf::new(path) {
        Ok(path) => Ok(path.into_string()),
        Err(error) => Err(Error::new(parent, ErrorKind::BadPath(error))),
    }
}

/// Returns a copy of `tree` with `ops` applied. The `Stat` values in the copy are not accurate.
pub(super) fn simulate(tree: &Tree, ops: &[Op]) -> Tree {
    let mut tree = tree.clone();
    for Op { path, kind } in ops {
        match kind {
            OpKind::Check(_) => {}
            OpKind::Create(data) | OpKind::Set(_, data) => {
                // Keep the existing `Stat`. The tree would treat a different czxid as a re-created
                // node and drop its children.
                let stat = tree.get(path).map(|entry| entry.record.stat());
                let stat = stat.unwrap_or_default();
                tree.set(path, |name| Record::new(name, &stat, data.as_bytes()));
            }
            OpKind::Delete(_) => {
                tree.remove(path);
            }
        }
    }
    tree
}

struct Planner(Vec<Op>);

impl Planner {
    fn add(&mut self, path: &str, kind: OpKind) {
        let path = path.to_owned();
        self.0.push(Op { path, kind });
    }

    fn create(&mut self, path: String, value: &Value) {
        let kind = OpKind::Create(value.to_string());
        self.0.push(Op { path, kind });
    }

    /// Adds the [keeper](crate::znode::keeper) if the value is stored in the root node itself.
    fn keep_root(&mut self, tree: &Tree) {
        let root = tree.path();
        let keeper = child_path(&root, KEEPER_NAME);
        let is_set = |op: &Op| op.path == root && matches!(op.kind, OpKind::Set(..));
        if self.0.iter().any(is_set) && simulate(tree, &self.0).get(&keeper).is_none() {
            self.add(&keeper, OpKind::Create(String::new()));
        }
    }

    fn diff(
        &mut self,
        path: &str,
        entry: Option<&Entry>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> Result<(), Error> {
        let Some(entry) = entry else {
            if let Some(new) = new.filter(|new| old != Some(new)) {
                self.create(path.to_owned(), new);
            }
            return Ok(());
        };
        let version = entry.record.stat().version;
        match (Content::from_entry(Some(entry)), new) {
            // The type writes this key without reading it, or the update would have failed. The
            // node's version is unknown, so it is never changed: a create fails on the server.
            (Content::Unreadable(_), new) => self.diff(path, None, old, new)?,
            (_, None) => {
                self.delete_descendants(path, entry);
                self.add(path, OpKind::Delete(version));
            }
            (Content::Json(_), Some(new)) if old == Some(new) => {
                self.add(path, OpKind::Check(version));
            }
            (Content::Json(data), Some(new)) => {
                let mut value = serde_json::from_slice(data).unwrap_or_default();
                patch(&mut value, old, new).map_err(|AmbiguousEdit| {
                    Error::new(
                        path,
                        ErrorKind::Configuration(ConfigurationError::AmbiguousListEdit),
                    )
                })?;
                self.set(path, entry, Value::to_string(&value))?;
            }
            (Content::Empty | Content::Keys(_), Some(Value::Object(new))) => {
                self.diff_keys(path, entry, old, new)?;
            }
            (Content::Empty, Some(new)) if old == Some(new) => {}
            (Content::Empty | Content::Keys(_), Some(new)) => {
                self.delete_descendants(path, entry);
                self.set(path, entry, new.to_string())?;
            }
        }
        Ok(())
    }

    fn diff_keys(
        &mut self,
        path: &str,
        entry: &Entry,
        old: Option<&Value>,
        new: &Map<String, Value>,
    ) -> Result<(), Error> {
        let empty = Map::new();
        let dir = entry.children.as_deref();
        let old = old.and_then(Value::as_object).unwrap_or(&empty);
        let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        for name in names {
            let path = key_path(path, name)?;
            let entry = dir.and_then(|dir| dir.get(name));
            if entry.is_some_and(|entry| !is_key(entry)) {
                let kind = ErrorKind::NodeKindConflict { ephemeral: true };
                return Err(Error::new(path, kind));
            }
            self.diff(&path, entry, old.get(name), new.get(name))?;
        }
        Ok(())
    }

    fn set(&mut self, path: &str, entry: &Entry, data: String) -> Result<(), Error> {
        let version = entry.record.stat().version;
        if version == ANY_VERSION {
            return Err(Error::new(
                path,
                ErrorKind::Value(ValueError::VersionWrapped),
            ));
        }
        self.add(path, OpKind::Set(version, data));
        Ok(())
    }

    /// Adds operations that delete all descendants of a node, including ephemeral ones. This is
    /// required before the node itself can be deleted.
    fn delete_descendants(&mut self, path: &str, entry: &Entry) {
        let children = entry.children.as_deref();
        for entry in children.into_iter().flat_map(|dir| dir.entries()) {
            // Without its version, the node cannot be deleted safely, so the multi fails.
            if entry.record.unreadable_reason().is_some() {
                continue;
            }
            let path = child_path(path, entry.record.name());
            self.delete_descendants(&path, entry);
            let version = entry.record.stat().version;
            // The owner of an ephemeral node may write to it at any time, so skip the version
            // check.
            let version = if is_key(entry) { version } else { ANY_VERSION };
            self.add(&path, OpKind::Delete(version));
        }
    }
}

/// An edit of a list after which its unknown keys can no longer be matched to elements.
#[derive(Debug, PartialEq, Eq)]
struct AmbiguousEdit;

/// Updates `value` with the changes between `old` and `new`.
///
/// Keys that exist only in `value` are preserved.
fn patch(value: &mut Value, old: Option<&Value>, new: &Value) -> Result<(), AmbiguousEdit> {
    match (&mut *value, old, new) {
        (Value::Object(value), Some(Value::Object(old)), Value::Object(new)) => {
            value.retain(|name, _| new.contains_key(name) || !old.contains_key(name));
            for (name, new) in new {
                let old = old.get(name);
                if old != Some(new) {
                    patch(value.entry(name.clone()).or_insert(Value::Null), old, new)?;
                }
            }
        }
        (Value::Array(stored), Some(Value::Array(old)), Value::Array(new))
            if has_unknown_keys_in(stored, old) =>
        {
            *stored = patch_list(stored, old, new)?;
        }
        _ => *value = new.clone(),
    }
    Ok(())
}

/// Returns the elements to store for `new`, given that `stored` was read as `old`.
///
/// Unchanged elements keep their stored form, even if they have moved. A changed element looks like
/// a removal and an insertion, and guessing could attach its unknown keys to a different element.
/// So an edit that both removes such an element and inserts another is refused.
fn patch_list(stored: &[Value], old: &[Value], new: &[Value]) -> Result<Vec<Value>, AmbiguousEdit> {
    // A set type may have reordered or deduplicated the elements.
    let mut pairs: Vec<_> = stored.iter().zip(old).collect();
    if stored.len() != old.len() || !pairs.iter().all(|(stored, old)| agrees(stored, old)) {
        return Err(AmbiguousEdit);
    }
    let mut patched = Vec::new();
    let mut has_inserted = false;
    for new in new {
        let unchanged = pairs.iter().position(|(_, old)| *old == new);
        has_inserted |= unchanged.is_none();
        let element = match unchanged {
            Some(index) => {
                let (stored, _) = pairs.remove(index);
                stored
            }
            None => new,
        };
        patched.push(element.clone());
    }
    // `pairs` now holds the removed elements. If one has a twin, either might have been removed.
    let has_twin = |removed: &Value| new.contains(removed);
    let is_ambiguous = pairs.iter().any(|(stored, old)| {
        has_inserted && has_unknown_keys(stored, old) || has_twin(old) && old.is_object()
    });
    if is_ambiguous {
        Err(AmbiguousEdit)
    } else {
        Ok(patched)
    }
}

/// Returns whether `stored` has keys, at any depth, that `read` lacks.
fn has_unknown_keys(stored: &Value, read: &Value) -> bool {
    match (stored, read) {
        (Value::Object(stored), Value::Object(read)) => stored.iter().any(|(name, stored)| {
            read.get(name)
                .is_none_or(|read| has_unknown_keys(stored, read))
        }),
        (Value::Array(stored), Value::Array(read)) => has_unknown_keys_in(stored, read),
        _ => false,
    }
}

fn has_unknown_keys_in(stored: &[Value], read: &[Value]) -> bool {
    let mut pairs = stored.iter().zip(read);
    pairs.any(|(stored, read)| has_unknown_keys(stored, read))
}

/// Returns whether two values are equal wherever both have a scalar.
fn agrees(stored: &Value, read: &Value) -> bool {
    match (stored, read) {
        (Value::Object(stored), Value::Object(read)) => stored
            .iter()
            .all(|(name, stored)| read.get(name).is_none_or(|read| agrees(stored, read))),
        (Value::Array(_), Value::Array(_)) => true,
        (Value::Number(stored), Value::Number(read)) => {
            // The type may have rounded the number to an `f32`.
            let rounded = stored.as_f64().map(|number| f64::from(number as f32));
            [stored.as_f64(), rounded].contains(&read.as_f64())
        }
        _ => stored == read,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::deserializer::tests::tree;
    use super::*;

    fn describe_plan(tree: &Tree, old: Option<Value>, new: Value) -> Vec<String> {
        let ops = plan(tree, old.as_ref(), &new).unwrap();
        let lines = ops.iter().map(|Op { path, kind }| match kind {
            OpKind::Check(version) => format!("check {path} {version}"),
            OpKind::Create(data) => format!("create {path} {data}"),
            OpKind::Set(version, data) => format!("set {path} {version} {data}"),
            OpKind::Delete(version) => format!("delete {path} {version}"),
        });
        lines.collect()
    }

    #[test]
    fn update_writes_only_changed_keys_and_preserves_layout() {
        let tree = tree(&[
            ("/app", ""),
            ("/app/colour", r#""red""#),
            ("/app/limits", ""),
            ("/app/limits/a", "1"),
            ("/app/limits/b", "2"),
            ("/app/limits/b/commit-1", ""),
            ("/app/newer", "not for this version"),
            ("/app/web", r#"{"port": 80, "newer": true, "host": "a"}"#),
        ]);
        let old = json!({"colour": "red", "limits": {"a": 1, "b": 2}, "web": {"port": 80, "host": "a"}, "default": 7});
        let new = json!({"colour": "red", "limits": {"a": 3, "c": {"d": 4}}, "web": {"port": 81}, "default": 7});
        assert_eq!(
            describe_plan(&tree, Some(old.clone()), new),
            [
                "check /app/colour 3",
                "set /app/limits/a 3 3",
                "delete /app/limits/b/commit-1 -1",
                "delete /app/limits/b 3",
                r#"create /app/limits/c {"d":4}"#,
                r#"set /app/web 3 {"newer":true,"port":81}"#,
            ]
        );
        let ops = plan(&tree, Some(&old), &old).unwrap();
        assert!(ops.len() == 4 && !ops.iter().any(Op::is_write), "{ops:?}");
    }

    #[test]
    fn list_edits_keep_unknown_keys_or_fail() {
        let (a, b, c) = (json!({"n": 1}), json!({"n": 2}), json!({"n": 3}));
        let a_tls = json!({"n": 1, "tls": true});
        for (old, new, expected) in [
            (json!([a, b]), json!([a, b, c]), Ok(json!([a_tls, b, c]))),
            (json!([a, b]), json!([c, b, a]), Ok(json!([c, b, a_tls]))),
            (json!([a, b]), json!([a, c]), Ok(json!([a_tls, c]))),
            (json!([a, b]), json!([b]), Ok(json!([b]))),
            // Either an edit of the first element, or its replacement.
            (json!([a, b]), json!([c, b]), Err(AmbiguousEdit)),
            // The type has sorted the elements.
            (json!([b, a]), json!([b, a, c]), Err(AmbiguousEdit)),
        ] {
            let mut value = json!([a_tls, b]);
            let patched = patch(&mut value, Some(&old), &new).map(|()| value);
            assert_eq!(patched, expected, "{old} to {new}");
        }
        let mut twins = json!([a_tls, a]);
        let patched = patch(&mut twins, Some(&json!([a, a])), &json!([a]));
        assert_eq!(patched, Err(AmbiguousEdit));
    }

    #[test]
    fn initial_plan_creates_one_node_per_key() {
        let new = json!({"colour": "red", "web": {"port": 80}});
        let keys = [
            r#"create /app/colour "red""#,
            r#"create /app/web {"port":80}"#,
        ];
        assert_eq!(describe_plan(&tree(&[]), None, new.clone())[1..], keys);
        assert_eq!(describe_plan(&tree(&[("/app", "")]), None, new), keys);
        assert_eq!(describe_plan(&tree(&[]), None, json!(5)), ["create /app 5"]);
        let keys = tree(&[("/app", "x"), ("/app/a", "1")]);
        let whole = describe_plan(&keys, Some(json!({"a": 1})), json!([1]));
        assert_eq!(whole, ["delete /app/a 3", "set /app 3 [1]"]);
    }

    #[test]
    fn plan_rejects_keys_that_are_invalid_or_conflict_with_ephemeral_nodes() {
        let tree = tree(&[("/app", ""), ("/app/commit-1", "")]);
        for (name, expected) in [
            ("a/b", r#"BadName("a/b")"#),
            ("", r#"BadName("")"#),
            ("..", "BadPath"),
            ("commit-1", "NodeKindConflict"),
        ] {
            let error = plan(&tree, None, &json!({ name: 1 })).unwrap_err();
            let kind = format!("{:?}", error.kind());
            assert!(kind.starts_with(expected), "{error}");
        }
    }
}
