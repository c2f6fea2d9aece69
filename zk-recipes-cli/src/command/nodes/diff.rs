//! The `diff` command, which compares two subtrees.
//!
//! The two trees are traversed in lockstep, so neither has to fit in memory.

use std::cmp::Ordering;

use clap::Args;
use zk_client::{Client, ErrorCode};

use super::target_ensemble::TargetEnsemble;
use super::transfer::{Record, join_path, read_records, relative_path};
use super::walk::{MAX_BATCH_BYTES, MAX_BATCH_NODES, Node, Walk};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::view::{Difference, DifferenceKind};
use crate::session::Session;

/// Compare two subtrees, optionally across ensembles
///
/// Prints differences in data and ACLs in the style of diff -ru. A node that exists on only one
/// side is reported without its descendants. With -q, only reports which nodes differ. /zookeeper
/// is always skipped, and ephemeral nodes are skipped unless --ephemeral is given.
///
/// Exit status: 0 if the trees are identical, 1 if they differ, 2 if a node could not be read.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk diff /app --to zk9:2181"
)]
pub(crate) struct Diff {
    /// Root of the first subtree
    first: String,
    /// Root of the second subtree (defaults to FIRST if --to is given)
    #[arg(required_unless_present = "others")]
    second: Option<String>,
    #[command(flatten)]
    target: TargetEnsemble,
    /// Include ephemeral nodes
    #[arg(long)]
    ephemeral: bool,
}

/// Exit status when the trees differ.
const EXIT_DIFFERENT: u8 = 1;

impl Diff {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let compare = async |target: Option<&Session>| self.compare(session, target, output).await;
        let result = self.target.run(session, compare).await;
        result.map_err(Failure::with_trouble_status)
    }

    async fn compare(
        &self,
        session: &Session,
        target: Option<&Session>,
        output: &Output,
    ) -> Result<u8, Failure> {
        let second = self.second.as_ref().unwrap_or(&self.first);
        let mut walk = PairedWalk {
            sides: [
                Side::new(session, &self.first, false)?,
                Side::new(target.unwrap_or(session), second, target.is_some())?,
            ],
            peeked: [None, None],
            include_ephemeral: self.ephemeral,
        };
        tokio::try_join!(walk.sides[0].sync(), walk.sides[1].sync())?;
        let mut status = 0;
        loop {
            let (mut steps, mut bytes) = (Vec::new(), 0);
            while steps.len() < MAX_BATCH_NODES
                && bytes < MAX_BATCH_BYTES
                && let Some(step) = walk.step().await?
            {
                if let Step::Both(nodes) = &step {
                    bytes += nodes.iter().map(Node::data_len).sum::<usize>();
                }
                steps.push(step);
            }
            if steps.is_empty() {
                return Ok(status);
            }
            if print_differences(&walk.sides, &steps, output).await? {
                status = EXIT_DIFFERENT;
            }
        }
    }
}

/// Prints the differences found in `steps`. Returns `true` if there were any.
async fn print_differences(
    sides: &[Side<'_>; 2],
    steps: &[Step],
    output: &Output,
) -> Result<bool, Failure> {
    let nodes_on = |side: usize| {
        steps.iter().filter_map(move |step| match step {
            Step::Both(nodes) => Some(&nodes[side]),
            Step::Only(..) => None,
        })
    };
    let (first, second) = tokio::try_join!(
        sides[0].read_records(nodes_on(0)),
        sides[1].read_records(nodes_on(1))
    )?;
    let mut pairs = first.iter().zip(&second);
    let mut found = Vec::new();
    for step in steps {
        let (path, differences) = match step {
            Step::Only(side, node) => {
                let path = relative_path(sides[*side].root, &node.path);
                (path, vec![DifferenceKind::Only(*side)])
            }
            Step::Both([node, _]) => {
                let mut differences = Vec::new();
                // Either node may have been deleted since the walk visited it.
                if let Some((Some(left), Some(right))) = pairs.next() {
                    if left.data != right.data {
                        differences.push(DifferenceKind::Data([&left.data, &right.data]));
                    } else if left.is_null != right.is_null && node.depth > 0 {
                        // As in `cp`, a root may have been created only to hold the copy.
                        let side = usize::from(right.is_null == Some(true));
                        differences.push(DifferenceKind::Null(side));
                    }
                    if left.acl != right.acl {
                        differences.push(DifferenceKind::Acl([&left.acl, &right.acl]));
                    }
                }
                (relative_path(sides[0].root, &node.path), differences)
            }
        };
        found.extend(differences.into_iter().map(|kind| Difference {
            path,
            names: [sides[0].display_name(path), sides[1].display_name(path)],
            kind,
            is_brief: output.quiet,
        }));
    }
    output.print_all(&found).await?;
    Ok(!found.is_empty())
}

/// One of the two trees being compared.
struct Side<'a> {
    session: &'a Session,
    client: &'a Client,
    root: &'a str,
    walk: Walk<'a>,
    /// Whether this tree is on the `--to` ensemble.
    is_on_target: bool,
}

