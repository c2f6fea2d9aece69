//! Writes one record: creates its node, or compares it with the existing one and replaces that.

use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{Acl, AclList, Client, Error, Id, Outcome, Perms};

use super::deferred_acls::DeferredAcls;
use super::join_path;
use super::record::Record;
use crate::permissions::is_masked;

/// How often to try to replace a node while other clients change its ACL. A concurrent run of the
/// same command makes only two changes for each of its own attempts.
const MAX_OVERWRITE_ATTEMPTS: usize = 16;

/// The result of writing one record, and whether the node is [open](super::deferred_acls).
pub(super) type Written = (WriteResult, bool);

/// The result of writing one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteResult {
    Created,
    Unchanged,
    Overwritten,
    /// The node already exists and was left unchanged, for the given reason.
    Conflict(&'static str),
    /// The node already exists, and the server hides its data or its ACL, for the given reason.
    ///
    /// An interrupted run may have written it, so the transfer continues, and fails only at its end.
    Hidden(&'static str),
}

const CONFLICT_DIFFERS: &str =
    "node already exists with different data or a different ACL; use --overwrite to replace them";
const CONFLICT_NULL: &str = "node already exists, and its data is empty on one side and null on \
    the other; use --overwrite to replace it";
const HIDDEN_NODE: &str = "node already exists and cannot be read (NoAuth), so it cannot be \
    compared; authenticate with --auth as a user who has READ and ADMIN permission on the node";
const HIDDEN_ACL: &str = "node already exists and the server masks its ACL, so it cannot be \
    compared; authenticate with --auth as a user who has ADMIN permission on the node";
const CONFLICT_EPHEMERAL: &str = "node already exists and is ephemeral, so the copied data would \
    be deleted when the owning session ends; close that session or choose another destination";

/// A failure to write one record.
pub(super) struct WriteError {
    pub(super) error: Error,
    /// Whether the node may have been only partially updated.
    pub(super) is_partial: bool,
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_partial: false,
        }
    }
}

pub(super) struct NodeWriter<'a> {
    client: &'a Client,
    /// The view of `client` for records whose data is null.
    null_client: Client,
    root: &'a str,
    overwrite: bool,
}

impl<'a> NodeWriter<'a> {
    pub(super) fn new(client: &'a Client, root: &'a str, overwrite: bool) -> Self {
        Self {
            client,
            null_client: client.with_empty_as_null(),
            root,
            overwrite,
        }
    }

    fn client_for(&self, record: &Record) -> &Client {
        if record.is_null == Some(true) {
            &self.null_client
        } else {
            self.client
        }
    }

