//! The `heartbeats` subcommand, which measures what idle lock holders write to an ensemble's logs.

use std::error::Error;
use std::fs;
use std::time::{Duration, Instant};

use testkit::process;
use zk_client::Client;
use zk_recipes::InterProcessMutex;

use crate::error::{BenchError, BenchResult};
use crate::report::Figures;
use crate::server::{Fsync, Server, ServerKind, status};
use crate::suites::Harness;
use crate::suites::sdk::load::runtime;

const SECONDS_PER_DAY: f64 = 86_400.0;

/// Measures each number of holders on a new ensemble of three Apache members.
pub(crate) fn run(
    harness: &Harness,
    holders: &[usize],
    timeout: Option<Duration>,
) -> BenchResult<Figures> {
    if !harness.kinds.contains(&ServerKind::Apache) {
        return Err(BenchError::Setup(
            "heartbeats does not accept --without-apache".into(),
        ));
    }
    let mut figures = Figures::default();
    for &holders in holders {
        let (scratch, programs) = (harness.scratch()?, &harness.programs);
        let server = Server::start(ServerKind::Apache, 3, programs, scratch.path(), Fsync::On)?;
        runtime()?
            .block_on(measure(
                &server,
                holders,
                timeout,
                harness.rounds,
                &mut figures,
            ))
            .map_err(|error| BenchError::Validation(format!("{holders} holders: {error}")))?;
    }
    Ok(figures)
}

async fn measure(
    server: &Server,
    holders: usize,
    timeout: Option<Duration>,
    rounds: usize,
    figures: &mut Figures,
) -> Result<(), Box<dyn Error>> {
    let mut held = Vec::new();
    for (index, member) in (0..holders).zip(server.members.iter().cycle()) {
        let mut builder = Client::builder(member.addr().to_string())?;
        if let Some(timeout) = timeout {
            builder = builder.session_timeout(timeout);
        }
        let client = builder.connect().await?;
        let mutex = InterProcessMutex::new(&client, format!("/locks/{index}"))?;
        held.push((client, mutex.acquire().await?));
    }
    let timeout = held
        .first()
        .ok_or("nothing to measure")?
        .0
        .session_timeout();
    let case = format!("{holders} holding, {timeout:?} sessions");
    eprintln!("measuring {case}");
    // A new session needs no heartbeats at first.
    tokio::time::sleep(2 * timeout).await;
    let mut before = LogEnd::of(&server.members[0])?;
    for _ in 0..rounds {
        tokio::time::sleep(timeout).await;
        let after = LogEnd::of(&server.members[0])?;
        if after.zxid >> 32 != before.zxid >> 32 || held.iter().any(|(_, guard)| !guard.is_held()) {
            return Err("the leader changed or a lock was lost".into());
        }
        let seconds = (after.time - before.time).as_secs_f64();
        let transactions = f64::from(u32::try_from(after.zxid - before.zxid)?);
        let megabytes = f64::from(u32::try_from(after.bytes - before.bytes)?) / 1e6;
        for (metric, amount) in [
            ("transactions/s", transactions),
            ("log MB/day per member", megabytes * SECONDS_PER_DAY),
        ] {
            figures.add(&case, metric, &server.name, amount / seconds);
        }
        before = after;
    }
    for (client, _guard) in held {
        client.close().await?;
    }
    Ok(())
}

/// How much a member has logged.
struct LogEnd {
    time: Instant,
    zxid: u64,
    bytes: usize,
}

impl LogEnd {
    fn of(member: &process::Server) -> Result<Self, Box<dyn Error>> {
        let time = Instant::now();
        let zxid = u64::from_str_radix(status(member, "Zxid")?.trim_start_matches("0x"), 16)?;
        let mut bytes = 0;
        for file in fs::read_dir(member.data_dir().join("version-2"))? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with("log.") {
                // A log is padded with zeros, and each record ends with a nonzero byte.
                let log = fs::read(file.path())?;
                bytes += log
                    .iter()
                    .rposition(|byte| *byte != 0)
                    .map_or(0, |last| last + 1);
            }
        }
        Ok(Self { time, zxid, bytes })
    }
}
