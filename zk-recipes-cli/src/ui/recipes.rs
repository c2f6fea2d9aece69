//! The data behind the recipes view.
//!
//! Each refresh advances a scan for recipes by a limited amount, and reads the recipes found so
//! far. The more the reads cost, the less often they run.

use std::convert::Infallible;
use std::mem;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use zk_client::{Client, Error, ErrorKind, NodeData, Stat, ZPathBuf};
use zk_recipes::discovery::ServiceInstance;
use zk_recipes::inspect::{Participant, RecipeKind};

use super::load::{Cost, Feed, REFRESH_INTERVAL, millis};
use crate::failure::Failure;
use crate::inspect::deadlock::{Cycle, Party, WaitGraph};
use crate::inspect::layout::{self, Layout, Recipes, Sample};
use crate::inspect::scan::{Coverage, Listing, Names, Scan};
use crate::inspect::status::{self, Status};
use crate::inspect::{self, LockRead, child_path, if_readable, label, participant_label};
use crate::output::view::RecipeStatus;

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of nodes whose data is read concurrently.
const MAX_CONCURRENT_READS: usize = 4;
/// The maximum number of recipes that a scan keeps. As many again may be locks with waiters.
const MAX_RECIPES: usize = 500;
/// The maximum length of the path of a recipe, or of a row's link.
const MAX_PATH_BYTES: usize = 1 << 10;
/// The maximum number of participants, instances or waits shown per recipe or cycle.
const MAX_ROWS: usize = 50;
/// The maximum number of rows in a report, which the recipes share equally.
const MAX_TOTAL_ROWS: usize = 3_000;
const MAX_CYCLES: usize = 20;
/// The size above which a node's data is not fetched to recognize a recipe.
const MAX_SAMPLE_BYTES: i32 = 64 << 10;
/// The size above which a lock is not read, since that would delay every refresh.
const MAX_LOCK_BYTES: usize = 1_300_000;
const MAX_CONCURRENT_LOCKS: usize = 8;
/// The length of a name above which even a lock with few children is large.
const LONG_NAME_BYTES: usize = 1 << 10;
/// The number of children above which a queue is not listed to count its items.
const MAX_LISTED_ITEMS: i32 = 10_000;

/// Refreshes `feed` whenever a tab requests it.
pub(super) async fn publish(client: &Client, barriers: &[ZPathBuf], feed: &Feed) -> Infallible {
    let mut discovery = Discovery::new();
    let mut interval = REFRESH_INTERVAL;
    loop {
        feed.wait_for_demand().await;
        let mut scan_cost = Cost::default();
        if client.state().is_connected() {
            let scanned = discovery.advance(client, interval, &mut scan_cost).await;
            let mut cost = Cost::default();
            let mut report = read_all(client, &discovery, barriers, &mut cost).await;
            if let Err(error) = scanned {
                report["error"] = format!("failed to scan for recipes: {error}").into();
            }
            // During an outage, the last complete report is more useful than a list of errors.
            if client.state().is_connected() {
                feed.publish(&report);
            }
            interval = cost.pause().max(REFRESH_INTERVAL);
        }
        sleep(scan_cost.pause().max(interval)).await;
    }
}

/// A scan for recipes that starts over whenever it has finished.
struct Discovery {
    scan: Scan,
    started_at: Instant,
    found: Recipes,
    /// What the previous scan found, which is shown until this one has finished.
    previous: Recipes,
    previous_nodes: Option<usize>,
    /// Whether any scan has seen a long name.
    has_long_names: bool,
}

impl Discovery {
    fn new() -> Self {
        Self {
            scan: Scan::new("/"),
            started_at: Instant::now(),
            found: Recipes::new(),
            previous: Recipes::new(),
            previous_nodes: None,
            has_long_names: false,
        }
    }

    fn recipes(&self) -> Recipes {
        if self.scan.coverage.is_finished {
            layout::consolidate(&self.found)
        } else {
            layout::consolidate(&(&self.found | &self.previous))
        }
    }

