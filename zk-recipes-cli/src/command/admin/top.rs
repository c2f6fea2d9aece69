//! The `top` command: a periodically refreshed view of server load.
//!
//! It uses four-letter words and needs no session, so it also works on servers that have no quorum.

use std::io;
use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use zk_client::Host;

use super::four_letter_word::{REPLY_TIMEOUT, send_four_letter_word};
use super::stats::{ConnectionStats, ServerStats};
use super::status::{claims_quorum, to_result};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::view::{ConnectionLoad, Load, ServerLoad, Verdict};
use crate::session::Session;
use crate::values::parse_duration;

const MAX_CONNECTIONS_SHOWN: usize = 10;

/// Monitor server load and the busiest connections
///
/// Shows request rate, latency, sessions and watches for each server. On a terminal, the display
/// refreshes in place until Ctrl-C. Otherwise, one block is printed per interval (one line with -o
/// json). Latencies cover the whole lifetime of the server or connection.
///
/// Uses the four-letter words mntr (falling back to srvr) and cons, and reports any that a server
/// does not allow.
///
/// Exit status: 1 if no server reported a quorum in the last update, 69 if none responded.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk top --interval 5s")]
pub(crate) struct Top {
    /// Time between updates
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_duration,
        default_value = "2s"
    )]
    interval: Duration,
    /// Exit after this many intervals
    #[arg(long, value_name = "NUMBER")]
    count: Option<usize>,
}

impl Top {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        if self.interval.is_zero() {
            return Err(Failure::usage(
                "--interval must be greater than zero; try --interval 1s",
            ));
        }
        let mut latest = Vec::new();
        let result = tokio::select! {
            result = self.refresh_loop(session, output, &mut latest) => result,
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
        output.finish_refresh()?;
        result?;
        check_quorum(&latest)
    }

    async fn refresh_loop(
        &self,
        session: &Session,
        output: &mut Output,
        previous: &mut Vec<Sample>,
    ) -> Result<(), Failure> {
        let hosts = session.hosts()?;
        let mut ticker = interval(self.interval);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut remaining = self.count;
        while remaining != Some(0) {
            ticker.tick().await;
            // An unresponsive server must not hold up the display of the others.
            let reply_timeout = self.interval.clamp(Duration::from_secs(1), REPLY_TIMEOUT);
            let current = join_all(
                hosts
                    .iter()
                    .map(|host| Sample::collect(session, host, reply_timeout)),
            )
            .await;
            // Rates require two samples. On a terminal, show the other columns without waiting for
            // the second sample.
            if !previous.is_empty() || output.can_refresh_in_place() {
                output.refresh(&compute_load(previous, &current))?;
            }
            if !previous.is_empty() {
                remaining = remaining.map(|remaining| remaining - 1);
            }
            *previous = current;
        }
        Ok(())
    }
}

/// Fails unless a server claims a quorum. Unlike `zk status`, this does not confirm the claim.
fn check_quorum(samples: &[Sample]) -> Result<(), Failure> {
    let mut roles = samples
        .iter()
        .filter_map(|sample| sample.stats.role.as_deref());
    if samples.is_empty() || roles.any(claims_quorum) {
        return Ok(());
    }
    let verdict = if samples.iter().all(|sample| sample.error.is_some()) {
        Verdict::Unreachable
    } else {
        Verdict::NoQuorum
    };
    let state = |sample: &Sample| {
        let error = sample.error.as_ref().map(ToString::to_string);
        let state = error.or_else(|| sample.stats.role.clone());
        state.unwrap_or_else(|| "unknown role".to_owned())
    };
    let states: Vec<_> = samples.iter().map(state).collect();
    let servers = samples.iter().map(|sample| sample.server.as_str());
    to_result(verdict, servers.zip(states.iter().map(String::as_str)))
}

/// The statistics collected from one server in one interval.
struct Sample {
    server: String,
    taken_at: Instant,
    stats: ServerStats,
    connections: Vec<ConnectionStats>,
    refused_words: Vec<&'static str>,
    /// The error, if the server could not be queried.
    error: Option<io::Error>,
}

