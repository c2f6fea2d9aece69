//! `Writer`: creates nodes below a path. It can be repeated, whatever became of it before.

use futures_util::future::join_all;
use zk_client::{Acl, AclList, Client, Error, ErrorCode, Id, Outcome, Perms};

use super::record::Record;
use super::{is_masked, join_path};
use crate::failure::Failure;
use crate::output::view::CopySummary;

/// What became of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteResult {
    Created,
    Unchanged,
    Overwritten,
    /// It exists, and stays as it is.
    Conflict(&'static str),
}

const CONFLICT_DIFFERS: &str =
    "the node exists with other data or another access list; --overwrite replaces them";
const CONFLICT_ACL_MASKED: &str = "the node exists, and the server hides whether its access list is the same; \
    name a user with --auth who may change that list";
const CONFLICT_EPHEMERAL: &str = "the node exists and is ephemeral, so a copy would vanish with the session that it belongs to; \
    end that session, or name another place";

/// Why one was not written.
struct WriteError {
    error: Error,
    /// The node may have only some of what it was to have.
    is_partial: bool,
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_partial: false,
        }
    }
}

/// Where nodes are written, and what became of them so far.
pub(super) struct Writer<'a> {
    client: &'a Client,
    root: &'a str,
    overwrite: bool,
    pub(super) summary: CopySummary,
}

impl<'a> Writer<'a> {
    /// With `overwrite`, nodes that exist are given the data and the access lists that are written.
    pub(super) fn new(client: &'a Client, root: &'a str, overwrite: bool) -> Self {
        Self {
            client,
            root,
            overwrite,
            summary: CopySummary::new(root),
        }
    }

    /// Writes nodes, each of which comes before those below it. Ephemeral ones are left out. After a failure others of them may be written
    /// nevertheless: all are sent at the same time.
    pub(super) async fn write(&mut self, mut records: Vec<Record>) -> Result<(), Failure> {
        let total = records.len();
        records.retain(|record| !record.is_ephemeral);
        self.summary.ephemeral += total - records.len();
        // Sent in their order, so that a node comes before those below it.
        let writes = records.iter().map(|record| self.write_one(record));
        let results = join_all(writes).await;
        let mut first_failure = None;
        for (record, mut result) in records.iter().zip(results) {
            // A lost connection took it, or the one above it: now it is that one's turn.
            if let Err(WriteError { error, .. }) = &result
                && (error.is_transient() || error.is_no_node())
                && first_failure.is_none()
            {
                result = self.write_one(record).await;
            }
            let failure = match result {
                Ok(WriteResult::Created) => {
                    self.summary.created += 1;
                    continue;
                }
                Ok(WriteResult::Unchanged) => {
                    self.summary.unchanged += 1;
                    continue;
                }
                Ok(WriteResult::Overwritten) => {
                    self.summary.overwritten += 1;
                    continue;
                }
                Ok(WriteResult::Conflict(reason)) => {
                    Failure::new(format!("{}: {reason}", join_path(self.root, &record.path)))
                }
                Err(WriteError { error, is_partial }) => {
                    self.summary.may_have_written_more |=
                        is_partial || error.outcome() == Outcome::Unknown;
                    let failure = Failure::from(error);
                    match is_partial {
                        true => failure.with_note(format!(
                            "{} may be written in part, and hidden from its readers; the same command completes it",
                            join_path(self.root, &record.path)
                        )),
                        false => failure,
                    }
                }
            };
            first_failure.get_or_insert(failure);
        }
        match first_failure {
            Some(failure) => Err(failure.with_note(self.summary.progress_note())),
            None => Ok(()),
        }
    }

    /// Can be repeated, whatever became of it.
    async fn write_one(&self, record: &Record) -> Result<WriteResult, WriteError> {
        let (client, path) = (self.client, join_path(self.root, &record.path));
        let create = client.create(&path, record.data.clone());
        let create = create.acl(record.acl.clone()).idempotent();
        let create = match record.path.is_empty() && path != "/" {
            true => create.with_parents(),
            false => create,
        };
        match create.send().await {
            Ok(_) => return Ok(WriteResult::Created),
            Err(error) if error.is_node_exists() => {}
            Err(error) => return Err(error.into()),
        }
        let (node, existing_acl) =
            tokio::join!(client.get_data(&path).send(), client.get_acl(&path).send());
        let existing_acl = existing_acl?;
        if existing_acl.stat.ephemeral_owner.0 != 0 {
            return Ok(WriteResult::Conflict(CONFLICT_EPHEMERAL));
        }
        let has_same_data = match node {
            Ok(node) => node.data == record.data,
            // Whoever may write may not be one who may read, above all where an earlier attempt was interrupted.
            Err(error) if self.overwrite && error.code() == Some(ErrorCode::NO_AUTH) => false,
            Err(error) => return Err(error.into()),
        };
        if has_same_data && existing_acl.acl == record.acl {
            return Ok(WriteResult::Unchanged);
        }
        if existing_acl.acl.iter().any(is_masked) && (has_same_data || self.overwrite) {
            return Ok(WriteResult::Conflict(CONFLICT_ACL_MASKED));
        }
        if !self.overwrite {
            return Ok(WriteResult::Conflict(CONFLICT_DIFFERS));
        }
        self.replace(&path, record, has_same_data, existing_acl)
            .await?;
        Ok(WriteResult::Overwritten)
    }

    /// Gives a node the data and the list of `record`. No transaction can do both. So in between only those can read the node who may read
    /// the old data and the new ones: neither are ever under the other's list.
    async fn replace(
        &self,
        path: &str,
        record: &Record,
        has_same_data: bool,
        old: AclList,
    ) -> Result<(), WriteError> {
        let client = self.client;
        let set_data = || client.set_data(path, record.data.clone()).send();
        if old.acl == record.acl {
            set_data().await?;
            return Ok(());
        }
        let set_acl = |acl, version| client.set_acl(path, acl).version(version).send();
        let mut version = old.stat.aversion;
        if !has_same_data {
            // Also if it is the old list: whoever may not change that must not write the data either.
            let interim_acl = readable_by_both(&old.acl, &record.acl);
            let changed = set_acl(interim_acl, version).await;
            version = changed.map_err(partial_if_outcome_unknown)?.aversion;
            if let Err(error) = set_data().await {
                // After a lost connection this is tried again.
                let is_rolled_back =
                    !error.is_transient() && set_acl(old.acl, version).await.is_ok();
                let is_partial = !is_rolled_back;
                return Err(WriteError { error, is_partial });
            }
        }
        let changed = set_acl(record.acl.clone(), version).await;
        changed.map_err(|error| match has_same_data {
            true => error.into(),
            false => WriteError {
                error,
                is_partial: true,
            },
        })?;
        Ok(())
    }
}

fn partial_if_outcome_unknown(error: Error) -> WriteError {
    let is_partial = error.outcome() == Outcome::Unknown;
    WriteError { error, is_partial }
}

/// The old list, in which only those may read who may also do so by the new one.
fn readable_by_both(old: &[Acl], new: &[Acl]) -> Vec<Acl> {
    let may_read = |id: &Id| {
        let mut readers = new.iter().filter(|entry| entry.perms.contains(Perms::READ));
        readers.any(|entry| entry.id == *id || entry.id == Id::anyone())
    };
    let interim_acl = old.iter().map(|entry| Acl {
        perms: match may_read(&entry.id) {
            true => entry.perms,
            false => Perms(entry.perms.0 & !Perms::READ.0),
        },
        id: entry.id.clone(),
    });
    interim_acl.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interim_acl_grants_read_only_to_readers_of_both_acls() {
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
