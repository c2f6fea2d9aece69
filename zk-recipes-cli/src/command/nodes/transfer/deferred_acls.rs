//! Sets an ACL last if it would deny creating a node's children or advancing its counter.
//!
//! Until then the node is open: it has its final ACL and one more entry. That entry is for the
//! command's first digest credential, because others may share a certificate or a SASL login.
//! Without one it is for anyone, but only if the final ACL lets anyone change it, so an open node
//! never gives others more than they can take. A superuser opens nothing.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _};
use zk_client::__private::ErrorExt as _;
use zk_client::{Acl, Client, Credentials, Error, ErrorCode, Id, Perms};

use super::identities::Identities;
use crate::failure::Failure;

/// What the rest of a transfer needs on a parent. A rerun reads it, and so does advancing a counter.
const NEEDED: Perms = Perms(Perms::READ.0 | Perms::CREATE.0 | Perms::DELETE.0);
/// What an open node gives the first digest. An owner's entry has WRITE too, so a rerun does not
/// take that for its own.
const OWN_PERMS: Perms = Perms(NEEDED.0 | Perms::ADMIN.0);
/// The number of ACLs that are set at once.
const MAX_CONCURRENT_WRITES: usize = 128;

/// A written node whose final ACL may deny the rest of the transfer.
struct Parent {
    acl: Vec<Acl>,
    is_open: bool,
    /// Whether its ACL has denied a child, or it is new and has accepted none yet.
    may_be_incomplete: bool,
}

/// How sure it is that a node is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Certainty {
    Seen,
    /// A write of the open ACL has an unknown outcome.
    Possible,
}

pub(super) struct DeferredAcls<'a> {
    client: &'a Client,
    identities: Identities,
    parents: BTreeMap<String, Parent>,
    /// The nodes that are or may be open, but were not written. This run must not set their ACLs.
    unwritten: BTreeMap<String, Certainty>,
}

impl<'a> DeferredAcls<'a> {
    pub(super) fn new(client: &'a Client, auth: &[Credentials]) -> Self {
        Self {
            client,
            identities: Identities::new(auth),
            parents: BTreeMap::new(),
            unwritten: BTreeMap::new(),
        }
    }

    /// Fetches the client's identities, if it depends on them whether `acl`, which is for the node
    /// at `path`, denies the transfer.
    pub(super) async fn prepare(&mut self, path: &str, acl: &[Acl]) -> Result<(), Error> {
        if self.may_deny(acl) {
            self.identities.fetch(self.client, path).await?;
        }
        Ok(())
    }

    /// Returns the permissions that `acl` is known to give this client. Matching a subnet, or a
    /// digest of another algorithm, can give it more.
    fn granted(&self, acl: &[Acl]) -> Perms {
        if self.identities.is_superuser() {
            return Perms::ALL;
        }
        perms_of(acl, |id| {
            *id == Id::anyone() || self.identities.contains(id)
        })
    }

    fn may_deny(&self, acl: &[Acl]) -> bool {
        !self.granted(acl).contains(NEEDED)
    }

    /// Returns the ACL of an open node, or `None` if a node with `acl` need not or must not be one.
    pub(super) fn open_acl(&self, acl: &[Acl]) -> Option<Vec<Acl>> {
        if !self.may_deny(acl) {
            return None;
        }
        let entry = match self.identities.first_digest() {
            Some(id) => Acl {
                perms: OWN_PERMS,
                id: id.clone(),
            },
            None => entry_for_anyone(acl)?,
        };
        Some([acl, &[entry]].concat())
    }

    /// Returns whether a node with the ACL `existing` is one that an earlier run has left open.
    pub(super) fn is_left_open(&self, existing: &[Acl], acl: &[Acl]) -> bool {
        let Some(added @ [_, ..]) = existing.strip_prefix(acl) else {
            return false;
        };
        // Earlier releases added an entry for each identity, and a rerun must remove those too.
        let is_own =
            |entry: &Acl| entry.perms == OWN_PERMS && self.identities.may_have_expanded_to(entry);
        added == entry_for_anyone(acl).as_slice() || added.iter().all(is_own)
    }

    /// Takes note that the node at `path` has been written, and must end up with `acl`.
    pub(super) fn track(&mut self, path: &str, acl: &[Acl], is_open: bool, is_new: bool) {
        if is_open || self.may_deny(acl) {
            let parent = Parent {
                acl: acl.to_vec(),
                is_open,
                may_be_incomplete: is_new,
            };
            self.parents.insert(path.to_owned(), parent);
        } else {
            self.parents.remove(path);
        }
    }

    /// Takes note of an open node that has not been written, so that the outcome can name it.
    pub(super) fn track_unwritten(&mut self, path: &str, certainty: Certainty) {
        self.unwritten.insert(path.to_owned(), certainty);
    }

    pub(super) fn is_open(&self, path: &str) -> bool {
        self.parents.get(path).is_some_and(|parent| parent.is_open)
    }

    pub(super) fn on_child_created(&mut self, path: &str) {
        if let Some(parent) = self.parents.get_mut(path) {
            parent.may_be_incomplete = false;
        }
    }