    /// Scans until the load that is allowed in `budget` is used up.
    async fn advance(
        &mut self,
        client: &Client,
        budget: Duration,
        cost: &mut Cost,
    ) -> Result<(), Error> {
        if self.scan.coverage.is_finished && self.started_at.elapsed() >= MIN_SCAN_INTERVAL {
            *self = Self {
                previous: mem::take(&mut self.found),
                previous_nodes: Some(self.scan.coverage.nodes),
                has_long_names: self.has_long_names,
                ..Self::new()
            };
        }
        while !self.scan.coverage.is_finished && cost.pause() < budget {
            let listings = self.scan.next_batch(client).await?;
            cost.add_batch(&listings);
            if let Err(error) = self.recognize(client, &listings, cost).await {
                // The scan has moved past these nodes, so it could never be complete.
                self.previous = self.recipes();
                (self.scan, self.found) = (Scan::new("/"), Recipes::new());
                return Err(error);
            }
        }
        Ok(())
    }

    async fn recognize(
        &mut self,
        client: &Client,
        listings: &[Listing],
        cost: &mut Cost,
    ) -> Result<(), Error> {
        let is_internal =
            |path| layout::possible_owner(path).is_some_and(|owner| self.found.contains(&owner));
        let listings: Vec<_> = listings
            .iter()
            .filter(|listing| !is_internal(&listing.path))
            .collect();
        let samples = stream::iter(&listings).map(|listing| sample(client, listing));
        let samples: Vec<_> = samples.buffered(MAX_CONCURRENT_READS).try_collect().await?;
        for (Listing { path, names }, (layout, sample_cost)) in listings.iter().zip(samples) {
            cost.add_requests(sample_cost.requests());
            self.has_long_names |= names.iter().any(|name| name.len() > LONG_NAME_BYTES);
            if let Some(lock) = layout::find_lock(path, names) {
                let is_contended = layout::may_have_waiters(path, names);
                self.insert(lock, MAX_RECIPES * (1 + usize::from(is_contended)));
            }
            if let Some(layout) = layout {
                self.insert((path.clone(), layout), MAX_RECIPES);
            }
            // An idle recipe has no children to be recognized by. It must not crowd out others.
            if names.count() == 0 && self.found.len() < MAX_RECIPES / 2 {
                let known = self.previous.range((path.clone(), Layout::Contenders)..);
                (self.found).extend(known.take_while(|known| known.0 == *path).cloned());
            }
        }
        Ok(())
    }

    fn insert(&mut self, recipe: (String, Layout), limit: usize) {
        if self.found.len() < limit && recipe.0.len() <= MAX_PATH_BYTES {
            self.found.insert(recipe);
        } else {
            self.scan.coverage.too_large += 1;
        }
    }
}

/// Recognizes a recipe other than a lock from one of the children in `listing`.
async fn sample(client: &Client, listing: &Listing) -> Result<(Option<Layout>, Cost), Error> {
    let (Listing { path, names }, mut cost) = (listing, Cost::default());
    if status::MARKERS.iter().any(|name| names.contains(name)) {
        cost.add_requests(4);
        if let Some(layout) = status::recognize(client, path).await? {
            return Ok((Some(layout), cost));
        }
    }
    let Some(name) = layout::sample_name(names) else {
        return Ok((None, cost));
    };
    let child = child_path(path, name);
    cost.add_requests(1);
    let stat = if_readable(client.exists(&child).await)?.flatten();
    // Only the data tells a service instance from a barrier's member, however large it is.
    let node = match stat.map_or(0, |stat| stat.data_length) {
        0 => None,
        length if length > MAX_SAMPLE_BYTES && !layout::is_uuid(name) => None,
        _ => if_readable(client.get_data(&child).await)?,
    };
    cost.add_requests(usize::from(node.is_some()));
    let data = node.map(|node| node.data).unwrap_or_default();
    cost.add_bytes(data.len());
    let sample = stat.map(|stat| Sample {
        is_ephemeral: stat.ephemeral_owner.0 != 0,
        data: &data,
    });
    Ok((layout::from_sample(path, names, sample), cost))
}