impl<'a> Side<'a> {
    fn new(session: &'a Session, root: &'a str, is_on_target: bool) -> Result<Self, Failure> {
        let client = session.client()?;
        let walk = Walk::new(client, root).skip_system_nodes(session.chroot()?.as_deref());
        Ok(Self {
            session,
            client,
            root,
            walk,
            is_on_target,
        })
    }

    /// Waits for the server to catch up with the leader.
    ///
    /// A lagging server could show spurious differences, for example right after a copy.
    async fn sync(&self) -> Result<(), Failure> {
        match self.client.sync(self.root).await {
            // A read-only server cannot sync, and the user accepted stale reads with `--read-only`.
            Err(error) if error.code() == Some(ErrorCode::NOT_READ_ONLY) => Ok(()),
            synced => synced.map_err(|error| self.contextualize(error.into())),
        }
    }

    async fn next(&mut self) -> Result<Option<Node>, Failure> {
        let next = self.walk.next().await;
        next.map_err(|failure| self.contextualize(failure))
    }

    async fn read_records(
        &self,
        nodes: impl Iterator<Item = &Node>,
    ) -> Result<Vec<Option<Record>>, Failure> {
        let records = read_records(self.client, self.root, nodes).await;
        records.map_err(|failure| self.contextualize(failure))
    }

    fn contextualize(&self, failure: Failure) -> Failure {
        if self.is_on_target {
            failure.for_target(self.session.create_chroot_command())
        } else {
            failure
        }
    }

    /// Returns the segments of the node's path relative to the root of the tree.
    fn path_segments<'b>(&self, node: &'b Node) -> impl Iterator<Item = &'b str> + use<'b> {
        relative_path(self.root, &node.path).split('/')
    }

    /// Returns a node's full path for display. Paths on the `--to` ensemble are prefixed with its
    /// connect string.
    fn display_name(&self, relative_path: &str) -> String {
        let servers = self.session.settings().servers;
        let servers = servers.filter(|_| self.is_on_target);
        let path = join_path(self.root, relative_path);
        servers.map_or_else(|| path.clone(), |servers| format!("{servers}{path}"))
    }
}

/// The next item in the merged traversal of both trees.
enum Step {
    /// A node that exists in only one tree. The index is 0 for the first tree and 1 for the second.
    Only(usize, Node),
    Both([Node; 2]),
}

struct PairedWalk<'a> {
    sides: [Side<'a>; 2],
    /// The next node of each tree, if it has been fetched but not yet compared.
    peeked: [Option<Node>; 2],
    include_ephemeral: bool,
}

impl PairedWalk<'_> {
    /// Returns the next step, or `None` once both trees are exhausted.
    async fn step(&mut self) -> Result<Option<Step>, Failure> {
        for (side, peeked) in self.sides.iter_mut().zip(&mut self.peeked) {
            while peeked.is_none()
                && let Some(node) = side.next().await?
            {
                // The roots are always compared, even if they are ephemeral.
                let is_compared = self.include_ephemeral || node.depth == 0 || !node.is_ephemeral();
                *peeked = is_compared.then_some(node);
            }
        }
        let [first, second] = &self.sides;
        let (only_side, node) = match std::mem::take(&mut self.peeked) {
            [None, None] => return Ok(None),
            [Some(left), None] => (0, left),
            [None, Some(right)] => (1, right),
            // Compare paths segment by segment, which matches the pre-order of the traversal.
            [Some(left), Some(right)] => {
                match first.path_segments(&left).cmp(second.path_segments(&right)) {
                    Ordering::Equal => return Ok(Some(Step::Both([left, right]))),
                    Ordering::Less => {
                        self.peeked[1] = Some(right);
                        (0, left)
                    }
                    Ordering::Greater => {
                        self.peeked[0] = Some(left);
                        (1, right)
                    }
                }
            }
        };
        self.sides[only_side].walk.skip_subtree(node.depth);
        Ok(Some(Step::Only(only_side, node)))
    }
}
