//! Schemas, which restrict the requests that are allowed on each path.
//!
//! The client validates requests before sending them. The server is not involved, so a schema only
//! applies to the views that it is attached to.

use std::fmt;
use std::sync::Arc;

use zk_proto::{PathError, ZPath};

use crate::view::SchemaAction;

/// Whether a [`Schema`] allows, requires or forbids a node property, such as being ephemeral.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Allowance {
    /// The property is optional.
    #[default]
    Can,
    /// The property is required.
    Must,
    /// The property is forbidden.
    Cannot,
}

type Validator = Arc<dyn Fn(&str, &[u8]) -> Result<(), String> + Send + Sync>;

/// The rules for nodes that match a path pattern. See [`SchemaSet`] for an example.
#[derive(Clone)]
pub struct Schema {
    name: String,
    path: String,
    documentation: String,
    ephemeral: Allowance,
    sequential: Allowance,
    can_be_watched: bool,
    can_be_deleted: bool,
    validator: Option<Validator>,
}

impl Schema {
    /// Creates a schema for the nodes that match the pattern `path`. The new schema has no
    /// restrictions.
    ///
    /// In the pattern, `*` matches exactly one path segment and `**` matches zero or more. For
    /// example, `/workers/*` matches each child of `/workers`, and `/app/**` matches `/app` and all
    /// its descendants. `name` identifies the schema in error messages.
    ///
    /// # Errors
    ///
    /// Fails if `path` is malformed.
    pub fn new(name: impl Into<String>, path: &str) -> Result<Self, PathError> {
        Ok(Self {
            name: name.into(),
            path: ZPath::new(path)?.as_str().to_owned(),
            documentation: String::new(),
            ephemeral: Allowance::Can,
            sequential: Allowance::Can,
            can_be_watched: true,
            can_be_deleted: true,
            validator: None,
        })
    }

    /// Sets a description of what the matching nodes are for.
    ///
    /// The description is included in the error message when a request violates the schema.
    pub fn documentation(mut self, text: impl Into<String>) -> Self {
        self.documentation = text.into();
        self
    }

    /// Sets whether matching nodes can, must or cannot be ephemeral.
    pub fn ephemeral(mut self, allowance: Allowance) -> Self {
        self.ephemeral = allowance;
        self
    }

    /// Sets whether matching nodes can, must or cannot be sequential.
    pub fn sequential(mut self, allowance: Allowance) -> Self {
        self.sequential = allowance;
        self
    }

    /// Forbids watches on nodes that match this schema.
    #[doc(alias = "watched")]
    pub fn cannot_be_watched(mut self) -> Self {
        self.can_be_watched = false;
        self
    }

    /// Forbids deletion of nodes that match this schema.
    #[doc(alias = "canBeDeleted")]
    pub fn cannot_be_deleted(mut self) -> Self {
        self.can_be_deleted = false;
        self
    }

    /// Sets a function that validates node data.
    ///
    /// The function is called with the path and the data whenever a matching node is created or its
    /// data is set. To reject the data, return an error message that describes the problem.
    #[doc(alias = "SchemaValidator")]
    pub fn data(
        mut self,
        validator: impl Fn(&str, &[u8]) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.validator = Some(Arc::new(validator));
        self
    }

    fn is_exact(&self) -> bool {
        !self.path.split('/').any(|name| matches!(name, "*" | "**"))
    }

    fn matches(&self, path: &str) -> bool {
        let pattern = segments(&self.path);
        let path = segments(path);
        let mut pattern_index = 0;
        let mut path_index = 0;
        // The position to backtrack to after a mismatch. The first value is the index of the most
        // recent `**` in the pattern. The second is the index of the first path segment that this
        // `**` has not matched yet.
        let mut backtrack = None;
        while let Some(name) = path.get(path_index) {
            match (pattern.get(pattern_index), backtrack) {
                (Some(&"**"), _) => {
                    backtrack = Some((pattern_index, path_index));
                    pattern_index += 1;
                }
                (Some(segment), _) if *segment == "*" || segment == name => {
                    pattern_index += 1;
                    path_index += 1;
                }
                (_, Some((star_index, consumed))) => {
                    backtrack = Some((star_index, consumed + 1));
                    pattern_index = star_index + 1;
                    path_index = consumed + 1;
                }
                _ => return false,
            }
        }
        pattern[pattern_index..]
            .iter()
            .all(|segment| *segment == "**")
    }

