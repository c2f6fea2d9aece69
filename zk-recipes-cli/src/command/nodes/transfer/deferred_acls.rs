//! Sets an ACL last if it would deny creating a node's children or advancing its counter.
//!
//! Until then the node is open: it has its final ACL and one more entry. That entry is for the
//! client's authenticated identities or, without any, for anyone. The latter is allowed only if
//! the final ACL lets anyone change it, so an open node never gives others more than they can take.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _};
use zk_client::__private::ErrorExt as _;
use zk_client::{Acl, Client, Error, ErrorCode, Id, Identity, Perms};

use crate::failure::Failure;

/// What the rest of a transfer needs on a parent. A rerun reads it, and so does advancing a counter.
const NEEDED: Perms = Perms(Perms::READ.0 | Perms::CREATE.0 | Perms::DELETE.0);
/// What an open node gives the client's identities. An owner's entry has WRITE too, so a rerun does
/// not take that for its own.
const OWN_PERMS: Perms = Perms(NEEDED.0 | Perms::ADMIN.0);
/// The number of ACLs that are set at once.
const MAX_CONCURRENT_WRITES: usize = 128;

/// A written node whose final ACL may deny the rest of the transfer.
struct Parent {
    acl: Vec<Acl>,
    is_open: bool,
}

pub(super) struct DeferredAcls<'a> {
    client: &'a Client,
    /// The client's identities. `None` until an ACL has made it necessary to ask for them.
    identities: Option<Vec<Identity>>,
    parents: BTreeMap<String, Parent>,
}

