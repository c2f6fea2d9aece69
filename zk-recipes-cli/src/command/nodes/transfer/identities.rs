//! Finds out which ACL entries apply to the client that writes a transfer.
//!
//! The server reports digest identities without their hashes. The command computes those from its
//! credentials with SHA-1, which is only the default algorithm.

use zk_client::__private::{ErrorExt as _, digest_id_of_credentials};
use zk_client::{Acl, Client, Credentials, Error, ErrorCode, Id, Identity, Perms};

use super::sequence::STEP_NODE;
use super::{join_path, parent_path};
use crate::permissions::is_masked;

/// Whether the server matches the computed digest ids with this client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DigestMatch {
    Confirmed,
    /// No node accepted the question, so the server is taken to have the default algorithm.
    Assumed,
    /// The server does not match them, or they do not matter.
    Unusable,
}

/// The identities of a client. It has none until they are [fetched](Self::fetch).
pub(super) struct Identities {
    /// The ids of the command's digest credentials, in their order.
    digests: Vec<Id>,
    digest_match: DigestMatch,
    reported: Option<Vec<Identity>>,
}

impl Identities {
    pub(super) fn new(auth: &[Credentials]) -> Self {
        let digests = auth
            .iter()
            .filter(|credentials| credentials.scheme() == "digest")
            .map(|credentials| digest_id_of_credentials(credentials.expose_secret()))
            .collect();
        Self {
            digests,
            digest_match: DigestMatch::Unusable,
            reported: None,
        }
    }

    /// Asks the server, unless it has already replied. `path` is a node of the transfer.
    pub(super) async fn fetch(&mut self, client: &Client, path: &str) -> Result<(), Error> {
        if self.reported.is_some() {
            return Ok(());
        }
        self.reported = Some(match client.who_am_i().await {
            // ZooKeeper 3.6 cannot tell whether a digest is the superuser's.
            Err(error) if error.code() == Some(ErrorCode::UNIMPLEMENTED) => Vec::new(),
            identities => identities?,
        });
        if let Some(first) = self.digests.first()
            && self.has_scheme("digest")
            && !self.is_superuser()
        {
            self.digest_match = probe_digest(client, path, first).await?;
        }
        Ok(())
    }

    pub(super) fn is_superuser(&self) -> bool {
        self.has_scheme("super")
    }

    /// Returns whether the command has digest credentials, whether or not they are usable.
    pub(super) fn has_digest(&self) -> bool {
        !self.digests.is_empty()
    }

    /// Returns whether an entry for the [first digest](Self::first_digest) may match nobody.
    pub(super) fn is_digest_assumed(&self) -> bool {
        self.digest_match == DigestMatch::Assumed
    }

    /// Returns the id of the first digest credential, if it is usable in an ACL.
    pub(super) fn first_digest(&self) -> Option<&Id> {
        self.usable_digests().first()
    }

    /// Returns whether `id` is known to be one of the client's identities.
    pub(super) fn contains(&self, id: &Id) -> bool {
        if id.scheme == "digest" {
            self.usable_digests().contains(id)
        } else {
            self.is_reported(&id.scheme, &id.id)
        }
    }

    /// Returns whether the server could have made `entry` from an `auth` entry of this client.
    pub(super) fn may_have_expanded_to(&self, entry: &Acl) -> bool {
        let Id { scheme, id } = &entry.id;
        if scheme == "digest" && self.usable_digests().is_empty() {
            // Without the hash, only the user's name tells.
            let user = id.split_once(':').map(|(user, _hash)| user);
            return !is_masked(entry) && user.is_some_and(|user| self.is_reported(scheme, user));
        }
        scheme != "ip" && self.contains(&entry.id)
    }

    fn usable_digests(&self) -> &[Id] {
        match self.digest_match {
            DigestMatch::Confirmed | DigestMatch::Assumed => &self.digests,
            DigestMatch::Unusable => &[],
        }
    }

    fn has_scheme(&self, scheme: &str) -> bool {
        let mut reported = self.reported.iter().flatten();
        reported.any(|identity| identity.scheme == scheme)
    }

    fn is_reported(&self, scheme: &str, user: &str) -> bool {
        let mut reported = self.reported.iter().flatten();
        reported.any(|identity| identity.scheme == scheme && identity.user == user)
    }
}

/// Asks whether the server matches `id` with this client. If not, the client could not remove an
/// entry for it.
///
/// The question is a transaction that creates a node which only `id` may read, and checks it for a
/// version that it cannot have. It always fails, and its error is the result. It goes to the
/// nearest node at or above `path` that accepts a child.
async fn probe_digest(client: &Client, mut path: &str, id: &Id) -> Result<DigestMatch, Error> {
    let entry = Acl {
        perms: Perms::READ,
        id: id.clone(),
    };
    let mut has_lost_reply = false;
    loop {
        let child = join_path(path, STEP_NODE);
        let mut multi = client.multi();
        multi.create(&child, "").acl([entry.clone()]);
        let check = multi.check(&child).version(1).handle();
        match multi.commit().await {
            Err(error) if error.is_caused_by(check) && error.is_no_auth() => {
                return Ok(DigestMatch::Unusable);
            }
            Err(error) if error.is_caused_by(check) => return Ok(DigestMatch::Confirmed),
            Err(error) if error.code() == Some(ErrorCode::INVALID_ACL) => {
                return Ok(DigestMatch::Unusable);
            }
            Err(error) if error.error().is_temporary() && !has_lost_reply => has_lost_reply = true,
            Err(error) if error.failed_index().is_none() => return Err(error.into()),
            _ if path == "/" => return Ok(DigestMatch::Assumed),
            _ => path = parent_path(path),
        }
    }
}
