//! The data behind the recipes view.
//!
//! A scan finds the recipes, which are then read on every refresh. The more either step costs, the
//! less often it runs.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use zk_client::{Client, Error, NodeData, Stat, ZPathBuf};
use zk_recipes::{Contenders, Participant, RecipeKind, ServiceInstance};

use super::load::{Cost, Feed, REFRESH_INTERVAL, millis};
use crate::inspect::deadlock::{Deadlock, Party};
use crate::inspect::layout::{self, Layout};
use crate::inspect::scan::Coverage;
use crate::inspect::{self, Discovery, MAX_CONCURRENT_READS, child_path, if_readable};

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of participants, instances or waits shown per recipe or deadlock.
const MAX_ROWS: usize = 50;
/// The maximum length of the node data that labels a participant.
const MAX_LABEL_BYTES: usize = 200;

/// Refreshes `feed` whenever a tab requests it.
pub(super) async fn publish(client: &Client, barriers: &[ZPathBuf], feed: &Feed) -> Infallible {
    let (mut discovery, mut next_scan) = (Discovery::default(), Instant::now());
    let mut scan_error = None;
    loop {
        feed.wait_for_demand().await;
        let mut cost = Cost::default();
        if client.state().is_connected() {
            if Instant::now() >= next_scan {
                let result = inspect::discover(client, &discovery.recipes).await;
                scan_error = result.map(|found| discovery = found).err();
                let mut cost = Cost::default();
                cost.add_scan(&discovery.coverage);
                next_scan = Instant::now() + cost.pause().max(MIN_SCAN_INTERVAL);
            }
            let mut report = read_all(client, &discovery, barriers, &mut cost).await;
            if let Some(error) = &scan_error {
                report["error"] = format!("failed to scan for recipes: {error}").into();
            }
            // During an outage, the last complete report is more useful than a list of errors.
            if client.state().is_connected() {
                feed.publish(report);
            }
        }
        sleep(cost.pause().max(REFRESH_INTERVAL)).await;
    }
}

/// What was read at one path.
#[derive(Default)]
struct Reading {
    recipes: Vec<Value>,
    contenders: Option<Contenders>,
    requests: usize,
    names: usize,
    bytes: usize,
}

async fn read_all(
    client: &Client,
    discovery: &Discovery,
    barriers: &[ZPathBuf],
    cost: &mut Cost,
) -> Value {
    let found = (discovery.recipes.iter()).map(|(path, layout)| (path.as_str(), Some(*layout)));
    let named = barriers.iter().map(|path| (path.as_str(), None));
    let reads = stream::iter(found.chain(named)).map(async |(path, layout)| {
        let mut reading = Reading::default();
        if let Err(error) = reading.read(client, path, layout).await {
            reading.recipes = vec![json!({ "kind": "unreadable", "error": error.to_string() })];
        }
        for recipe in &mut reading.recipes {
            recipe["path"] = path.into();
        }
        reading
    });
    let (mut recipes, mut locks) = (Vec::new(), Vec::new());
    for reading in reads
        .buffered(MAX_CONCURRENT_READS)
        .collect::<Vec<_>>()
        .await
    {
        cost.add_requests(reading.requests);
        cost.add_names(reading.names);
        cost.add_bytes(reading.bytes);
        recipes.extend(reading.recipes);
        locks.extend(reading.contenders);
    }
    let (deadlocks, error) = match inspect::find_deadlocks(client, &locks).await {
        Ok(deadlocks) => (deadlocks, None),
        Err(error) => (
            Vec::new(),
            Some(format!("failed to check for deadlocks: {error}")),
        ),
    };
    json!({
        "recipes": recipes,
        "deadlocks": deadlocks.iter().map(deadlock_json).collect::<Value>(),
        "scan": coverage_json(&discovery.coverage),
        "error": error,
    })
}

impl Reading {
    /// Reads the recipe at `path`. A plain barrier has no `layout`.
    async fn read(
        &mut self,
        client: &Client,
        path: &str,
        layout: Option<Layout>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let recipe = match layout {
            Some(Layout::Contenders | Layout::Leases) => {
                return Ok(self.contenders(client, path).await?);
            }
            Some(Layout::Crowded) => {
                let count = self.count_children(client, path).await?;
                json!({ "kind": "crowded", "count": count })
            }
            Some(Layout::Queue) => self.queue(client, path).await?,
            Some(Layout::DoubleBarrier) => self.double_barrier(client, path).await?,
            Some(Layout::CyclicBarrier) => self.cyclic_barrier(client, path).await?,
            Some(Layout::Service) => self.service(client, path).await?,
            None => {
                self.requests += 1;
                json!({ "kind": "barrier", "is_set": client.exists(path).await?.is_some() })
            }
        };
        self.recipes.push(recipe);
        Ok(())
    }

    async fn contenders(&mut self, client: &Client, path: &str) -> Result<(), zk_recipes::Error> {
        self.requests += 1;
        let contenders = Contenders::read(client, path).await?;
        self.names += 2 * contenders.foreign_children.len();
        for (kind, participants) in &contenders.by_recipe {
            let listings = if *kind == RecipeKind::Semaphore { 4 } else { 1 };
            self.requests += listings + participants.len();
            self.bytes += participants.iter().map(|one| one.data.len()).sum::<usize>();
            let holders = participants.iter().filter(|one| one.is_holder()).count();
            let rows = participants.iter().take(MAX_ROWS).map(participant_json);
            self.recipes.push(json!({
                "kind": kind.to_string(),
                "holders": holders,
                "count": participants.len(),
                "rows": rows.collect::<Value>(),
            }));
        }
        if self.recipes.is_empty() {
            self.recipes.push(json!({ "kind": "idle" }));
        }
        self.contenders = Some(contenders);
        Ok(())
    }

