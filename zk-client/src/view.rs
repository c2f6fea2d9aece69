//! Options and path translation for client views.
//!
//! A view prepends its root to the paths that it sends, and strips the root from the paths that it
//! receives. The root is matched by whole path segments, so `/foobar` is not under the root `/foo`.
//! This module does not depend on `Client`.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::path::check_path;
use zk_proto::{Acl, CreateMode, PathError, SessionId, ZPath};

use crate::retry::RetryMode;
#[cfg(feature = "schema")]
use crate::schema::{SchemaSet, SchemaViolation};

type AclFn = dyn Fn(&str) -> Vec<Acl> + Send + Sync;

/// The default ACL for new nodes.
#[derive(Clone)]
pub(crate) enum AclRule {
    Always(Arc<[Acl]>),
    ByPath(Arc<AclFn>),
}

impl fmt::Debug for AclRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Always(acl) => acl.fmt(f),
            Self::ByPath(_) => f.write_str("ByPath(..)"),
        }
    }
}

/// Per-handle options. Handles that share a session can each have different options.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The prefix for every path: either empty or an absolute path other than `/`.
    pub(crate) root: String,
    /// The length of the chroot prefix of `root`. The client never creates the chroot node; an
    /// administrator must create it.
    pub(crate) chroot_len: usize,
    pub(crate) retries: RetryMode,
    /// Whether a request that a read-only server refuses waits for a read-write server.
    pub(crate) waits_out_read_only: bool,
    pub(crate) default_data: Option<Bytes>,
    pub(crate) writes_empty_as_null: bool,
    /// Whether persistent nodes are created in place of container nodes.
    pub(crate) without_containers: bool,
    pub(crate) acl: Option<AclRule>,
    #[cfg(feature = "schema")]
    pub(crate) schemas: Option<Arc<SchemaSet>>,
    /// The maximum decompressed size in bytes, if compression is enabled.
    #[cfg(feature = "gzip")]
    pub(crate) gzip: Option<usize>,
    /// The session that this view is pinned to, if any. Requests are never sent in any other
    /// session.
    pub(crate) pinned_session: Option<SessionId>,
}

impl View {
    pub(crate) fn from_chroot(chroot: ZPath<'_>) -> Self {
        let mut view = Self::default().with_namespace(chroot);
        view.chroot_len = view.root.len();
        view
    }

    /// Returns the full root (chroot plus namespace), or `/` if there is none.
    pub(crate) fn root(&self) -> &str {
        if self.root.is_empty() {
            "/"
        } else {
            &self.root
        }
    }

    /// Returns the chroot part of the root, or `/` if there is none.
    pub(crate) fn chroot(&self) -> &str {
        match &self.root[..self.chroot_len] {
            "" => "/",
            chroot => chroot,
        }
    }

    /// Replaces all of the view's retries, including its wait for a read-write server.
    pub(crate) fn with_retries(self, retries: RetryMode) -> Self {
        Self {
            retries,
            waits_out_read_only: false,
            ..self
        }
    }

    /// Returns the default ACL for a node created at `path`.
    pub(crate) fn acl(&self, path: &str) -> Option<Cow<'_, [Acl]>> {
        Some(match self.acl.as_ref()? {
            AclRule::Always(acl) => Cow::Borrowed(acl),
            AclRule::ByPath(rule) => Cow::Owned(rule(&self.chroot_relative_path(path))),
        })
    }

    #[cfg(feature = "schema")]
    pub(crate) fn check_schema(
        &self,
        path: &str,
        action: SchemaAction<'_>,
    ) -> Result<(), SchemaViolation> {
        match &self.schemas {
            Some(schemas) => schemas.check(&self.chroot_relative_path(path), &action),
            None => Ok(()),
        }
    }

    /// Prepends the namespace, but not the chroot, to `path`.
    fn chroot_relative_path<'p>(&self, path: &'p str) -> Cow<'p, str> {
        match &self.root[self.chroot_len..] {
            "" => Cow::Borrowed(path),
            root if path == "/" => Cow::Owned(root.to_owned()),
            root => Cow::Owned(format!("{root}{path}")),
        }
    }

    /// Converts data to its stored form, compressing it if gzip is enabled. `None` stands for null.
    pub(crate) fn encode_data(&self, data: &Bytes) -> Option<Bytes> {
        if self.writes_empty_as_null && data.is_empty() {
            return None;
        }
        #[cfg(feature = "gzip")]
        if self.gzip.is_some() {
            return Some(crate::gzip::compress(data));
        }
        Some(data.clone())
    }

    /// Converts stored data to its original form, decompressing it if gzip is enabled.
    pub(crate) fn decode_data(&self, data: Bytes) -> Result<Bytes, Arc<str>> {
        #[cfg(feature = "gzip")]
        if let Some(limit) = self.gzip {
            return crate::gzip::decompress(data, limit);
        }
        Ok(data)
    }

    /// Returns a copy of this view to use for deleting nodes in the background.
    ///
    /// The copy keeps only the root, the schemas and the pinned session.
    pub(crate) fn for_deletes(&self) -> Self {
        Self {
            root: self.root.clone(),
            chroot_len: self.chroot_len,
            retries: RetryMode::Off,
            #[cfg(feature = "schema")]
            schemas: self.schemas.clone(),
            pinned_session: self.pinned_session,
            ..Self::default()
        }
    }

    pub(crate) fn base(&self) -> Self {
        let mut view = self.clone();
        view.root.truncate(view.chroot_len);
        view
    }

    pub(crate) fn with_namespace(&self, path: ZPath<'_>) -> Self {
        let mut view = self.clone();
        if !path.is_root() {
            view.root.push_str(path.as_str());
        }
        view
    }

    /// Converts a path relative to this view into the full path on the server.
    ///
    /// `path` must already be validated. For a sequential create, the result may end in `/`.
    pub(crate) fn server_path<'p>(&self, path: Cow<'p, str>, sequential: bool) -> Cow<'p, str> {
        if self.root.is_empty() {
            path
        } else if path == "/" && !sequential {
            Cow::Owned(self.root.clone())
        } else {
            Cow::Owned(format!("{}{path}", self.root))
        }
    }

    /// Strips this view's root from `server_path`. A path that is not under the root is returned
    /// unchanged.
    pub(crate) fn strip_root<'p>(&self, server_path: &'p str) -> &'p str {
        self.try_strip_root(server_path).unwrap_or(server_path)
    }

    /// Strips this view's root from `server_path`, or returns `None` if the path is not under the
    /// root.
    pub(crate) fn try_strip_root<'p>(&self, server_path: &'p str) -> Option<&'p str> {
        match server_path.strip_prefix(self.root.as_str())? {
            "" if !self.root.is_empty() => Some("/"),
            rest if self.root.is_empty() || rest.starts_with('/') => Some(rest),
            _ => None,
        }
    }
}