impl Sample {
    async fn collect(session: &Session, host: &Host, reply_timeout: Duration) -> Self {
        let mut sample = Self {
            server: host.to_string(),
            taken_at: Instant::now(),
            stats: ServerStats::default(),
            connections: Vec::new(),
            refused_words: Vec::new(),
            error: None,
        };
        let result = timeout(reply_timeout, sample.query(session, host)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            sample.error = Some(error);
        }
        sample
    }

    async fn query(&mut self, session: &Session, host: &Host) -> io::Result<()> {
        if let Some(reply) = self.query_word(session, host, "mntr").await? {
            self.stats = ServerStats::from_mntr(&reply);
        } else if let Some(reply) = self.query_word(session, host, "srvr").await? {
            self.stats = ServerStats::from_srvr(&reply);
        }
        self.taken_at = Instant::now();
        if let Some(reply) = self.query_word(session, host, "cons").await? {
            self.connections = ConnectionStats::from_cons(&reply);
        }
        Ok(())
    }

    /// Sends a four-letter word and returns the reply, or `None` if the word is not on the server's
    /// whitelist.
    async fn query_word(
        &mut self,
        session: &Session,
        host: &Host,
        word: &'static str,
    ) -> io::Result<Option<String>> {
        let reply = send_four_letter_word(session, host, word).await?;
        if reply.is_none() {
            self.refused_words.push(word);
        }
        Ok(reply.map(|reply| String::from_utf8_lossy(&reply).into_owned()))
    }
}

/// Computes the server load from the `previous` and `current` samples. If `previous` is empty, the
/// rates are `None`.
fn compute_load(previous: &[Sample], current: &[Sample]) -> Load {
    let (mut servers, mut busiest) = (Vec::new(), Vec::new());
    for (index, sample) in current.iter().enumerate() {
        // Ignore the previous sample if the server was down, because a restart resets its counters.
        let previous = previous
            .get(index)
            .filter(|previous| previous.error.is_none());
        let seconds = previous.map(|previous| (sample.taken_at - previous.taken_at).as_secs_f64());
        let stats = &sample.stats;
        let previous_received = previous.and_then(|previous| previous.stats.received);
        servers.push(ServerLoad {
            server: sample.server.clone(),
            error: sample.error.as_ref().map(ToString::to_string),
            role: stats.role.clone(),
            requests_per_second: rate(stats.received, previous_received, seconds),
            average_latency_ms: stats.average_latency,
            max_latency_ms: stats.max_latency,
            outstanding: stats.outstanding,
            connections: stats.connections,
            sessions: stats.sessions,
            watches: stats.watches,
            nodes: stats.nodes,
            refused_words: sample.refused_words.clone(),
        });
        busiest.extend(sample.connections.iter().map(|connection| {
            let is_same = |other: &&ConnectionStats| {
                (&other.client, &other.session) == (&connection.client, &connection.session)
            };
            let previous_received = previous.map(|previous| {
                let same = previous.connections.iter().find(is_same);
                // If the connection is new, all of its requests were sent during this interval.
                same.map_or(0, |same| same.received)
            });
            ConnectionLoad {
                client: connection.client.clone(),
                server: sample.server.clone(),
                session: connection.session.clone(),
                requests_per_second: rate(Some(connection.received), previous_received, seconds),
                last_operation: connection.last_operation.clone(),
                average_latency_ms: connection.average_latency,
            }
        }));
    }
    busiest.sort_by(|left, right| {
        let (left, right) = (
            left.requests_per_second.unwrap_or(0.0),
            right.requests_per_second.unwrap_or(0.0),
        );
        right.total_cmp(&left)
    });
    busiest.truncate(MAX_CONNECTIONS_SHOWN);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Load {
        time_ms: now.map_or(0, |now| i64::try_from(now.as_millis()).unwrap_or(i64::MAX)),
        servers,
        busiest,
    }
}

/// Returns a counter's increase per second, or `None` if a value is missing or the counter was
/// reset.
fn rate(current: Option<u64>, previous: Option<u64>, seconds: Option<f64>) -> Option<f64> {
    let delta = current?.checked_sub(previous?)?;
    Some(delta as f64 / seconds.filter(|seconds| *seconds > 0.0)?)
}
