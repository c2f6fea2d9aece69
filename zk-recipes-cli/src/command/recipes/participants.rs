//! The `participants` and `explain` commands, which show the holders and waiters of a lock.
//!
//! They recognize locks created by zk-recipes, Curator and kazoo.

use std::time::Duration;

use clap::Args;
use zk_recipes::inspect::Contenders;

use crate::failure::Failure;
use crate::inspect::occupancy::Occupancy;
use crate::inspect::status::{Status, read_children, recognize};
use crate::inspect::{self, DeadlockCheck, DeadlockSearch, LockRead, MAX_LOCK_BYTES, MAX_ROWS};
use crate::output::progress::Progress;
use crate::output::{Output, view};
use crate::session::Session;
use crate::values::parse_duration;

/// List the holders and waiters of a lock
///
/// Prints one line per participant, in order of arrival, with these tab-separated fields: "holds"
/// or "waits", node name, owner data (an address by default), session ID and age. Also works with
/// Curator's locks and latches, and with kazoo's locks.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk participants /locks/report"
)]
pub(crate) struct Participants {
    /// Path of the lock
    path: String,
}

impl Participants {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let contenders = Contenders::read(session.client()?, &self.path).await?;
        if contenders.is_changing && contenders.by_recipe.is_empty() {
            let cause = "the participants leave faster than they can be read; try again";
            return Err(Failure::new(format!("{}: {cause}", self.path)));
        }
        Ok(output.print(&view::Participants(&contenders))?)
    }
}

/// Explain the state of a lock, a barrier, a queue, a job or a partitioned group
///
/// For a double barrier, shows its members and whether the round is open. For a plain barrier,
/// shows whether its node exists. For a queue, shows its length and the claims under PATH-locks.
///
/// For a job, shows its schedule, next run and recent runs. For a group, shows its members, their
/// shares, and unowned or failing partitions. For their parent, shows one line for each.
///
/// For a lock, shows who holds it and what each waiter is blocked on.
/// Also lists child nodes that are not part of the lock. Works with Curator's locks and latches,
/// and with kazoo's locks and semaphores.
///
/// If the lock has waiters, searches the tree outward from it for sessions that wait for each other
/// and block a holder. Reports a possible deadlock, no deadlock, or an unknown result if it could
/// not read the whole tree.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk explain /locks/report")]
pub(crate) struct Explain {
    /// Path of the recipe
    path: String,
    /// Do not scan the tree for deadlocks
    #[arg(long)]
    no_scan: bool,
    /// How long to scan the tree for deadlocks
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "30s")]
    #[arg(conflicts_with = "no_scan")]
    scan_timeout: Duration,
}

impl Explain {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let client = session.scan_client()?;
        let lock = inspect::read_lock(client, &self.path, MAX_LOCK_BYTES).await?;
        let may_be_other_recipe = match &lock {
            LockRead::Read(lock) => {
                lock.by_recipe.is_empty() && !lock.is_changing && !lock.foreign_children.is_empty()
            }
            // A long queue has more children than any lock that can be read.
            LockRead::TooLarge(_) => true,
        };
        if may_be_other_recipe && let Some(occupancy) = Occupancy::read(client, &self.path).await? {
            let path = &self.path;
            return Ok(output.print(&view::OccupancyReport { path, occupancy })?);
        }
        let contenders = match lock {
            LockRead::Read(contenders) => contenders,
            LockRead::TooLarge(nodes) => {
                return Err(Failure::new(format!(
                    "{}: {nodes} children are too many to explain; use `participants` or `ls`",
                    self.path
                )));
            }
        };
        if contenders.by_recipe.is_empty()
            && let Some(layout) = recognize(client, &self.path).await?
        {
            let status = Status::read(client, &self.path, layout).await?;
            return Ok(output.print(&view::RecipeStatus(&self.path, status))?);
        }
        let is_empty = contenders.by_recipe.is_empty() && contenders.foreign_children.is_empty();
        // A missing node means either a mistyped path or a lock that has not been used yet.
        let stat = if is_empty {
            client.exists(&self.path).await?
        } else {
            None
        };
        let is_missing = is_empty && stat.is_none();
        let is_childless =
            !contenders.is_changing && stat.is_some_and(|stat| stat.num_children == 0);
        let mut participants = contenders.by_recipe.iter().flat_map(|(_, queue)| queue);
        let should_scan = !self.no_scan && participants.any(|one| !one.is_holder());
        let search = should_scan.then(|| DeadlockSearch::new(&contenders));
        let mut explanation = view::Explanation {
            omitted: 0,
            contenders,
            is_missing,
            is_childless,
            check: None,
        };
        let Contenders {
            by_recipe,
            foreign_children,
            ..
        } = &mut explanation.contenders;
        for (_, queue) in &mut *by_recipe {
            explanation.omitted += truncate(queue);
        }
        explanation.omitted += truncate(foreign_children);
        if by_recipe.is_empty() {
            let recipes = read_children(client, &self.path, foreign_children).await?;
            if !recipes.is_empty() {
                let (paths, statuses): (Vec<_>, Vec<_>) = recipes.into_iter().unzip();
                let recipes = paths.iter().zip(statuses);
                let recipes = recipes.map(|(path, status)| Ok(view::RecipeStatus(path, status?)));
                return Ok(output.print(&view::RecipeList {
                    path: &self.path,
                    recipes: recipes.collect(),
                    others: foreign_children.len() + explanation.omitted,
                })?);
            }
        }
        // Show the holder at once, because the scan can take a while.
        if !output.is_json() {
            output.print(&explanation)?;
        }
        if let Some(search) = search {
            let progress = Progress::new(None, output.quiet, false);
            let check = search.run(client, self.scan_timeout, |nodes| progress.add(nodes));
            explanation.check = Some(DeadlockCheck {
                chroot: session.chroot()?,
                ..check.await?
            });
        }
        match &explanation.check {
            _ if output.is_json() => output.print(&explanation)?,
            Some(check) => output.print(check)?,
            None => {}
        }
        Ok(())
    }
}

/// Keeps the first [`MAX_ROWS`] rows, and returns the number of the others.
fn truncate<T>(rows: &mut Vec<T>) -> usize {
    let omitted = rows.len().saturating_sub(MAX_ROWS);
    rows.truncate(MAX_ROWS);
    rows.shrink_to_fit();
    omitted
}
