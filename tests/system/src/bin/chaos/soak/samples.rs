//! Samples of the resources that the members and the client process use.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testkit::process::Server;
use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually};

use super::SURVIVOR;
use super::growth::Trend;

/// A measured quantity.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Resource {
    name: &'static str,
    /// The growth that is tolerated in addition to the measured noise.
    slack: u64,
}

const fn resource(name: &'static str, slack: u64) -> Resource {
    Resource { name, slack }
}

const MEMORY: Resource = resource("rss_kib", 1024);
const DESCRIPTORS: Resource = resource("fds", 4);
const THREADS: Resource = resource("threads", 3);
const DISK: Resource = resource("disk_kib", 512);
const TASKS: Resource = resource("tasks", 15);
const ZNODES: Resource = resource("znodes", 25);
const WATCHES: Resource = resource("watches", 10);
const SESSIONS: Resource = resource("sessions", 2);

#[derive(Debug)]
struct Series {
    name: String,
    resource: Resource,
    values: Vec<u64>,
    /// The trend before the run was doubled, if the later samples serve only to confirm it.
    first_trend: Option<Trend>,
}

impl Series {
    fn trend(&self) -> Trend {
        match self.first_trend {
            Some(first) => first.confirm(&self.values),
            None => Trend::of(&self.values, self.resource.slack),
        }
    }
}

/// The samples of a run. They add about 200 bytes per cycle to the measured process.
#[derive(Debug)]
pub(super) struct Samples {
    path: PathBuf,
    file: File,
    series: Vec<Series>,
}

impl Samples {
    pub(super) fn create(path: &Path) -> Result<Self, String> {
        let file = File::create(path);
        let file = file.map_err(|error| format!("failed to create {}: {error}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            series: Vec::new(),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.series.first().map_or(0, |series| series.values.len())
    }

    /// Measures every resource and appends a row to the file.
    pub(super) async fn take(
        &mut self,
        elapsed: Duration,
        servers: &[Server],
    ) -> Result<(), String> {
        let row = measure(servers).await;
        let row = row.map_err(|error| format!("failed to sample the resources: {error}"))?;
        let mut text = String::new();
        if self.series.is_empty() {
            text.push_str("seconds");
            for (owner, resource, _) in &row {
                let name = format!("{owner}.{}", resource.name);
                text.push_str(&format!(",{name}"));
                self.series.push(Series {
                    name,
                    resource: *resource,
                    values: Vec::new(),
                    first_trend: None,
                });
            }
            text.push('\n');
        }
        text.push_str(&elapsed.as_secs().to_string());
        for (series, (_, _, value)) in self.series.iter_mut().zip(row) {
            series.values.push(value);
            text.push_str(&format!(",{value}"));
        }
        writeln!(self.file, "{text}")
            .map_err(|error| format!("failed to write {}: {error}", self.path.display()))
    }

    /// Returns whether memory use grows, and no other resource does.
    pub(super) fn only_memory_grows(&self) -> bool {
        let growing = || self.series.iter().filter(|it| it.trend().is_growing());
        growing().next().is_some() && growing().all(|it| it.resource == MEMORY)
    }

    /// Keeps the current trends of memory use, for later samples to [confirm](Trend::confirm).
    pub(super) fn keep_memory_trends(&mut self) {
        for series in self.series.iter_mut().filter(|it| it.resource == MEMORY) {
            series.first_trend = Some(series.trend());
        }
    }

    /// Returns a table of the trends, and the names of the series that grow.
    pub(super) fn report(&self) -> (String, Vec<&str>) {
        let mut table = format!(
            "{:<20}{:>10}{:>10}{:>10}\n",
            "resource", "early", "late", "limit"
        );
        let mut growing = Vec::new();
        for series @ Series { name, .. } in &self.series {
            let trend @ Trend { early, late, limit } = series.trend();
            let verdict = if trend.is_growing() { "GROWS" } else { "flat" };
            table.push_str(&format!(
                "{name:<20}{early:>10}{late:>10}{limit:>10}  {verdict}\n"
            ));
            growing.extend(trend.is_growing().then_some(name.as_str()));
        }
        (table, growing)
    }
}

async fn measure(servers: &[Server]) -> io::Result<Vec<(String, Resource, u64)>> {
    let mut row = Vec::new();
    let mut add = |owner: &str, resource, value| row.push((owner.to_owned(), resource, value));
    let client = std::process::id();
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    add("client", MEMORY, resident_kib(client)?);
    add("client", DESCRIPTORS, count_entries(client, "fd")?);
    add("client", THREADS, count_entries(client, "task")?);
    add("client", TASKS, tasks as u64);
    let mut watches = 0;
    for (member, server) in servers.iter().enumerate() {
        let owner = format!("member{}", member + 1);
        let pid = server
            .pid()
            .ok_or_else(|| io::Error::other(format!("{owner} is not running")))?;
        add(&owner, MEMORY, resident_kib(pid)?);
        add(&owner, DESCRIPTORS, count_entries(pid, "fd")?);
        add(&owner, THREADS, count_entries(pid, "task")?);
        add(&owner, DISK, directory_bytes(&server.data_dir())? / 1024);
        // Watches move between the members with their clients, so only the total is steady.
        watches += field(&mntr(server.addr()).await, "zk_watch_count")?;
    }
    let metrics = mntr(servers[SURVIVOR].addr()).await;
    add("ensemble", ZNODES, field(&metrics, "zk_znode_count")?);
    add("ensemble", SESSIONS, field(&metrics, "zk_global_sessions")?);
    add("ensemble", WATCHES, watches);
    Ok(row)
}

/// Returns a member's metrics, waiting for it to serve if an election is in progress.
async fn mntr(addr: SocketAddr) -> String {
    eventually("a member reports its metrics", WAIT_TIMEOUT, async || {
        let reply = blocking(move || four_letter(addr, "mntr")).await.ok()?;
        reply.contains("zk_znode_count").then_some(reply)
    })
    .await
}

/// Returns the number that follows `key` at the start of a line.
fn field(text: &str, key: &str) -> io::Result<u64> {
    let value = text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == key)?;
        words.next()?.parse().ok()
    });
    value.ok_or_else(|| io::Error::other(format!("found no value for {key}")))
}

fn resident_kib(pid: u32) -> io::Result<u64> {
    field(
        &fs::read_to_string(format!("/proc/{pid}/status"))?,
        "VmRSS:",
    )
}

fn count_entries(pid: u32, directory: &str) -> io::Result<u64> {
    Ok(fs::read_dir(format!("/proc/{pid}/{directory}"))?.count() as u64)
}

fn directory_bytes(directory: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        total += match entry.metadata() {
            // The server keeps these for a week, within a limit that no soak reaches.
            _ if entry
                .file_name()
                .to_string_lossy()
                .starts_with("displaced-") =>
            {
                0
            }
            Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path())?,
            Ok(metadata) => metadata.len(),
            // The server renamed a temporary file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(total)
}
