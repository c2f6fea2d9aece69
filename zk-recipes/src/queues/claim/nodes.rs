//! The nodes that make up a claim on a queue item, and the transactions that create, check and
//! delete them.
//!
//! In Curator, a claim is the ephemeral node `<lock path>/<item>`. Every consumer uses the same
//! path for a given item, and a multi can check only a path and a version. A multi therefore cannot
//! tell from this node alone who owns the claim. This crate makes two additions so that ownership
//! can be checked. Curator ignores both of them:
//!
//! * Claim nodes created by this crate have version 1, whereas Curator's always have version 0.
//! * Each claim has a *token*, which is the ephemeral node `<lock path>/owner-<item>/<uuid>`. A
//!   consumer creates the token's parent in the same transaction as the claim. To do so, it must
//!   first delete any token left by a previous owner.
//!
//! As a result, a consumer still owns a claim if its token exists and the claim node has version 1.
//!
//! The token's parent is persistent. If it outlives its token, the next consumer knows that the
//! previous one crashed, and counts a failed delivery.

use std::collections::BTreeSet;

use bytes::Bytes;
use zk_client::__private::protected::random_id;
use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{Client, CreateMode, ErrorCode, Multi, Outcome};
use zk_proto::{ZPath, ZPathBuf, Zxid};

use crate::znode::late_node::delete_late_nodes;
use crate::znode::{ANY_VERSION, child_path};

const CLAIM_VERSION: i32 = 1;
const OWNER_PREFIX: &str = "owner-";

/// The number of operations on the claim node with which [`ClaimNodes::add_create_ops`] starts.
pub(super) const CLAIM_NODE_OPS: usize = 2;

/// The paths of one claim's nodes.
#[derive(Clone, Debug)]
pub(crate) struct ClaimNodes {
    pub(super) claim: ZPathBuf,
    /// The parent of the token node.
    owner: ZPathBuf,
    pub(super) token: ZPathBuf,
}

/// Records which of a claim's nodes currently exist.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Existing {
    /// The version of the claim node, or `None` if the node is missing or belongs to another claim.
    claim: Option<i32>,
    owner: bool,
    token: bool,
}

impl ClaimNodes {
    /// Builds the node paths for a new claim on `item`.
    pub(super) fn new(lock_path: ZPath<'_>, item: &str) -> Self {
        let owner = join(lock_path, &format!("{OWNER_PREFIX}{item}"));
        Self {
            claim: join(lock_path, item),
            token: new_token(&owner),
            owner,
        }
    }

    /// Gives up the claim of a transaction that got no reply.
    ///
    /// It may still commit. Nothing uses its token any more, so its nodes can be deleted later.
    pub(super) fn replace_token(&mut self, client: &Client) {
        let token = std::mem::replace(&mut self.token, new_token(&self.owner));
        let nodes = vec![
            (token, ANY_VERSION),
            (self.owner.clone(), ANY_VERSION),
            (self.claim.clone(), CLAIM_VERSION),
        ];
        delete_late_nodes(client, nodes);
    }

    /// Fails if the session is a local one that cannot upgrade.
    ///
    /// An Apache follower refuses a claim's multi as if that session had expired. Only a plain
    /// create gets the true error. This one creates nothing, because the token does not exist.
    pub(super) async fn check_session(&self, client: &Client) -> Result<(), zk_client::Error> {
        let create = client.create(child_path(self.token.as_path(), "probe"), "");
        match create.mode(CreateMode::Ephemeral).send().await {
            Err(error) if error.code() == Some(ErrorCode::EPHEMERAL_ON_LOCAL_SESSION) => Err(error),
            // The caller reports the multi's own error.
            _ => Ok(()),
        }
    }

    /// Adds operations to `multi` that create the claim's nodes, replacing the `stale` ones.
    pub(super) fn add_create_ops(
        &self,
        multi: &mut Multi<'_>,
        data: &Bytes,
        stale: Option<&StaleOwner>,
    ) {
        multi.create(&self.claim, data).mode(CreateMode::Ephemeral);
        // This write brings the node to `CLAIM_VERSION`.
        multi.set_data(&self.claim, data);
        if let Some(stale) = stale {
            for token in &stale.tokens {
                multi.delete(child_path(self.owner.as_path(), token));
            }
            multi.delete(&self.owner);
        }
        multi.create(&self.owner, "");
        multi.create(&self.token, "").mode(CreateMode::Ephemeral);
    }