    /// Returns whether the ACL of the node at `path` lets this client [open](Self::open) it.
    pub(super) fn can_open(&self, path: &str) -> bool {
        self.parents.get(path).is_some_and(|Parent { acl, .. }| {
            self.open_acl(acl).is_some() && self.granted(acl).contains(Perms::ADMIN)
        })
    }

    /// Takes note of a denied write below `path`. Returns whether that has kept a denying ACL.
    pub(super) fn on_child_denied(&mut self, path: &str) -> bool {
        let Some(parent) = self.parents.get_mut(path) else {
            return false;
        };
        parent.may_be_incomplete = true;
        !parent.is_open
    }

    /// Adds the remedy to a `denied` write below `path`, if that node has kept a denying ACL.
    pub(super) fn explain(&self, path: &str, denied: Failure) -> Failure {
        if self.is_open(path) || !self.parents.contains_key(path) {
            return denied;
        }
        self.with_remedy(denied, &[path])
    }

    /// Adds the remedy for all the nodes that have kept a denying ACL, and may be incomplete.
    pub(super) fn explain_all(&self, failure: Failure) -> Failure {
        let parents = self.parents.iter();
        let incomplete = parents.filter(|(_, parent)| parent.may_be_incomplete && !parent.is_open);
        let paths: Vec<_> = incomplete.map(|(path, _)| path.as_str()).collect();
        self.with_remedy(failure, &paths)
    }

    fn with_remedy(&self, failure: Failure, incomplete: &[&str]) -> Failure {
        let delete = match incomplete {
            [] => return failure,
            [path] => format!("if {path} is an incomplete copy, delete it"),
            [others @ .., last] => {
                let others = others.join(", ");
                format!("if {others} and {last} are incomplete copies, delete them")
            }
        };
        let login = if self.identities.has_digest() && self.identities.first_digest().is_none() {
            "as the superuser; other digest credentials need ZooKeeper 3.7 or later with SHA-1 \
             digests to set that ACL last"
        } else {
            "with any digest credentials in --auth, which let it set that ACL last, or as the \
             superuser"
        };
        failure.with_note(format!("{delete}, and rerun the command {login}"))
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
            (path.clone(), self.set_final_acl(path, &parent.acl).await)
        });
        let mut results = stream::iter(writes).buffered(MAX_CONCURRENT_WRITES);
        let mut closed = Vec::new();
        let mut outcome = Ok(());
        while let Some((path, result)) = results.next().await {
            match result {
                Ok(()) => closed.push(path),
                // The other nodes can still be closed.
                Err(error) if error.is_no_auth() => {
                    outcome = Err(Failure::new(format!(
                        "{path}: permission to set the final ACL was denied (NoAuth); rerun the \
                         command as the superuser with --overwrite"
                    )));
                }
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

    async fn set_final_acl(&self, path: &str, acl: &[Acl]) -> Result<(), Error> {
        let set_acl = || self.client.set_acl(path, acl.to_vec()).send();
        let mut result = set_acl().await;
        if result.as_ref().is_err_and(Error::is_temporary) {
            result = set_acl().await;
        }
        match result {
            Err(error) if error.is_no_node() => Ok(()),
            // A lost attempt or another run may have closed the node.
            Err(error) if error.is_no_auth() && self.is_closed(path, acl).await? => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns whether the node at `path`, whose final ACL is `acl`, is known to be closed.
    async fn is_closed(&self, path: &str, acl: &[Acl]) -> Result<bool, Error> {
        match self.client.get_acl(path).await {
            // The server may mask the ids, so only the number of entries tells.
            Ok(found) => Ok(found.acl.len() <= acl.len()),
            Err(error) if error.is_no_node() => Ok(true),
            // An entry that matches this client would let it read the ACL.
            Err(error) if error.is_no_auth() => Ok(!self.identities.is_digest_assumed()),
            Err(error) => Err(error),
        }
    }

    /// Returns a failure that names the nodes that are still open, and one for those that may be.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = Failure> {
        let unwritten = |wanted: Certainty| {
            let nodes = self.unwritten.iter();
            nodes.filter_map(move |(path, certainty)| (*certainty == wanted).then_some(path))
        };
        let parents = self.parents.iter();
        let open = parents.filter_map(|(path, parent)| parent.is_open.then_some(path));
        let seen = name_open_nodes(open.chain(unwritten(Certainty::Seen)), "still has");
        let possible = name_open_nodes(unwritten(Certainty::Possible), "may still have");
        seen.into_iter().chain(possible)
    }
}

fn name_open_nodes<'a>(mut paths: impl Iterator<Item = &'a String>, verb: &str) -> Option<Failure> {
    let path = paths.next()?;
    let nodes = match paths.count() {
        0 => path.clone(),
        others => format!("{path} and {others} more"),
    };
    Some(Failure::new(format!(
        "{nodes}: the ACL {verb} an entry that lets this command create children; rerun it with \
         the same credentials to remove that"
    )))
}

/// Returns the entry that opens a node without a digest, if `acl` lets anyone add it.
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