    fn violation(&self, reason: impl Into<String>) -> SchemaViolation {
        SchemaViolation {
            schema: self.name.clone(),
            pattern: self.path.clone(),
            reason: reason.into(),
            documentation: self.documentation.clone(),
        }
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schema")
            .field("name", &self.name)
            .field("path", &self.path)
            .field("ephemeral", &self.ephemeral)
            .field("sequential", &self.sequential)
            .field("can_be_watched", &self.can_be_watched)
            .field("can_be_deleted", &self.can_be_deleted)
            .finish_non_exhaustive()
    }
}

/// A set of [`Schema`]s to enforce with [`Client::with_schemas`](crate::Client::with_schemas).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::{Allowance, Schema, SchemaSet};
///
/// let worker = Schema::new("worker", "/workers/*")?
///     .documentation("one node for each live worker")
///     .ephemeral(Allowance::Must);
/// let limit = Schema::new("limit", "/limits/**")?.cannot_be_deleted().data(|_, data| {
///     let text = String::from_utf8_lossy(data);
///     text.parse::<u32>().map(drop).map_err(|error| error.to_string())
/// });
/// let client = client.with_schemas(SchemaSet::new([worker, limit]));
///
/// let error = client.create("/workers/a", "").await.unwrap_err();
/// assert!(error.to_string().contains("must be ephemeral"));
/// let error = client.create("/limits", "many").await.unwrap_err();
/// assert!(error.to_string().contains("invalid digit"));
/// # Ok(()) }
/// ```
///
/// If several schemas match a path, a schema without wildcards takes precedence. Otherwise, the
/// first matching schema applies. By default, paths that match no schema are unrestricted.
#[derive(Clone, Debug, Default)]
pub struct SchemaSet {
    schemas: Vec<Schema>,
    deny_unmatched: bool,
}

impl SchemaSet {
    /// Creates a set from the given schemas.
    pub fn new(schemas: impl IntoIterator<Item = Schema>) -> Self {
        let mut schemas: Vec<_> = schemas.into_iter().collect();
        schemas.sort_by_key(|schema| !schema.is_exact());
        Self {
            schemas,
            deny_unmatched: false,
        }
    }

    /// Rejects requests for paths that match no schema.
    #[doc(alias = "useDefaultSchema")]
    pub fn deny_unmatched(mut self) -> Self {
        self.deny_unmatched = true;
        self
    }

    fn find_schema(&self, path: &str) -> Result<Option<&Schema>, SchemaViolation> {
        match self.schemas.iter().find(|schema| schema.matches(path)) {
            None if self.deny_unmatched => Err(SchemaViolation {
                schema: String::new(),
                pattern: path.to_owned(),
                reason: "no schema matches this path".to_owned(),
                documentation: String::new(),
            }),
            found => Ok(found),
        }
    }

    /// Checks whether `action` is allowed on the node at `path`.
    pub(crate) fn check(
        &self,
        path: &str,
        action: &SchemaAction<'_>,
    ) -> Result<(), SchemaViolation> {
        let Some(schema) = self.find_schema(path)? else {
            return Ok(());
        };
        let check_property = |is_set: bool, allowance, kind: &str| match (is_set, allowance) {
            (false, Allowance::Must) => Err(schema.violation(format!("the node must be {kind}"))),
            (true, Allowance::Cannot) => {
                Err(schema.violation(format!("the node cannot be {kind}")))
            }
            _ => Ok(()),
        };
        match action {
            SchemaAction::Create(mode, _) => {
                check_property(mode.is_ephemeral(), schema.ephemeral, "ephemeral")?;
                check_property(mode.is_sequential(), schema.sequential, "sequential")?;
            }
            SchemaAction::Watch if !schema.can_be_watched => {
                return Err(schema.violation("the node cannot be watched"));
            }
            SchemaAction::Delete if !schema.can_be_deleted => {
                return Err(schema.violation("the node cannot be deleted"));
            }
            _ => {}
        }
        match (action, &schema.validator) {
            (SchemaAction::Create(_, data) | SchemaAction::SetData(data), Some(validator)) => {
                validator(path, data).map_err(|reason| schema.violation(reason))
            }
            _ => Ok(()),
        }
    }
}

