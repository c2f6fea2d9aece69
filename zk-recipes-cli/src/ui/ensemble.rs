//! The data behind the ensemble view, from four-letter words and timed requests.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Host, Zxid};

use super::load::{Feed, REFRESH_INTERVAL, millis};
use super::probe::Probe;
use crate::command::admin::four_letter_word::send_four_letter_word;
use crate::command::admin::stats::{ServerStats, lag, parse_zxid};
use crate::session::Session;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_HISTORY_SAMPLES: usize = 300;
/// The longest time between two samples from which a rate is computed.
const MAX_SAMPLE_GAP: Duration = Duration::from_secs(10);

/// One server's replies.
#[derive(Default)]
struct Sample {
    stats: ServerStats,
    zxid: Option<Zxid>,
    taken_at: Option<Instant>,
    refused_words: Vec<&'static str>,
    error: Option<io::Error>,
}

/// Refreshes `feed` whenever a tab requests it.
pub(super) async fn publish(session: &Session, probe: &Probe, hosts: &[Host], feed: &Feed) -> ! {
    let (mut previous, mut history) = (Vec::new(), VecDeque::new());
    loop {
        feed.wait_for_demand().await;
        let samples = join_all(hosts.iter().map(|host| Sample::collect(session, host))).await;
        let rates: Vec<_> = (samples.iter().enumerate())
            .map(|(index, sample)| sample.rate_since(previous.get(index)?))
            .collect();
        let latencies = samples.iter().map(|sample| sample.stats.average_latency);
        if history.len() == MAX_HISTORY_SAMPLES {
            history.pop_front();
        }
        let round_trips = probe.get().unwrap_or_default();
        history.push_back(json!({
            "time_ms": millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
            "rates": rates,
            "latencies": latencies.collect::<Vec<_>>(),
            "read_ms": round_trips.read.map(fractional_millis),
            "sync_ms": round_trips.sync.map(fractional_millis),
        }));
        let leaders = (samples.iter()).filter(|one| one.stats.role.as_deref() == Some("leader"));
        let leader_zxid = leaders.filter_map(|leader| leader.zxid).max();
        let servers = (hosts.iter().zip(&samples).zip(rates))
            .map(|((host, sample), rate)| sample.to_json(host, rate, leader_zxid));
        let report = json!({ "servers": servers.collect::<Value>(), "history": history });
        // The timeout keeps the samples recent.
        feed.publish(Instant::now(), &report);
        previous = samples;
        sleep(REFRESH_INTERVAL).await;
    }
}

fn fractional_millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

impl Sample {
    async fn collect(session: &Session, host: &Host) -> Self {
        let mut sample = Self::default();
        let result = timeout(REPLY_TIMEOUT, sample.query(session, host)).await;
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        sample.error = result.err();
        sample
    }

    /// Sends `srvr`, which alone reports the zxid, and `mntr`, which alone counts watches.
    async fn query(&mut self, session: &Session, host: &Host) -> io::Result<()> {
        for word in ["srvr", "mntr"] {
            let Some(reply) = send_four_letter_word(session, host, word).await? else {
                self.refused_words.push(word);
                continue;
            };
            let reply = String::from_utf8_lossy(&reply);
            if word == "srvr" {
                (self.stats, self.zxid) = (ServerStats::from_srvr(&reply), parse_zxid(&reply));
            } else {
                self.stats = ServerStats::from_mntr(&reply);
            }
            self.taken_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns the requests per second, or `None` if the server has restarted.
    fn rate_since(&self, previous: &Self) -> Option<f64> {
        let requests = self.stats.received?.checked_sub(previous.stats.received?)?;
        let elapsed = self.taken_at? - previous.taken_at?;
        (elapsed <= MAX_SAMPLE_GAP).then(|| requests as f64 / elapsed.as_secs_f64())
    }

    fn to_json(&self, host: &Host, rate: Option<f64>, leader_zxid: Option<Zxid>) -> Value {
        json!({
            "server": host.to_string(),
            "role": self.stats.role,
            "zxid": self.zxid.map(|zxid| zxid.to_string()),
            "lag": self.zxid.zip(leader_zxid).and_then(|(zxid, leader)| lag(zxid, leader)),
            "rate": rate,
            "latency_ms": self.stats.average_latency,
            "outstanding": self.stats.outstanding,
            "connections": self.stats.connections,
            "watches": self.stats.watches,
            "nodes": self.stats.nodes,
            "refused_words": self.refused_words,
            "error": self.error.as_ref().map(ToString::to_string),
        })
    }
}
