//! The `queue retry` command, which moves dead letters back to their queue.
//!
//! One multi creates the item and deletes the dead letter, so a crash, a lost reply or a second
//! `retry` can neither lose nor double it. The name carries the priority, ID or due time, so every
//! kind of queue works alike. A consumer could not do this job: it would wait for due times, and
//! prefer an item that has just failed again to the older ones behind it.

use clap::Args;
use zk_client::__private::ErrorExt as _;
use zk_client::{Client, CreateMode, Error};

use crate::failure::Failure;
use crate::inspect::layout::{CLAIMS_SUFFIX, DEAD_LETTERS_SUFFIX, is_queue_item, strip_sequence};
use crate::output::{Output, view};
use crate::permissions::is_masked;
use crate::session::Session;

/// How many replies one move may lose, so that a link that always fails cannot stall it for good.
const MAX_LOST_REPLIES: usize = 5;
/// The name prefix of a simple queue's items, which have no framing.
const SIMPLE_PREFIX: &str = "qn-";

/// Move the dead letters in PATH-dead-letters back to the queue
///
/// Each item keeps its ACL and its priority, ID or due time. It moves in one transaction, so it is
/// safe to interrupt or rerun the command. It handles only the dead letters that exist at its
/// start, and skips those that a consumer is processing. It needs no --kind.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk queue /jobs retry")]
pub(super) struct Retry {}

/// What became of one dead letter.
enum Fate {
    Moved,
    Claimed,
    /// Another client has removed it.
    Gone,
}

impl Retry {
    pub(super) async fn run(
        self,
        path: &str,
        session: &Session,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let client = session.client()?;
        let dead_path = format!("{path}{DEAD_LETTERS_SUFFIX}");
        client.sync(path).await?;
        let names = match client.get_children(&dead_path).await {
            Ok(children) => children.names,
            Err(error) if error.is_no_node() => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let items = names.iter().filter(|name| is_queue_item(name));
        let mut items: Vec<_> = items
            .filter_map(|name| Some((name, strip_sequence(name)?)))
            .collect();
        items.sort_unstable_by_key(|(name, prefix)| &name[prefix.len()..]);
        let mut moved = 0;
        let mut claimed = 0;
        for (name, prefix) in items {
            match move_back(client, path, name, prefix).await {
                Ok(Fate::Moved) => moved += 1,
                Ok(Fate::Claimed) => claimed += 1,
                Ok(Fate::Gone) => {}
                Err(failure) => {
                    let note = format!("{moved} put back; it is safe to rerun the command");
                    return Err(failure.with_note(note));
                }
            }
        }
        Ok(output.print(&view::Retried {
            path,
            moved,
            claimed,
        })?)
    }
}

/// Moves the dead letter `name` to the queue at `path`, under `prefix` and a new sequence number.
async fn move_back(client: &Client, path: &str, name: &str, prefix: &str) -> Result<Fate, Failure> {
    let letter = format!("{path}{DEAD_LETTERS_SUFFIX}/{name}");
    let item = format!("{path}/{prefix}");
    let lock_path = format!("{path}{DEAD_LETTERS_SUFFIX}{CLAIMS_SUFFIX}");
    let claim = format!("{lock_path}/{name}");
    let is_simple = prefix == SIMPLE_PREFIX;
    let mut lost_replies = 0;
    loop {
        let reads = tokio::try_join!(
            client.get_data(&letter).send(),
            client.get_acl(&letter).send(),
            client.exists(&lock_path).send()
        );
        let (node, acl, locks) = match reads {
            Err(error) if error.is_no_node() && lost_replies > 0 => return Ok(Fate::Moved),
            Err(error) if error.is_no_node() => return Ok(Fate::Gone),
            reads => reads?,
        };
        if acl.acl.iter().any(is_masked) {
            return Err(Failure::new(format!(
                "{letter}: the server masks the node's ACL, so it cannot be kept; authenticate \
                 with --auth as a user who has ADMIN permission on the node"
            )));
        }
        let mut data = node.data;
        let mut multi = client.multi();
        multi.delete(&letter).version(node.stat.version);
        if !is_simple {
            // Creating the claim, or its missing parent, proves that no consumer holds it.
            let proof = if locks.is_some() { &claim } else { &lock_path };
            multi.create(proof, "");
            multi.delete(proof);
            data.truncate(len_without_history(&data).unwrap_or(data.len()));
        }
        let create = multi.create(&item, data).acl(acl.acl);
        let _ = create.mode(CreateMode::PersistentSequential);
        let Err(error) = multi.commit().await.map_err(Error::from) else {
            return Ok(Fate::Moved);
        };
        let failed_at = |path: &str| error.path() == Some(path);
        let is_outdated = error.is_no_node()
            || error.is_bad_version()
            || error.is_node_exists() && failed_at(&lock_path);
        if error.is_node_exists() && failed_at(&claim) {
            return Ok(Fate::Claimed);
        } else if error.is_no_node() && failed_at(&item) {
            create_queue(client, path).await?;
        } else if error.is_temporary() && lost_replies < MAX_LOST_REPLIES {
            lost_replies += 1;
        } else if !is_outdated {
            return Err(error.into());
        }
    }
}

async fn create_queue(client: &Client, path: &str) -> Result<(), Error> {
    match client.create(path, "").idempotent().await {
        Err(error) if !error.is_node_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the length of an item node without its record of failed deliveries, if it has one.
///
/// Failures among the dead letters must not count toward the delivery limit of their queue.
fn len_without_history(data: &[u8]) -> Option<usize> {
    let mut rest = data.strip_prefix(b"\0\x01\0\x01")?;
    while let Some(item) = rest.strip_prefix(b"\x01") {
        let (len, payload) = item.split_first_chunk()?;
        rest = payload.get(u32::from_be_bytes(*len) as usize..)?;
    }
    let history = rest.strip_prefix(b"\x02")?;
    history
        .starts_with(b"RDLV")
        .then(|| data.len() - history.len())
}
