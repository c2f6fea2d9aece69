//! Bottom-up creation of a node and its missing ancestors.
//!
//! The client tries to create the deepest node first. This takes only one request if the path
//! already exists, and does not require permissions on nodes near the root (CURATOR-715).
//!
//! The server may remove a container ancestor before its child is created. In that case, the client
//! recreates the ancestor a limited number of times.

use bytes::Bytes;
use zk_proto::{Acl, CreateMode, ErrorCode, OpCode};

use super::call::{Call, ViewPath};
use super::create_options::CreateOptions;
use crate::client::Client;
use crate::error::Error;
use crate::retry::{RetryBudget, RetryWhen};

/// How many extra `NO_NODE` errors to tolerate when ancestors are deleted concurrently. One
/// `NO_NODE` per missing ancestor is expected and does not count.
const MAX_EXTRA_NO_NODE_RETRIES: usize = 8;

/// Creates the node at `path` and any missing ancestors.
///
/// `path` is relative to the client's chroot and namespace. Existing nodes are left unchanged, and
/// the chroot is never created. Returns `false` if `path` refers to the chroot itself.
pub(crate) async fn make_path(
    client: &Client,
    path: &str,
    mode: CreateMode,
    acl: Option<&[Acl]>,
    budget: &mut RetryBudget,
) -> Result<bool, Error> {
    let mut options = CreateOptions::from(mode);
    options.acl = acl.map(<[Acl]>::to_vec);
    // Switch to a view without a namespace, so that missing namespace nodes are created like any
    // other ancestor.
    let server_path = client.view().server_path(path.into(), false).into_owned();
    let client = &client.base_view();
    let mut missing = vec![client.view().strip_root(&server_path).to_owned()];
    if missing[0] == "/" {
        return Ok(false);
    }
    let mut retries_left = missing[0].matches('/').count() + MAX_EXTRA_NO_NODE_RETRIES;
    while let Some(path) = missing.last() {
        let target = ViewPath::new(client, OpCode::CREATE2, path.as_str().into())?;
        let checked = options
            .resolve(client.view(), path)
            .map_err(|error| Error::invalid_request(OpCode::CREATE2, path, error))?;
        // Creating an empty ancestor is idempotent.
        let result = Call::new(client, checked.opcode(), Some(&target))
            .retry_when(RetryWhen::Always)
            .send_with_budget(
                budget,
                &checked.request(target.server_path().into(), Bytes::new()),
            )
            .await;
        let Err(error) = result else {
            missing.pop();
            continue;
        };
        match error.code() {
            Some(ErrorCode::NODE_EXISTS) => {
                missing.pop();
            }
            Some(ErrorCode::NO_NODE)
                if retries_left > 0 && path.rfind('/').is_some_and(|slash| slash > 0) =>
            {
                retries_left -= 1;
                let parent = path[..path.rfind('/').unwrap_or(0)].to_owned();
                missing.push(parent);
            }
            // The server checks the CREATE permission first, so it can return `NO_AUTH` for a node
            // that already exists.
            Some(ErrorCode::NO_AUTH) if exists(client, &target, budget).await? => {
                missing.pop();
            }
            _ => return Err(error),
        }
    }
    Ok(true)
}

async fn exists(
    client: &Client,
    path: &ViewPath<'_>,
    budget: &mut RetryBudget,
) -> Result<bool, Error> {
    match Call::read(client, OpCode::EXISTS, Some(path))
        .send_with_budget(budget, &path.unwatched_request())
        .await
    {
        Ok(_) => Ok(true),
        Err(error) if error.is_no_node() => Ok(false),
        Err(error) => Err(error),
    }
}