/// Splits a path into segments. A trailing slash yields an empty segment, which stands for the
/// sequence number that the server will append.
fn segments(path: &str) -> Vec<&str> {
    match path.strip_prefix('/') {
        None | Some("") => Vec::new(),
        Some(below) => below.split('/').collect(),
    }
}

/// The error returned when a request violates a [`SchemaSet`].
///
/// It is wrapped in [`InvalidRequest`](crate::ErrorKind::InvalidRequest).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaViolation {
    /// The name of the violated schema, or an empty string if no schema matched.
    pub schema: String,
    /// The schema's path pattern, or the request's path if no schema matched.
    pub pattern: String,
    /// A description of the violated rule.
    pub reason: String,
    /// The schema's [documentation](Schema::documentation).
    pub documentation: String,
}

impl fmt::Display for SchemaViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            schema,
            pattern,
            reason,
            documentation,
        } = self;
        if schema.is_empty() {
            return write!(f, "{reason}; the request was not sent");
        }
        write!(
            f,
            "request violates schema {schema:?} for {pattern}: {reason}"
        )?;
        if !documentation.is_empty() {
            write!(f, " ({documentation})")?;
        }
        Ok(())
    }
}

impl std::error::Error for SchemaViolation {}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn schema(path: &str) -> Schema {
        Schema::new(path, path).unwrap()
    }

    #[test]
    fn wildcards_match_path_segments() {
        for (pattern, matching, non_matching) in [
            ("/", vec!["/"], vec!["/a"]),
            ("/a", vec!["/a"], vec!["/", "/ab", "/a/b"]),
            (
                "/a/*",
                vec!["/a/b", "/a/*", "/a/"],
                vec!["/a", "/b/b", "/a/b/c"],
            ),
            ("/a/**", vec!["/a", "/a/b", "/a/b/c"], vec!["/", "/ab"]),
            ("/**/c", vec!["/c", "/a/c", "/c/b/c"], vec!["/", "/c/b"]),
            (
                "/**/b/*/**/d",
                vec!["/b/c/d", "/a/b/b/c/e/d"],
                vec!["/b/d", "/b/c/d/e"],
            ),
        ] {
            let schema = schema(pattern);
            assert!(
                matching.iter().all(|path| schema.matches(path)),
                "{pattern}"
            );
            assert!(
                !non_matching.iter().any(|path| schema.matches(path)),
                "{pattern}"
            );
        }
        assert!(Schema::new("a", "a/*").is_err());
        let long = "/a".repeat(100_000);
        assert!(!schema("/**/b/**/b").matches(&long));
    }

    #[test]
    fn schema_lookup_prefers_exact_path_then_first_match() {
        let set = SchemaSet::new([
            schema("/a/*").cannot_be_deleted(),
            schema("/a/**"),
            schema("/a/b"),
        ]);
        let can_delete = |path| set.check(path, &SchemaAction::Delete).is_ok();
        assert!(
            can_delete("/a/b") && !can_delete("/a/c") && can_delete("/a/c/d") && can_delete("/b")
        );
        let strict = set.deny_unmatched();
        let violation = strict.check("/b", &SchemaAction::Watch).unwrap_err();
        assert!(violation.to_string().contains("no schema"), "{violation}");
    }

    #[test]
    fn ephemeral_and_sequential_rules_apply_only_to_creates() {
        use zk_proto::CreateMode::*;
        let data = Bytes::new();
        for (allowance, allowed) in [
            (Allowance::Can, [true, true]),
            (Allowance::Must, [false, true]),
            (Allowance::Cannot, [true, false]),
        ] {
            let ephemeral = SchemaSet::new([schema("/a").ephemeral(allowance)]);
            let sequential = SchemaSet::new([schema("/a").sequential(allowance)]);
            let can_create =
                |set: &SchemaSet, mode| set.check("/a", &SchemaAction::Create(mode, &data)).is_ok();
            assert_eq!(
                [Persistent, Ephemeral].map(|mode| can_create(&ephemeral, mode)),
                allowed
            );
            let modes = [Ephemeral, EphemeralSequential];
            assert_eq!(modes.map(|mode| can_create(&sequential, mode)), allowed);
            assert!(ephemeral.check("/a", &SchemaAction::SetData(&data)).is_ok());
        }
    }
}
