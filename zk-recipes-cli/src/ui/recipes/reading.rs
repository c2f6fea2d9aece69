//! One refresh of the recipes that the scan has found.

use std::pin::pin;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use zk_client::{Client, Error, ErrorKind, ZPathBuf};
use zk_recipes::inspect::{Participant, RecipeKind};

use super::MAX_LOCK_BYTES;
use super::discovery::Discovery;
use super::report::{Recipe, Report, Row, RowBudget, coverage_json, cycle_json};
use crate::failure::Failure;
use crate::inspect::coverage::Coverage;
use crate::inspect::deadlock::WaitGraph;
use crate::inspect::layout::{self, Layout};
use crate::inspect::occupancy::{self, OwnedNode};
use crate::inspect::scan::Names;
use crate::inspect::status::Status;
use crate::inspect::{self, LockRead, MAX_ROWS, child_path, if_readable};
use crate::output::view::RecipeStatus;
use crate::ui::load::{Cost, millis};

const MAX_CYCLES: usize = 20;
const MAX_CONCURRENT_LOCKS: usize = 8;
/// The number of children above which a queue is not listed to count its items.
const MAX_LISTED_ITEMS: i32 = 10_000;
/// The size above which a double barrier is not read, since its members' data is read at once.
const MAX_BARRIER_MEMBERS: usize = 2_000;
const MAX_BARRIER_BYTES: usize = 8 << 20;
const MAX_CONCURRENT_STATS: usize = 64;

/// The state of one refresh, which reads one large recipe at a time to limit its memory use.
struct Reading<'a> {
    client: &'a Client,
    recipes: Vec<Recipe>,
    graph: WaitGraph,
    coverage: Coverage,
    budget: RowBudget,
    cost: &'a mut Cost,
}

pub(super) async fn read_all(
    client: &Client,
    discovery: &Discovery,
    barriers: &[ZPathBuf],
    cost: &mut Cost,
) -> Report {
    let found = discovery.recipes();
    let mut reading = Reading {
        client,
        recipes: Vec::new(),
        graph: WaitGraph::default(),
        coverage: discovery.coverage(),
        budget: RowBudget::new(found.len()),
        cost,
    };
    let is_lock = |(_, layout): &&_| matches!(layout, Layout::Contenders | Layout::Leases);
    let (locks, others): (Vec<_>, Vec<_>) = found.iter().partition(is_lock);
    let read = async |(path, _): &(String, _)| {
        (
            path.clone(),
            inspect::read_lock(client, path, MAX_LOCK_BYTES).await,
        )
    };
    let limit = if discovery.has_long_names {
        1
    } else {
        MAX_CONCURRENT_LOCKS
    };
    let mut locks = stream::iter(locks).map(read).buffered(limit);
    let mut failure = None;
    while let Some((path, lock)) = locks.next().await {
        match lock {
            Ok(lock) => reading.add_lock(&path, lock),
            Err(error) => reading.add_unreadable(&path, failure.insert(error.into())),
        }
    }
    let others = (others.iter()).map(|(path, layout)| (path.as_str(), Some(*layout)));
    for (path, layout) in others.chain(barriers.iter().map(|path| (path.as_str(), None))) {
        if let Err(failure) = reading.add_other(path, layout).await {
            reading.add_unreadable(path, &failure);
        }
    }
    reading.finish(discovery, failure).await
}