    /// Reads a queue's size from its Stat, because listing a large backlog is expensive.
    async fn queue(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let depth = self.count_children(client, path).await?;
        let dead_letter_path = format!("{path}{}", layout::DEAD_LETTERS_SUFFIX);
        let dead_letters = if_readable(self.count_children(client, &dead_letter_path).await)?;
        let claims_path = format!("{path}{}", layout::CLAIMS_SUFFIX);
        let claims = if_readable(self.list(client, &claims_path).await)?;
        let claims = claims.map(|names| names.iter().filter(|n| layout::is_queue_item(n)).count());
        Ok(json!({
            "kind": "queue",
            "depth": depth.unwrap_or(0),
            "claimed": claims,
            "dead_letters": dead_letters.flatten(),
            "dead_letter_path": dead_letter_path,
        }))
    }

    async fn double_barrier(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let mut names = self.list_or_empty(client, path).await?;
        let is_open = names.iter().any(|name| name == layout::READY_NODE);
        names.retain(|name| layout::is_uuid(name));
        let rows = self.rows(client, path, &names, member_json).await?;
        Ok(json!({
            "kind": "double barrier",
            "is_open": is_open,
            "count": names.len(),
            "rows": rows,
        }))
    }

    async fn cyclic_barrier(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        self.requests += 1;
        let members = if_readable(
            client
                .get_data(child_path(path, layout::MEMBERS_NODE))
                .await,
        )?;
        let mut arrivals = self.list_or_empty(client, path).await?;
        // An arrival is named `<member>.<generation>.<attempt>`.
        arrivals.retain(|name| name.split('.').count() == 3);
        let rows = self.rows(client, path, &arrivals, member_json).await?;
        Ok(json!({
            "kind": "cyclic barrier",
            "size": members.and_then(|node| layout::cyclic_barrier_size(&node.data)),
            "count": arrivals.len(),
            "rows": rows,
        }))
    }

    async fn service(&mut self, client: &Client, path: &str) -> Result<Value, Error> {
        let names = self.list_or_empty(client, path).await?;
        let rows = self.rows(client, path, &names, instance_json).await?;
        Ok(json!({ "kind": "service", "count": names.len(), "rows": rows }))
    }

    async fn count_children(&mut self, client: &Client, path: &str) -> Result<Option<i32>, Error> {
        self.requests += 1;
        Ok(client.exists(path).await?.map(|stat| stat.num_children))
    }

    async fn list(&mut self, client: &Client, path: &str) -> Result<Vec<String>, Error> {
        self.requests += 1;
        let mut names = client.get_children(path).await?.names;
        self.names += names.len();
        names.sort_unstable();
        Ok(names)
    }

    async fn list_or_empty(&mut self, client: &Client, path: &str) -> Result<Vec<String>, Error> {
        match self.list(client, path).await {
            Err(error) if error.is_no_node() => Ok(Vec::new()),
            result => result,
        }
    }

    /// Reads the first of the children `names`, and describes each readable one with `describe`.
    async fn rows(
        &mut self,
        client: &Client,
        parent: &str,
        names: &[String],
        describe: fn(&NodeData) -> Value,
    ) -> Result<Vec<Value>, Error> {
        let names = names.iter().take(MAX_ROWS);
        let paths: Vec<_> = names.map(|name| child_path(parent, name)).collect();
        self.requests += paths.len();
        let nodes = join_all(paths.iter().map(|path| client.get_data(path).send())).await;
        let mut rows = Vec::new();
        for (path, node) in paths.into_iter().zip(nodes) {
            if let Some(node) = if_readable(node)? {
                self.bytes += node.data.len();
                let mut row = describe(&node);
                row["path"] = path.into();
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

fn label(data: &[u8]) -> String {
    let ellipsis = if data.len() > MAX_LABEL_BYTES {
        "…"
    } else {
        ""
    };
    String::from_utf8_lossy(&data[..data.len().min(MAX_LABEL_BYTES)]).into_owned() + ellipsis
}

fn participant_json(participant: &Participant) -> Value {
    json!({
        "path": participant.path.as_str(),
        "label": label(&participant.data),
        "session": participant.session.to_string(),
        "age_ms": millis(participant.age),
        "holds": participant.is_holder(),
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

fn deadlock_json(deadlock: &Deadlock) -> Value {
    let party = |party: &Party| {
        let session = party.session.to_string();
        json!({ "session": session, "label": label(&party.data) })
    };
    let waits = deadlock.waits.iter().take(MAX_ROWS).map(|wait| {
        json!({ "lock": wait.lock, "waiter": party(&wait.waiter), "holder": party(&wait.holder) })
    });
    json!({ "waits": waits.collect::<Value>(), "count": deadlock.waits.len() })
}

pub(super) fn coverage_json(coverage: &Coverage) -> Value {
    json!({
        "nodes": coverage.nodes,
        "denied": coverage.denied,
        "is_truncated": coverage.is_truncated,
    })
}
