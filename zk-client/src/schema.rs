//! Schemas: what programs may do with which nodes. Whoever breaks a rule is told before anything is sent.
//!
//! Pure: a set of rules, and one question for each kind of request. Servers know nothing of them, so they bind only the views that have them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::{CreateMode, PathError, ZPath};

/// Whether nodes may be of a kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Allowance {
    /// They may or may not.
    #[default]
    Can,
    /// All are.
    Must,
    /// None is.
    Cannot,
}

type Validator = Arc<dyn Fn(&str, &[u8]) -> Result<(), String> + Send + Sync>;

/// What may be done with the nodes at certain paths. For a [`SchemaSet`], whose page has an example.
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
    /// Rules for a path, which allow everything so far. In the path `*` stands for any one name, and `**` for any number of names: `/workers/*` is
    /// each child of `/workers`, and `/app/**` is `/app` with all below it. The name is for people.
    ///
    /// # Errors
    ///
    /// The path is malformed.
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

    /// What the nodes are for. It is part of the error when a rule is broken.
    pub fn documentation(mut self, text: impl Into<String>) -> Self {
        self.documentation = text.into();
        self
    }

    /// Whether they are created as ephemeral ones.
    pub fn ephemeral(mut self, allowance: Allowance) -> Self {
        self.ephemeral = allowance;
        self
    }

    /// Whether they are created with a sequence number.
    pub fn sequential(mut self, allowance: Allowance) -> Self {
        self.sequential = allowance;
        self
    }

    /// They may not be watched.
    #[doc(alias = "watched")]
    pub fn cannot_be_watched(mut self) -> Self {
        self.can_be_watched = false;
        self
    }

    /// They may not be deleted.
    #[doc(alias = "canBeDeleted")]
    pub fn cannot_be_deleted(mut self) -> Self {
        self.can_be_deleted = false;
        self
    }

    /// Looks at the data, with the path, whenever such a node is created or set. An error says what is wrong with them.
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
        let (pattern, path) = (segments(&self.path), segments(path));
        let (mut pattern_index, mut path_index) = (0, 0);
        // The last `**`, and how many names it and all before it stand for.
        let mut backtrack = None;
        while let Some(name) = path.get(path_index) {
            match (pattern.get(pattern_index), backtrack) {
                (Some(&"**"), _) => {
                    backtrack = Some((pattern_index, path_index));
                    pattern_index += 1;
                }
                (Some(segment), _) if *segment == "*" || segment == name => {
                    (pattern_index, path_index) = (pattern_index + 1, path_index + 1)
                }
                (_, Some((star_index, consumed))) => {
                    backtrack = Some((star_index, consumed + 1));
                    (pattern_index, path_index) = (star_index + 1, consumed + 1);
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
            .field("is_watched", &self.can_be_watched)
            .field("is_deleted", &self.can_be_deleted)
            .finish_non_exhaustive()
    }
}

/// What may be done with nodes, by their paths. For [`Client::with_schemas`](crate::Client::with_schemas).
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
/// Of several schemas for one path the first one counts, and one without `*` goes before the others. What has no schema is allowed.
#[derive(Clone, Debug, Default)]
pub struct SchemaSet {
    schemas: Vec<Schema>,
    deny_unmatched: bool,
}

impl SchemaSet {
    /// These rules.
    pub fn new(schemas: impl IntoIterator<Item = Schema>) -> Self {
        let mut schemas: Vec<_> = schemas.into_iter().collect();
        schemas.sort_by_key(|schema| !schema.is_exact());
        Self {
            schemas,
            deny_unmatched: false,
        }
    }

    /// Allows nothing at paths that have no schema.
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
                reason: "there is no schema for this path".to_owned(),
                documentation: String::new(),
            }),
            found => Ok(found),
        }
    }

    /// Whether a program may do this with the node at `path`.
    pub(crate) fn check(
        &self,
        path: &str,
        action: &SchemaAction<'_>,
    ) -> Result<(), SchemaViolation> {
        let Some(schema) = self.find_schema(path)? else {
            return Ok(());
        };
        let is = |is: bool, allowance, kind: &str| match (is, allowance) {
            (false, Allowance::Must) => Err(schema.violation(format!("it must be {kind}"))),
            (true, Allowance::Cannot) => Err(schema.violation(format!("it cannot be {kind}"))),
            _ => Ok(()),
        };
        match action {
            SchemaAction::Create(mode, _) => {
                is(mode.is_ephemeral(), schema.ephemeral, "ephemeral")?;
                is(mode.is_sequential(), schema.sequential, "sequential")?;
            }
            SchemaAction::Watch if !schema.can_be_watched => {
                return Err(schema.violation("it cannot be watched"));
            }
            SchemaAction::Delete if !schema.can_be_deleted => {
                return Err(schema.violation("it cannot be deleted"));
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

/// Behind a slash at the end there will be a sequence number: that is a name, too.
fn segments(path: &str) -> Vec<&str> {
    match path.strip_prefix('/') {
        None | Some("") => Vec::new(),
        Some(below) => below.split('/').collect(),
    }
}

/// What is to be done with a node. Data are as the program gave them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SchemaAction<'d> {
    Create(CreateMode, &'d Bytes),
    SetData(&'d Bytes),
    Delete,
    Watch,
}

/// What a [`SchemaSet`] does not allow. It is in the error's kind, [`InvalidRequest`](crate::ErrorKind::InvalidRequest).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchemaViolation {
    /// The name of the schema; empty if there is none.
    pub schema: String,
    /// Its path.
    pub pattern: String,
    /// Which rule is broken.
    pub reason: String,
    /// What the nodes are for.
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
            return write!(f, "{reason}, and nothing was sent");
        }
        write!(f, "the schema {schema:?} of {pattern} refuses it: {reason}")?;
        if !documentation.is_empty() {
            write!(f, " ({documentation})")?;
        }
        Ok(())
    }
}

impl std::error::Error for SchemaViolation {}

#[cfg(test)]
mod tests {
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
    fn exact_path_wins_then_first_matching_pattern() {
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
    fn create_mode_is_checked_only_on_create() {
        use CreateMode::*;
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