/// The state of one refresh, which reads one large recipe at a time to limit its memory use.
struct Reading<'a> {
    recipes: Vec<Value>,
    graph: WaitGraph,
    coverage: Coverage,
    max_rows: usize,
    cost: &'a mut Cost,
}

async fn read_all(
    client: &Client,
    discovery: &Discovery,
    barriers: &[ZPathBuf],
    cost: &mut Cost,
) -> Value {
    let found = discovery.recipes();
    let mut reading = Reading {
        recipes: Vec::new(),
        graph: WaitGraph::default(),
        coverage: discovery.scan.coverage,
        max_rows: (MAX_TOTAL_ROWS / found.len().max(1)).clamp(1, MAX_ROWS),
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
    let mut error = None;
    while let Some((path, lock)) = locks.next().await {
        match lock {
            Ok(lock) => reading.add_lock(&path, lock),
            Err(failure) => {
                let message = Failure::from(failure).message().to_owned();
                error = Some(format!("failed to check for deadlocks: {message}"));
                reading.add(&path, json!({ "kind": "unreadable", "error": message }));
            }
        }
    }
    let others = (others.iter()).map(|(path, layout)| (path.as_str(), Some(*layout)));
    for (path, layout) in others.chain(barriers.iter().map(|path| (path.as_str(), None))) {
        let recipe = reading.read(client, path, layout).await;
        let unreadable = |error: Failure| json!({ "kind": "unreadable", "error": error.message() });
        reading.add(path, recipe.unwrap_or_else(unreadable));
    }
    (reading.recipes).sort_by(|a, b| a["path"].as_str().cmp(&b["path"].as_str()));
    let confirmed = inspect::confirm_cycles(client, &reading.graph, None, &mut reading.coverage);
    let cycles = confirmed.await.unwrap_or_else(|failure| {
        error = Some(format!(
            "failed to check for deadlocks: {}",
            failure.message()
        ));
        Vec::new()
    });
    reading.coverage.too_large += cycles.len().saturating_sub(MAX_CYCLES);
    let cycles = |is_uncertain| -> Value {
        let cycles = cycles.iter().take(MAX_CYCLES);
        cycles
            .filter(|cycle| cycle.is_uncertain == is_uncertain)
            .map(cycle_json)
            .collect()
    };
    let mut report = json!({
        "deadlocks": cycles(false),
        "uncertain_cycles": cycles(true),
        "scan": coverage_json(&reading.coverage),
        "error": error,
    });
    report["scan"]["age_ms"] = millis(discovery.started_at.elapsed()).into();
    report["scan"]["previous_nodes"] = discovery.previous_nodes.into();
    report["scan"]["is_complete"] = (reading.coverage.is_complete() && error.is_none()).into();
    report["recipes"] = reading.recipes.into();
    report
}

impl Reading<'_> {
    fn add(&mut self, path: &str, mut recipe: Value) {
        recipe["path"] = path.into();
        self.recipes.push(recipe);
    }

    /// Reads the recipe at `path`, which is not a lock. A plain barrier has no `layout`.
    async fn read(
        &mut self,
        client: &Client,
        path: &str,
        layout: Option<Layout>,
    ) -> Result<Value, Failure> {
        Ok(match layout {
            Some(Layout::Contenders | Layout::Leases) => unreachable!("see `add_lock`"),
            Some(Layout::LockingQueue) => self.locking_queue(client, path).await?,
            Some(Layout::Queue) => self.queue(client, path).await?,
            Some(Layout::DoubleBarrier) => self.double_barrier(client, path).await?,
            Some(Layout::Service) => self.service(client, path).await?,
            Some(layout @ (Layout::Job | Layout::Partitions)) => {
                let status = Status::read(client, path, layout).await?;
                self.cost.add_requests(match &status {
                    Status::Job(job) => 5 + job.replicas.len(),
                    Status::Partitions(group) => 4 + 2 * (group.shares.len() + group.partitions),
                });
                let mut summary = RecipeStatus(path, status).summary();
                let count = summary.rows.len();
                summary.rows.truncate(self.max_rows);
                let mut recipe = json!(summary);
                recipe["count"] = count.into();
                recipe
            }
            None => {
                self.cost.add_requests(1);
                json!({ "kind": "barrier", "is_set": client.exists(path).await?.is_some() })
            }
        })
    }

    fn add_lock(&mut self, path: &str, lock: LockRead) {
        self.cost.add_requests(6);
        let contenders = match lock {
            LockRead::Read(contenders) => contenders,
            LockRead::TooLarge(nodes) => {
                self.coverage.too_large += 1;
                return self.add(path, json!({ "kind": "crowded", "count": nodes }));
            }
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
            let rows = holders.iter().chain(&waiters).take(self.max_rows);
            self.add(
                path,
                json!({
                    "kind": kind.to_string(),
                    "holders": holders.len(),
                    "count": participants.len(),
                    "rows": rows.copied().map(participant_json).collect::<Value>(),
                }),
            );
        }
        if contenders.by_recipe.is_empty() {
            let kind = if contenders.is_changing {
                "busy"
            } else {
                "idle"
            };
            self.add(path, json!({ "kind": kind }));
        }
        self.graph.add(&contenders, &mut self.coverage);
    }

    async fn queue(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let claims_path = format!("{path}{}", layout::CLAIMS_SUFFIX);
        let mut queue = self.backlog(client, path, &claims_path).await?;
        let dead_letter_path = format!("{path}{}", layout::DEAD_LETTERS_SUFFIX);
        let dead_letters = if_readable(self.count_items(client, &dead_letter_path).await)?;
        queue["dead_letters"] = dead_letters.flatten().map(|(count, _)| count).into();
        queue["dead_letter_path"] = dead_letter_path.into();
        Ok(queue)
    }

    async fn locking_queue(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let [items, claims] = layout::LOCKING_QUEUE_NODES.map(|name| child_path(path, name));
        self.backlog(client, &items, &claims).await
    }

    async fn backlog(
        &mut self,
        client: &Client,
        items: &str,
        claims: &str,
    ) -> Result<Value, Error> {
        let (depth, is_exact) = self.count_items(client, items).await?.unwrap_or((0, true));
        let claims = if_readable(self.count_items(client, claims).await)?;
        let claimed = claims.flatten().filter(|(_, is_exact)| *is_exact);
        let claimed = claimed.map(|(count, _)| count);
        Ok(json!({ "kind": "queue", "depth": depth, "is_exact": is_exact, "claimed": claimed }))
    }

    /// Returns the number of items at `path`, and whether it is exact rather than an upper bound.
    async fn count_items(
        &mut self,
        client: &Client,
        path: &str,
    ) -> Result<Option<(usize, bool)>, Error> {
        self.cost.add_requests(1);
        let Some(stat) = client.exists(path).await? else {
            return Ok(None);
        };
        let upper_bound = (stat.num_children.unsigned_abs() as usize, false);
        if stat.num_children > MAX_LISTED_ITEMS {
            return Ok(Some(upper_bound));
        }
        Ok(Some(match self.list(client, path).await {
            Err(error) if matches!(error.kind(), ErrorKind::ReplyTooLarge { .. }) => upper_bound,
            names => (
                names?
                    .iter()
                    .filter(|name| layout::is_queue_item(name))
                    .count(),
                true,
            ),
        }))
    }

    async fn double_barrier(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let names = self.list(client, path).await?;
        let is_open = names.contains(layout::READY_NODE);
        let members = names.iter().filter(|name| layout::is_uuid(name));
        let rows = self
            .rows(client, path, members.clone(), member_json)
            .await?;
        Ok(json!({
            "kind": "double barrier",
            "is_open": is_open,
            "count": members.count(),
            "rows": rows,
        }))
    }

    async fn service(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let names = self.list(client, path).await?;
        let rows = self.rows(client, path, names.iter(), instance_json).await?;
        Ok(json!({ "kind": "service", "count": names.count(), "rows": rows }))
    }

    /// Lists the children of `path`. A missing node has none.
    async fn list(&mut self, client: &Client, path: &str) -> Result<Names, Error> {
        self.cost.add_requests(1);
        let names = match Names::read(client, path).await {
            Err(error) if error.is_no_node() => Names::default(),
            names => names?,
        };
        self.cost.add_names(&names);
        Ok(names)
    }

    /// Reads the first of the children `names`, and describes each readable one with `describe`.
    async fn rows(
        &mut self,
        client: &Client,
        parent: &str,
        names: impl Iterator<Item = &str>,
        describe: fn(&NodeData) -> Value,
    ) -> Result<Vec<Value>, Error> {
        let reads = stream::iter(names.take(self.max_rows)).map(async |name| {
            let path = child_path(parent, name);
            let node = client.get_data(&path).await;
            (path, node)
        });
        let (mut reads, mut rows) = (reads.buffered(MAX_CONCURRENT_READS), Vec::new());
        while let Some((path, node)) = reads.next().await {
            self.cost.add_requests(1);
            if let Some(node) = if_readable(node)? {
                self.cost.add_bytes(node.data.len());
                let mut row = describe(&node);
                row["path"] = link(&path).into();
                row["session"] = node.stat.ephemeral_owner.to_string().into();
                row["age_ms"] = millis(age(&node.stat)).into();
                rows.push(row);
            }
        }
        Ok(rows)
    }
}