impl<'a> DeferredAcls<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self {
            client,
            identities: None,
            parents: BTreeMap::new(),
        }
    }

    /// Fetches the client's identities, if it depends on them whether `acl` denies the transfer.
    pub(super) async fn prepare(&mut self, acl: &[Acl]) -> Result<(), Error> {
        if self.identities.is_none() && self.may_deny(acl) {
            self.identities = Some(match self.client.who_am_i().await {
                // ZooKeeper 3.6 cannot tell.
                Err(error) if error.code() == Some(ErrorCode::UNIMPLEMENTED) => Vec::new(),
                identities => identities?,
            });
        }
        Ok(())
    }

    /// Continues as if without credentials, because the server does not accept them in an ACL.
    pub(super) fn forget_credentials(&mut self) {
        if let Some(identities) = &mut self.identities {
            identities.retain(|identity| !is_authenticated(identity));
        }
    }

    fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.identities.iter().flatten()
    }

    /// Returns the permissions that `acl` is known to give this client. Matching a subnet, or being
    /// a superuser, can give it more.
    fn granted(&self, acl: &[Acl]) -> Perms {
        let is_own = |id: &Id| self.identities().any(|identity| matches(identity, id));
        perms_of(acl, |id| *id == Id::anyone() || is_own(id))
    }

    fn may_deny(&self, acl: &[Acl]) -> bool {
        !self.granted(acl).contains(NEEDED)
    }

    /// Returns the ACL of an open node, or `None` if a node with `acl` need not or must not be one.
    pub(super) fn open_acl(&self, acl: &[Acl]) -> Option<Vec<Acl>> {
        if !self.may_deny(acl) {
            return None;
        }
        let entry = if self.identities().any(is_authenticated) {
            // The server replaces this entry with one for each identity.
            Acl {
                perms: OWN_PERMS,
                ..Acl::creator_all()
            }
        } else {
            entry_for_anyone(acl)?
        };
        Some([acl, &[entry]].concat())
    }

    /// Returns whether a node with the ACL `existing` is one that an earlier run has left open.
    pub(super) fn is_left_open(&self, existing: &[Acl], acl: &[Acl]) -> bool {
        let Some(added @ [_, ..]) = existing.strip_prefix(acl) else {
            return false;
        };
        let is_own = |entry: &Acl| {
            let mut identities = self.identities().filter(|own| is_authenticated(own));
            entry.perms == OWN_PERMS && identities.any(|own| matches(own, &entry.id))
        };
        added == entry_for_anyone(acl).as_slice() || added.iter().all(is_own)
    }

    /// Takes note that the node at `path` has been written, and must end up with `acl`.
    pub(super) fn track(&mut self, path: &str, acl: &[Acl], is_open: bool) {
        if is_open || self.may_deny(acl) {
            let acl = acl.to_vec();
            self.parents
                .insert(path.to_owned(), Parent { acl, is_open });
        } else {
            self.parents.remove(path);
        }
    }

    pub(super) fn is_open(&self, path: &str) -> bool {
        self.parents.get(path).is_some_and(|parent| parent.is_open)
    }

    /// Adds the remedy to a `denied` write below `path`, if that node has kept a denying ACL.
    pub(super) fn explain(&self, path: &str, denied: Failure) -> Failure {
        if self.is_open(path) || !self.parents.contains_key(path) {
            return denied;
        }
        denied.with_note(format!(
            "if {path} is an incomplete copy, delete it, and rerun the command with any \
             credentials in --auth, which let it set that ACL last"
        ))
    }

    /// Opens a node that already had its final ACL, if it can. Returns whether the node is open.
    pub(super) async fn open(&mut self, path: &str) -> Result<bool, Error> {
        let acl = match self.parents.get(path) {
            Some(parent) if parent.is_open => return Ok(true),
            parent => parent.and_then(|parent| self.open_acl(&parent.acl)),
        };
        let (Some(acl), Some(parent)) = (acl, self.parents.get_mut(path)) else {
            return Ok(false);
        };
        // A request that fails in another way may still have been applied.
        parent.is_open = true;
        match self.client.set_acl(path, acl).await {
            Err(error) if error.is_no_auth() || error.code() == Some(ErrorCode::INVALID_ACL) => {
                parent.is_open = false;
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Gives the open nodes their final ACLs, children first.
    ///
    /// If the transfer `has_failed`, a node stays open unless a rerun could open it again.
    pub(super) async fn close(&mut self, has_failed: bool) -> Result<(), Failure> {
        let should_close = |parent: &Parent| {
            parent.is_open && (!has_failed || self.granted(&parent.acl).contains(Perms::ADMIN))
        };
        let parents = self.parents.iter().rev();
        let parents = parents.filter(|(_, parent)| should_close(parent));
        let writes = parents.map(async |(path, parent)| {
            let result = set_final_acl(self.client, path, &parent.acl).await;
            result.map(|()| path.clone())
        });
        let mut results = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES);
        let mut closed = Vec::new();
        let mut outcome = Ok(());
        while let Some(result) = results.next().await {
            match result {
                Ok(path) => closed.push(path),
                Err(error) => {
                    outcome = Err(error.into());
                    break;
                }
            }
        }
        drop(results);
        for path in closed {
            self.parents.remove(&path);
        }
        outcome
    }

    /// Returns a failure that names the nodes that are still open, if there are any.
    pub(super) fn unfinished(&self) -> Option<Failure> {
        let mut open = self.parents.iter().filter(|(_, parent)| parent.is_open);
        let (path, _) = open.next()?;
        let nodes = match open.count() {
            0 => path.clone(),
            others => format!("{path} and {others} more"),
        };
        Some(Failure::new(format!(
            "{nodes}: the ACL still has an entry that lets this command create children; rerun it \
             with the same credentials to remove that"
        )))
    }
}

async fn set_final_acl(client: &Client, path: &str, acl: &[Acl]) -> Result<(), Error> {
    let set_acl = || client.set_acl(path, acl.to_vec()).send();
    let mut result = set_acl().await;
    if result.as_ref().is_err_and(Error::is_temporary) {
        result = set_acl().await;
    }
    match result {
        // This client may change an open node's ACL, so a lost attempt or another run has closed it.
        Err(error) if error.is_no_auth() || error.is_no_node() => Ok(()),
        result => result.map(drop),
    }
}

/// Returns the entry that opens a node without credentials, if `acl` lets anyone add it.
fn entry_for_anyone(acl: &[Acl]) -> Option<Acl> {
    let perms = perms_of(acl, |id| *id == Id::anyone());
    (perms.contains(Perms::ADMIN) && !perms.contains(NEEDED)).then(|| Acl {
        perms: NEEDED,
        id: Id::anyone(),
    })
}

fn perms_of(acl: &[Acl], applies: impl Fn(&Id) -> bool) -> Perms {
    let entries = acl.iter().filter(|entry| applies(&entry.id));
    entries.fold(Perms(0), |perms, entry| perms | entry.perms)
}

fn is_authenticated(identity: &Identity) -> bool {
    identity.scheme != "ip"
}

fn matches(identity: &Identity, id: &Id) -> bool {
    // The server reports a digest identity without its hash.
    let user = match id.id.split_once(':') {
        Some((user, _hash)) if id.scheme == "digest" => user,
        _ => &id.id,
    };
    id.scheme == identity.scheme && user == identity.user
}
