//! The `cp` command, which works like `export` followed by `import` but needs no intermediate file.

use super::overlap::{Location, check_no_overlap};
use super::sequence::keeps_sequence;
use super::writer::{WriteOptions, Writer};
use super::{count_nodes, read_records};
use crate::command::nodes::target_ensemble::TargetEnsemble;
use crate::command::nodes::walk::Walk;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::progress::Progress;
use crate::session::Session;
use clap::Args;

/// Copy a node or subtree
///
/// Copies data and ACLs. Destination nodes that are already identical are left unchanged. If a
/// destination node differs, the copy fails unless --overwrite is given. Writes are pipelined, so
/// nodes after the one that failed may already have been written. The error reports how many nodes
/// were written, and it is safe to rerun the copy.
///
/// /zookeeper is skipped. Ephemeral nodes are skipped because they belong to a session. Nodes that
/// exist only at the destination are kept; use diff to list them. With -r, each sequence counter is
/// advanced to the source's, and an ACL that would deny the rest of the copy is set last.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk cp -r /app --to zk9:2181"
)]
pub(crate) struct Copy {
    /// Source path
    from: String,
    /// Destination path (defaults to FROM if --to is given)
    ///
    /// Missing parents are created.
    #[arg(required_unless_present = "others")]
    to: Option<String>,
    /// Also copy all descendants
    #[arg(short, visible_short_alias = 'R', long)]
    recursive: bool,
    #[command(flatten)]
    others: TargetEnsemble,
    #[command(flatten)]
    options: WriteOptions,
}

impl Copy {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let copy = async |target: Option<&Session>| self.copy(session, target, output).await;
        self.others.run(session, copy).await
    }

    async fn copy(
        &self,
        session: &Session,
        target_session: Option<&Session>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let (client, from) = (session.client()?, self.from.as_str());
        let to = self.to.as_deref().unwrap_or(from);
        if to != "/" && to.ends_with('/') {
            // Reject a trailing slash. Users of Unix `cp` would expect a copy under that node, but
            // this command would overwrite the node itself.
            let message = "the destination must be the full path of the copy, without a trailing /";
            return Err(Failure::usage(format!("{to}: {message}")));
        }
        let target = target_session.unwrap_or(session);
        let mut writer = Writer::new(target, to, self.options)?;
        let (source, destination) = (Location::new(session, from)?, Location::new(target, to)?);
        let checked = check_no_overlap(
            &source,
            &destination,
            self.recursive,
            target_session.is_some(),
        )
        .await;
        checked.map_err(|failure| failure.with_note(writer.summary.progress_note()))?;
        writer.counters.is_root_sequential = keeps_sequence(client, from, to).await?;
        let (total, max_depth) = if self.recursive {
            (count_nodes(client, from).await, None)
        } else {
            (Some(1), Some(0))
        };
        let progress = Progress::new(total, output.quiet, false);
        let mut walk = Walk::new(client, from).max_depth(max_depth);
        walk = walk.skip_system_nodes(session.chroot()?.as_deref());
        let blame_target = |failure: Failure| match target_session {
            Some(target_session) => failure.for_target(target_session.create_chroot_command()),
            None => failure,
        };
        let copied = async {
            loop {
                let nodes = walk.next_batch().await?;
                if nodes.is_empty() {
                    return Ok(());
                }
                let records = read_records(client, from, &nodes).await?;
                let mut records: Vec<_> = records.into_iter().flatten().collect();
                if let (false, [record]) = (self.recursive, &mut records[..]) {
                    // The counter belongs to the children, which stay behind.
                    record.next_sequence = None;
                    record.is_last = true;
                }
                writer.write(records).await.map_err(blame_target)?;
                progress.add(nodes.len());
            }
        };
        let result = copied.await;
        drop(progress);
        writer.finish(result, output, blame_target).await
    }
}