    /// Writes one record. Safe to retry regardless of how an earlier attempt ended.
    pub(super) async fn write(
        &self,
        acls: &DeferredAcls<'_>,
        record: &Record,
        may_be_parent: bool,
    ) -> Result<Written, WriteError> {
        let path = join_path(self.root, &record.path);
        let open_acl = may_be_parent.then(|| acls.open_acl(&record.acl));
        let open_acl = open_acl.flatten();
        let acl = open_acl.as_ref().unwrap_or(&record.acl);
        let create = self.client_for(record).create(&path, &record.data);
        let create = create.acl(acl.clone()).idempotent();
        let create = if record.path.is_empty() && path != "/" {
            create.with_parents()
        } else {
            create
        };
        let refusal = match create.send().await {
            Ok(_) => return Ok((WriteResult::Created, open_acl.is_some())),
            // The server checks the parent's ACL before it looks for the node.
            Err(error) if error.is_node_exists() || error.is_no_auth() => error,
            Err(error) => return Err(error.into()),
        };
        let mut attempts = 1;
        loop {
            match self.update(acls, &path, record, open_acl.as_deref()).await {
                Err(WriteError { error, .. }) if error.is_no_node() && refusal.is_no_auth() => {
                    return Err(refusal.into());
                }
                Err(WriteError { error, .. })
                    if error.is_bad_version() && attempts < MAX_OVERWRITE_ATTEMPTS =>
                {
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    /// Compares an existing node with `record`, and replaces it if that is needed and allowed.
    async fn update(
        &self,
        acls: &DeferredAcls<'_>,
        path: &str,
        record: &Record,
        open_acl: Option<&[Acl]>,
    ) -> Result<Written, WriteError> {
        let overwrite = self.overwrite;
        let conflict = |reason, is_open| Ok((WriteResult::Conflict(reason), is_open));
        let hidden = |reason| Ok((WriteResult::Hidden(reason), false));
        // Another run sets the ACL last, so read that first.
        let (existing, data) = tokio::join!(
            biased;
            self.client.get_acl(path).send(),
            self.client.get_nullable_data(path)
        );
        let existing = match existing {
            Err(error) if error.is_no_auth() => return hidden(HIDDEN_NODE),
            existing => existing?,
        };
        if existing.stat.ephemeral_owner.0 != 0 {
            return conflict(CONFLICT_EPHEMERAL, false);
        }
        let (has_same_data, has_same_bytes) = match data {
            Ok(data) => (
                record.has_data(data.as_ref()),
                data.unwrap_or_default() == record.data,
            ),
            // A client may have WRITE but not READ permission, especially if an interrupted attempt
            // left the interim ACL in place.
            Err(error) if overwrite && error.is_no_auth() => (false, false),
            Err(error) if error.is_no_auth() => return hidden(HIDDEN_NODE),
            Err(error) => return Err(error.into()),
        };
        // The root may have been created only to hold the copy, as a chroot must be.
        let has_same_data = has_same_data || has_same_bytes && record.path.is_empty() && !overwrite;
        let is_open = acls.is_left_open(&existing.acl, &record.acl);
        let has_same_acl = is_open || existing.acl == record.acl;
        if has_same_data && has_same_acl {
            return Ok((WriteResult::Unchanged, is_open));
        }
        if existing.acl.iter().any(is_masked) && (has_same_data || overwrite) {
            return hidden(HIDDEN_ACL);
        }
        if !overwrite && has_same_bytes && has_same_acl {
            return conflict(CONFLICT_NULL, is_open);
        }
        if !overwrite {
            return conflict(CONFLICT_DIFFERS, is_open);
        }
        if has_same_acl {
            let client = self.client_for(record);
            client.set_data(path, &record.data).await?;
            return Ok((WriteResult::Overwritten, is_open));
        }
        let acl = open_acl.unwrap_or(&record.acl);
        self.replace(path, record, acl, has_same_data, existing)
            .await?;
        Ok((WriteResult::Overwritten, open_acl.is_some()))
    }

    /// Gives a node the data in `record`, and the ACL `acl`.
    ///
    /// ZooKeeper cannot change both in one transaction, so the node gets an interim ACL while the
    /// data is written. The interim ACL grants READ only to clients that have it in both the old
    /// and the new ACL. This way, the old data is never readable under the new ACL, and the new
    /// data is never readable under the old ACL.
    async fn replace(
        &self,
        path: &str,
        record: &Record,
        acl: &[Acl],
        has_same_data: bool,
        old: AclList,
    ) -> Result<(), WriteError> {
        let client = self.client_for(record);
        let set_acl = |acl, version| client.set_acl(path, acl).version(version).send();
        let mut version = old.stat.aversion;
        if !has_same_data {
            // Set the interim ACL even if it equals the old one: a client that cannot change the
            // ACL must fail before it writes the data.
            let interim_acl = readable_by_both(&old.acl, &record.acl);
            let changed = set_acl(interim_acl, version).await;
            version = changed.map_err(partial_if_outcome_unknown)?.aversion;
            if let Err(error) = client.set_data(path, &record.data).await {
                // Do not roll back after a transient error, because the caller retries.
                let is_rolled_back =
                    !error.is_temporary() && set_acl(old.acl, version).await.is_ok();
                let is_partial = !is_rolled_back;
                return Err(WriteError { error, is_partial });
            }
        }
        let changed = set_acl(acl.to_vec(), version).await;
        changed.map_err(|error| {
            if has_same_data {
                error.into()
            } else {
                WriteError {
                    error,
                    is_partial: true,
                }
            }
        })?;
        Ok(())
    }
}

fn partial_if_outcome_unknown(error: Error) -> WriteError {
    let is_partial = error.outcome() == Outcome::Unknown;
    WriteError { error, is_partial }
}

/// Returns a copy of the `old` ACL, with READ permission removed from every ID that cannot read
/// under the `new` ACL.
fn readable_by_both(old: &[Acl], new: &[Acl]) -> Vec<Acl> {
    let may_read = |id: &Id| {
        let mut readers = new.iter().filter(|entry| entry.perms.contains(Perms::READ));
        readers.any(|entry| entry.id == *id || entry.id == Id::anyone())
    };
    let interim_acl = old.iter().map(|entry| Acl {
        perms: if may_read(&entry.id) {
            entry.perms
        } else {
            Perms(entry.perms.0 & !Perms::READ.0)
        },
        id: entry.id.clone(),
    });
    interim_acl.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_acl_allows_reads_only_if_old_and_new_acls_do() {
        let entry = |perms, id: &'static str| Acl {
            perms,
            id: Id::new("digest", id),
        };
        let (bob, eve) = (entry(Perms::ALL, "bob:1"), entry(Perms::READ, "eve:2"));
        let without_read = |entry: &Acl| Acl {
            perms: Perms(entry.perms.0 & !1),
            id: entry.id.clone(),
        };
        let open = Acl::open_unsafe();
        for (old, new, expected) in [
            (
                vec![open.clone()],
                vec![bob.clone()],
                vec![without_read(&open)],
            ),
            (vec![bob.clone()], vec![open.clone()], vec![bob.clone()]),
            (
                vec![bob.clone(), eve.clone()],
                vec![bob.clone()],
                vec![bob.clone(), without_read(&eve)],
            ),
        ] {
            assert_eq!(readable_by_both(&old, &new), expected);
        }
    }
}