/// Validates an operation's path.
///
/// For a sequential create, the path is validated with a digit appended, because the server will
/// append a sequence number.
pub(crate) fn validate_path(path: &str, sequential: bool) -> Result<(), PathError> {
    let checked = if sequential {
        check_path(&format!("{path}1"))
    } else {
        check_path(path)
    };
    checked.map_err(|(offset, kind)| PathError {
        path: path.to_owned(),
        offset,
        kind,
    })
}

/// An operation to validate against a schema.
///
/// For a write, the data is what the caller passed in, before any compression.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(
    not(feature = "schema"),
    expect(dead_code, reason = "only a schema reads the fields")
)]
pub(crate) enum SchemaAction<'d> {
    Create(CreateMode, &'d Bytes),
    SetData(&'d Bytes),
    Delete,
    Watch,
}

#[cfg(test)]
mod tests {
    use super::*;
    use zk_proto::zpath;

    fn server_path(view: &View, path: &str) -> String {
        view.server_path(path.into(), false).into_owned()
    }

    #[test]
    fn paths_are_translated_between_view_and_server() {
        let view = View::from_chroot(zpath!("/given")).with_namespace(zpath!("/app/x"));
        assert_eq!(
            (view.root(), view.base().root()),
            ("/given/app/x", "/given")
        );
        assert_eq!(server_path(&view, "/"), "/given/app/x");
        assert_eq!(server_path(&view, "/a"), "/given/app/x/a");
        assert_eq!(view.server_path("/".into(), true), "/given/app/x/");
        assert_eq!(view.strip_root("/given/app/x/a"), "/a");
        assert_eq!(view.strip_root("/given/app/x"), "/");
        // The root matches whole segments only, and paths outside it are unchanged.
        assert_eq!(view.strip_root("/given/app/xy"), "/given/app/xy");
        assert_eq!(view.try_strip_root("/given/app/xy"), None);
        assert_eq!(view.strip_root("/other"), "/other");
    }

    #[test]
    fn acl_and_schema_paths_include_namespace_but_not_chroot() {
        let relative = |view: &View, path: &str| view.chroot_relative_path(path).into_owned();
        let view = View::from_chroot(zpath!("/given"));
        assert_eq!(
            (&*relative(&view, "/"), &*relative(&view, "/a")),
            ("/", "/a")
        );
        let view = view.with_namespace(zpath!("/app"));
        assert_eq!(
            (&*relative(&view, "/"), &*relative(&view, "/a")),
            ("/app", "/app/a")
        );
    }

    #[test]
    fn empty_root_leaves_paths_unchanged() {
        let view = View::from_chroot(ZPath::ROOT).with_namespace(ZPath::ROOT);
        assert_eq!((view.root(), view.base().root()), ("/", "/"));
        for path in ["/", "/a", "/a/b"] {
            assert_eq!(
                (server_path(&view, path).as_str(), view.strip_root(path)),
                (path, path)
            );
        }
    }

    #[test]
    fn sequential_path_may_end_in_slash() {
        assert!(
            validate_path("/queue/", true).is_ok()
                && validate_path("/queue/.", true).is_ok()
                && validate_path("/", true).is_ok()
        );
        assert!(
            validate_path("/queue/", false).is_err()
                && validate_path("", true).is_err()
                && validate_path("/a//", true).is_err()
        );
    }
}
