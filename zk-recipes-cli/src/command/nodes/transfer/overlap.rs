//! Checks whether the source and destination of a copy overlap.
//!
//! An overlapping copy would overwrite its own source or recurse forever. The check runs before
//! anything is copied. It also detects an overlap if the same ensemble is accessed through
//! different addresses or chroots.

use futures_util::future::try_join;
use zk_client::{Client, CreateMode, Error, ErrorCode, Stat};

use super::join_path;
use crate::failure::Failure;
use crate::session::Session;

/// The source or destination of a copy. Stores the session, and the path both with and without the
/// chroot.
pub(super) struct Location<'a> {
    session: &'a Session,
    path: &'a str,
    full_path: String,
}

impl<'a> Location<'a> {
    pub(super) fn new(session: &'a Session, path: &'a str) -> Result<Self, Failure> {
        let chroot = session.chroot()?.unwrap_or_default();
        let full_path = join_path(&chroot, path.trim_end_matches('/'));
        Ok(Self {
            session,
            path,
            full_path,
        })
    }
}

/// Fails if copying `from` to `to` would write into the source.
///
/// `has_target_ensemble` is true if the destination servers were given with `--to`.
pub(super) async fn check_no_overlap(
    from: &Location<'_>,
    to: &Location<'_>,
    is_recursive: bool,
    has_target_ensemble: bool,
) -> Result<(), Failure> {
    let reject = |reason: &str| {
        let message = format!("{}: {reason}; choose another destination", to.path);
        Err(Failure::new(message))
    };
    // The descendant, if any, whose copy would overwrite the source root.
    let overwriting_node = match (
        subpath(&from.full_path, &to.full_path),
        subpath(&to.full_path, &from.full_path),
    ) {
        (Some(""), _) => None,
        (Some(_), _) if is_recursive => None,
        (_, Some(rest)) if is_recursive => Some(join_path(from.path, rest)),
        _ => return Ok(()),
    };
    if let Some(path) = &overwriting_node
        && from.session.client()?.exists(path).await?.is_none()
    {
        return Ok(());
    }
    if has_target_ensemble && !is_same_ensemble(from, to).await? {
        return Ok(());
    }
    match overwriting_node {
        None => reject("cannot copy a node onto itself or into its own subtree"),
        Some(path) => reject(&format!(
            "the copy of {path} would overwrite the source node {}",
            from.path
        )),
    }
}

/// Returns `path` relative to `root`, or `None` if it is outside that subtree.
///
/// The result is empty for `root` itself and otherwise starts with a slash.
fn subpath<'a>(root: &str, path: &'a str) -> Option<&'a str> {
    let rest = path.strip_prefix(root.trim_end_matches('/'))?;
    match rest {
        "/" => Some(""),
        rest => (rest.is_empty() || rest.starts_with('/')).then_some(rest),
    }
}

async fn is_same_ensemble(from: &Location<'_>, to: &Location<'_>) -> Result<bool, Failure> {
    let target_failure =
        |error: Error| Failure::from(error).for_target(to.session.create_chroot_command());
    let (source, target) = (from.session.root_client()?, to.session.root_client()?);
    // Sync first, because a lagging server might not have the node yet.
    target.sync("/").await.map_err(target_failure)?;
    let (on_source, on_target) = (
        source.exists(&from.full_path),
        target.exists(&from.full_path),
    );
    if let Ok((on_source, on_target)) =
        try_join(on_source.into_future(), on_target.into_future()).await
        && on_source.as_ref().map(creation_id) != on_target.as_ref().map(creation_id)
    {
        return Ok(false);
    }
    // A matching czxid and ctime do not prove that the ensembles are the same. Nodes created in one
    // transaction share both values, as do nodes in ensembles cloned from the same data files. To
    // be sure, create a node on the target and look for it on the source.
    let probe = create_probe(target, &to.full_path).await.map_err(|error| {
        target_failure(error).with_note(
            "zk must create a temporary node on the --to servers to check whether they are the \
                 same ensemble as the source",
        )
    })?;
    let is_visible = exists_after_sync(source, &probe).await;
    target.delete(&probe).await.map_err(target_failure)?;
    Ok(is_visible?)
}

/// Returns the node's czxid and ctime, which never change.
fn creation_id(stat: &Stat) -> (i64, i64) {
    (stat.czxid.0, stat.ctime)
}

/// Creates a uniquely named ephemeral node and returns its path.
///
/// The node is created under `/` if the ACL allows it. Otherwise, each node on the way from `/` to
/// `path` is tried as the parent.
async fn create_probe(client: &Client, path: &str) -> Result<String, Error> {
    let ends = path.match_indices('/').skip(1).map(|(end, _)| end);
    let mut ancestors = ends.chain([path.len()]).map(|end| &path[..end]);
    let (mut parent, mut no_auth_error) = ("/", None);
    loop {
        let probe = join_path(parent, "/zk-cp");
        // Protected mode adds a unique ID to the name.
        let create = client.create(&probe, "").mode(CreateMode::Ephemeral);
        let error = match create.protected().await {
            Ok(created) => return Ok(created.path.to_string()),
            Err(error) => error,
        };
        if !error.is_no_auth() {
            return Err(no_auth_error
                .filter(|_| error.is_no_node())
                .unwrap_or(error));
        }
        match ancestors.next() {
            Some(next) => parent = next,
            None => return Err(error),
        }
        no_auth_error = Some(error);
    }
}

async fn exists_after_sync(client: &Client, path: &str) -> Result<bool, Error> {
    match client.sync("/").await {
        // The source server is read-only, which the user allowed with `--read-only`. It is
        // partitioned from the quorum, so it will not see the nodes that the copy writes.
        Err(error) if error.code() == Some(ErrorCode::NOT_READ_ONLY) => return Ok(false),
        synced => synced?,
    };
    Ok(client.exists(path).await?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subpath_matches_whole_segments_only() {
        for (root, path, expected) in [
            ("/", "/", Some("")),
            ("/", "/a", Some("/a")),
            ("/a", "/a", Some("")),
            ("/a", "/a/b", Some("/b")),
            ("/a", "/ab", None),
            ("/a/b", "/a", None),
        ] {
            assert_eq!(subpath(root, path), expected, "{root} {path}");
        }
    }
}