impl Reading<'_> {
    /// Checks for deadlocks, and completes the report. `failure` is why a lock was not read.
    async fn finish(mut self, discovery: &Discovery, mut failure: Option<Failure>) -> Report {
        let confirmed = inspect::confirm_waits(self.client, &self.graph, None, &mut self.coverage);
        let waits = confirmed.await.unwrap_or_else(|error| {
            failure = Some(error);
            WaitGraph::default()
        });
        let cycles = waits.cycles(None);
        let blocked = waits.blocked_paths(&cycles);
        self.coverage.too_large += cycles.len().saturating_sub(MAX_CYCLES);
        let cycles = |is_uncertain| {
            let cycles = cycles.iter().take(MAX_CYCLES);
            cycles
                .filter(|cycle| cycle.is_uncertain == is_uncertain)
                .map(cycle_json)
                .collect()
        };
        let mut scan = coverage_json(&self.coverage);
        scan["age_ms"] = millis(discovery.started_at.elapsed()).into();
        scan["previous_nodes"] = discovery.previous_nodes.into();
        scan["is_complete"] = (self.coverage.is_complete() && failure.is_none()).into();
        self.recipes.sort_by(|a, b| a.path.cmp(&b.path));
        Report {
            recipes: self.recipes,
            deadlocks: cycles(false),
            uncertain_cycles: cycles(true),
            blocked_paths: blocked.into_iter().map(str::to_owned).collect(),
            scan,
            error: failure
                .map(|failure| format!("failed to check for deadlocks: {}", failure.message())),
            reconnects: self.client.health().reconnects,
        }
    }

    fn add(&mut self, path: &str, fields: Value, rows: Vec<Row>) {
        let path = path.to_owned();
        self.recipes.push(Recipe { path, fields, rows });
    }

    fn add_unreadable(&mut self, path: &str, failure: &Failure) {
        let fields = json!({ "kind": "unreadable", "error": failure.message() });
        self.add(path, fields, Vec::new());
    }

    fn add_crowded(&mut self, path: &str, nodes: usize) {
        self.coverage.too_large += 1;
        let fields = json!({ "kind": "crowded", "count": nodes });
        self.add(path, fields, Vec::new());
    }

    fn add_lock(&mut self, path: &str, lock: LockRead) {
        self.cost.add_requests(6);
        let contenders = match lock {
            LockRead::Read(contenders) => contenders,
            LockRead::TooLarge(nodes) => return self.add_crowded(path, nodes),
        };
        self.cost
            .add_names(&Names::new(&contenders.foreign_children));
        for (kind, participants) in &contenders.by_recipe {
            let listings = if *kind == RecipeKind::Semaphore { 4 } else { 1 };
            self.cost.add_requests(listings + 2 * participants.len());
            let bytes = |one: &Participant| one.data.len() + one.path.as_str().len();
            self.cost.add_bytes(participants.iter().map(bytes).sum());
            let (holders, waiters): (Vec<_>, Vec<_>) =
                participants.iter().partition(|one| one.is_holder());
            let fields = json!({
                "kind": kind.to_string(),
                "holders": holders.len(),
                "count": participants.len(),
            });
            let is_shared = inspect::is_shared(*kind, participants);
            let rows = holders.into_iter().chain(waiters);
            let rows = self
                .budget
                .take(rows.map(|one| Row::contender(one, is_shared)));
            self.add(path, fields, rows);
        }
        if contenders.by_recipe.is_empty() {
            let kind = if contenders.is_changing {
                "busy"
            } else {
                "idle"
            };
            self.add(path, json!({ "kind": kind }), Vec::new());
        }
        self.graph.add(&contenders, &mut self.coverage);
    }

    /// Reads the recipe at `path`, which is not a lock. A plain barrier has no `layout`.
    async fn add_other(&mut self, path: &str, layout: Option<Layout>) -> Result<(), Failure> {
        match layout {
            Some(Layout::Contenders | Layout::Leases) => unreachable!("see `add_lock`"),
            Some(layout @ (Layout::Queue | Layout::LockingQueue)) => {
                self.add_queue(path, layout).await?;
            }
            Some(layout @ (Layout::Job | Layout::Partitions)) => {
                self.add_status(path, layout).await?;
            }
            Some(Layout::DoubleBarrier) => self.add_double_barrier(path).await?,
            Some(Layout::Service) => self.add_service(path).await?,
            None => {
                self.cost.add_requests(1);
                let is_set = self.client.exists(path).await?.is_some();
                let fields = json!({ "kind": "barrier", "is_set": is_set });
                self.add(path, fields, Vec::new());
            }
        }
        Ok(())
    }

    async fn add_status(&mut self, path: &str, layout: Layout) -> Result<(), Failure> {
        let status = Status::read(self.client, path, layout).await?;
        self.cost.add_requests(match &status {
            Status::Job(job) => 5 + job.replicas.len(),
            Status::Partitions(group) => 4 + 2 * (group.shares.len() + group.partitions),
        });
        let summary = RecipeStatus(path, status).summary();
        let fields = json!({
            "kind": summary.kind,
            "warnings": summary.warnings,
            "facts": summary.facts,
            "count": summary.rows.len(),
        });
        let rows = self.budget.take(summary.rows.into_iter().map(Row::Summary));
        self.add(path, fields, rows);
        Ok(())
    }

    async fn add_queue(&mut self, path: &str, layout: Layout) -> Result<(), Error> {
        let [items, claims] = layout::queue_paths(path, layout);
        let (depth, is_exact) = self.count_items(&items).await?.unwrap_or((0, true));
        let claims = if_readable(self.count_items(&claims).await)?;
        let claimed = claims.flatten().filter(|(_, is_exact)| *is_exact);
        let claimed = claimed.map(|(count, _)| count);
        let mut fields =
            json!({ "kind": "queue", "depth": depth, "is_exact": is_exact, "claimed": claimed });
        if layout == Layout::Queue {
            let dead_letter_path = format!("{path}{}", layout::DEAD_LETTERS_SUFFIX);
            let dead_letters = if_readable(self.count_items(&dead_letter_path).await)?;
            fields["dead_letters"] = dead_letters.flatten().map(|(count, _)| count).into();
            fields["dead_letter_path"] = dead_letter_path.into();
        }
        self.add(path, fields, Vec::new());
        Ok(())
    }

    /// Returns the number of items at `path`, and whether it is exact rather than an upper bound.
    async fn count_items(&mut self, path: &str) -> Result<Option<(usize, bool)>, Error> {
        self.cost.add_requests(1);
        let Some(stat) = self.client.exists(path).await? else {
            return Ok(None);
        };
        let upper_bound = (stat.num_children.unsigned_abs() as usize, false);
        if stat.num_children > MAX_LISTED_ITEMS {
            return Ok(Some(upper_bound));
        }
        Ok(Some(match self.list(path).await {
            Err(error) if matches!(error.kind(), ErrorKind::ReplyTooLarge { .. }) => upper_bound,
            names => (layout::queue_items(&names?).count(), true),
        }))
    }

    async fn add_double_barrier(&mut self, path: &str) -> Result<(), Failure> {
        let names = self.list(path).await?;
        if names.count() > MAX_BARRIER_MEMBERS
            || self.data_bytes(path, &names).await? > MAX_BARRIER_BYTES
        {
            self.add_crowded(path, names.count());
            return Ok(());
        }
        self.cost.add_requests(2 + names.count());
        let barrier = occupancy::read_barrier(self.client, path, &names).await?;
        let fields = json!({
            "kind": "double barrier",
            "is_open": barrier.round.is_open(),
            "count": barrier.members.count,
        });
        let members = barrier.members.rows.into_iter();
        let rows = self.budget.take(members.map(|one| Row::member(path, one)));
        self.add(path, fields, rows);
        Ok(())
    }

    /// Returns the size of the data of the children `names`, and adds the cost of reading it.
    async fn data_bytes(&mut self, path: &str, names: &Names) -> Result<usize, Error> {
        let stats = stream::iter(names.iter())
            .map(async |name| if_readable(self.client.exists(child_path(path, name)).await));
        let stats: Vec<_> = stats.buffered(MAX_CONCURRENT_STATS).try_collect().await?;
        let stats = stats.into_iter().flatten().flatten();
        let bytes = stats.map(|stat| stat.data_length.unsigned_abs() as usize);
        let bytes = bytes.sum::<usize>();
        self.cost.add_requests(names.count());
        self.cost.add_bytes(bytes.min(MAX_BARRIER_BYTES));
        Ok(bytes)
    }

    async fn add_service(&mut self, path: &str) -> Result<(), Error> {
        let names = self.list(path).await?;
        let first = names.iter().take(MAX_ROWS);
        let mut reads = pin!(occupancy::read_children(self.client, path, first));
        let mut rows = Vec::new();
        while let Some((name, node)) = reads.try_next().await? {
            self.cost.add_requests(1);
            let Some(node) = node else {
                continue;
            };
            self.cost.add_bytes(node.data.len());
            let row = Row::instance(path, OwnedNode::new(name, &node), &node.data);
            if !self.budget.push(&mut rows, row) {
                break;
            }
        }
        let fields = json!({ "kind": "service", "count": names.count() });
        self.add(path, fields, rows);
        Ok(())
    }

    /// Lists the children of `path`. A missing node has none.
    async fn list(&mut self, path: &str) -> Result<Names, Error> {
        self.cost.add_requests(1);
        let names = match Names::read(self.client, path).await {
            Err(error) if error.is_no_node() => Names::default(),
            names => names?,
        };
        self.cost.add_names(&names);
        Ok(names)
    }
}