fn age(stat: &Stat) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_millis(stat.ctime.max(0).cast_unsigned()))
}

/// Returns the path that a row links to, which is the parent if the name is very long.
fn link(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some((parent, _)) if path.len() > MAX_PATH_BYTES => parent,
        _ => path,
    }
}

fn participant_json(participant: &Participant) -> Value {
    json!({
        "path": link(participant.path.as_str()),
        "label": participant_label(participant),
        "session": participant.session.to_string(),
        "age_ms": millis(participant.age),
        "holds": participant.is_holder(),
        "ambiguity": participant.ambiguity.map(|ambiguity| ambiguity.to_string()),
    })
}

fn member_json(node: &NodeData) -> Value {
    json!({ "label": label(&node.data) })
}

fn instance_json(node: &NodeData) -> Value {
    let Ok(instance) = serde_json::from_slice::<ServiceInstance>(&node.data) else {
        return json!({ "label": label(&node.data), "state": "invalid" });
    };
    let authority = instance.ssl_authority().or_else(|| instance.authority());
    let address = authority.or(instance.address).unwrap_or_default();
    let state = if instance.enabled {
        "enabled"
    } else {
        "disabled"
    };
    json!({ "label": label(address.as_bytes()), "state": state })
}

fn cycle_json(cycle: &Cycle) -> Value {
    let party = |party: &Party| {
        let session = party.session.to_string();
        json!({ "session": session, "label": *party.label })
    };
    let waits = cycle.waits.iter().take(MAX_ROWS).map(|wait| {
        json!({ "lock": *wait.lock, "waiter": party(&wait.waiter), "holder": party(&wait.holder) })
    });
    json!({ "waits": waits.collect::<Value>(), "count": cycle.waits.len() })
}

pub(super) fn coverage_json(coverage: &Coverage) -> Value {
    json!({
        "nodes": coverage.nodes,
        "denied": coverage.denied,
        "too_large": coverage.too_large,
        "is_finished": coverage.is_finished,
        "is_complete": coverage.is_complete(),
    })
}