    /// Reads the nodes left by a previous owner of the claim. Returns `None` if there are none.
    pub(super) async fn stale_owner(
        &self,
        client: &Client,
    ) -> Result<Option<StaleOwner>, zk_client::Error> {
        match client.get_children(&self.owner).send().await {
            Ok(children) => Ok(Some(StaleOwner {
                tokens: children.names,
                czxid: Some(children.stat.czxid),
            })),
            Err(error) if error.is_no_node() => Ok(None),
            // The node can still be deleted once it is empty.
            Err(error) if error.is_no_auth() => Ok(Some(StaleOwner::default())),
            Err(error) => Err(error),
        }
    }

    /// Returns the paths and versions that a multi must check to verify that this claim is still
    /// valid.
    pub(super) fn fence_checks(&self) -> Vec<(ZPathBuf, i32)> {
        vec![
            (self.claim.clone(), CLAIM_VERSION),
            (self.token.clone(), ANY_VERSION),
        ]
    }

    /// Adds operations to `multi` that increment the version of the token node. The multi fails if
    /// this claim is no longer valid.
    pub(super) fn add_touch_ops(&self, multi: &mut Multi<'_>) {
        multi.check(&self.claim).version(CLAIM_VERSION);
        multi.set_data(&self.token, "");
    }

    /// Adds operations to `multi` that delete the claim's nodes. The multi fails if this claim is
    /// no longer valid.
    pub(super) fn add_delete_ops(&self, multi: &mut Multi<'_>) {
        self.add_delete_existing_ops(multi, Existing::ALL);
    }

    fn add_delete_existing_ops(&self, multi: &mut Multi<'_>, existing: Existing) {
        if existing.token {
            multi.delete(&self.token);
        } else if !existing.owner {
            // Creating the node and deleting it again checks that it is still missing.
            multi.create(&self.owner, "");
        }
        // This delete fails with `NotEmpty` if another consumer has created a token.
        multi.delete(&self.owner);
        if let Some(version) = existing.claim {
            multi.delete(&self.claim).version(version);
        }
    }

    /// Deletes any remaining nodes of this claim.
    ///
    /// `czxid` identifies the claim node, so that a newer claim on the same item is left intact.
    pub(super) async fn release(
        &self,
        client: &Client,
        czxid: Zxid,
    ) -> Result<(), zk_client::Error> {
        let mut existing = Existing::ALL;
        loop {
            let mut multi = client.multi();
            self.add_delete_existing_ops(&mut multi, existing);
            let Err(error) = multi.commit().await.map_err(zk_client::Error::from) else {
                return Ok(());
            };
            // Some nodes may be gone already. Find out which remain, and delete only those.
            client.commit_noop(self.claim.as_path()).await?;
            let claim = client.exists(&self.claim).send().await?;
            let current = Existing {
                claim: claim
                    .filter(|stat| stat.czxid == czxid)
                    .map(|stat| stat.version),
                owner: client.exists(&self.owner).send().await?.is_some(),
                token: client.exists(&self.token).send().await?.is_some(),
            };
            if current.claim.is_none() && !current.token {
                return Ok(());
            }
            let is_refused = error.outcome() == Outcome::NotDone && !error.is_temporary();
            // The same multi would only fail again.
            if is_refused && current == existing {
                return Err(error);
            }
            existing = current;
        }
    }
}

fn join(parent: ZPath<'_>, name: &str) -> ZPathBuf {
    let path = parent.join(name);
    path.expect("item names and UUIDs are valid path segments")
}

fn new_token(owner: &ZPathBuf) -> ZPathBuf {
    join(owner.as_path(), &random_id().to_string())
}

impl Existing {
    const ALL: Self = Self {
        claim: Some(CLAIM_VERSION),
        owner: true,
        token: true,
    };
}

/// The nodes left by a consumer that lost its claim.
#[derive(Debug, Default)]
pub(super) struct StaleOwner {
    tokens: Vec<String>,
    /// When the claim was created, or `None` if this client may not read the nodes.
    pub(super) czxid: Option<Zxid>,
}

/// Finds the owner nodes that have no claim among `names`, the children of the lock path. Returns
/// pairs of node name and item name.
pub(crate) fn abandoned_owners(names: &[String]) -> Vec<(&str, &str)> {
    let names: BTreeSet<_> = names.iter().map(String::as_str).collect();
    let owners = names
        .iter()
        .filter_map(|name| Some((*name, name.strip_prefix(OWNER_PREFIX)?)));
    owners.filter(|(_, item)| !names.contains(item)).collect()
}
