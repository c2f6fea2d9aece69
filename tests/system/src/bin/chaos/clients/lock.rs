//! A workload that checks a lock for mutual exclusion and increasing fencing tokens.

use std::sync::Arc;
use std::time::Duration;

use testkit::sync::Mutex;
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::guard::FencingToken;
use zk_recipes::{Error, InterProcessMutex};

use super::{Scenario, outcome};

const CLIENTS: usize = 3;
const PATH: &str = "/lock";
/// The maximum time spent in the critical section.
const MAX_HOLD_MS: u64 = 200;

/// A record of who holds the lock and who held it last, used to detect violations.
#[derive(Debug, Default)]
struct LockLedger {
    holder: Option<FencingToken>,
    last: Option<FencingToken>,
    acquisitions: usize,
    violation: Option<String>,
}

/// A guard that marks a client as the lock holder in the [`LockLedger`] until it is dropped.
struct CriticalSection<'a>(&'a Mutex<LockLedger>);

impl<'a> CriticalSection<'a> {
    fn enter(ledger: &'a Mutex<LockLedger>, token: FencingToken) -> Self {
        let mut state = ledger.lock();
        if let Some(other) = state.holder {
            state.violation = Some(format!(
                "the lock was acquired with token {token} while the holder of token {other} was \
                 still in the critical section"
            ));
        } else if let Some(last) = state.last.filter(|last| *last > token) {
            state.violation = Some(format!(
                "the lock was acquired with token {token}, which is older than the previous \
                 holder's token {last}"
            ));
        }
        (state.holder, state.last) = (Some(token), Some(token));
        state.acquisitions += 1;
        drop(state);
        Self(ledger)
    }
}

impl Drop for CriticalSection<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.holder = None;
    }
}

/// Contends for the lock until the scenario stops, and returns a summary.
///
/// # Errors
/// If holders overlap, a token decreases, the lock was never acquired, or a request fails
/// unexpectedly.
pub(crate) async fn run(scenario: Scenario) -> Result<String, String> {
    let ledger = Arc::new(Mutex::new(LockLedger::default()));
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let client = scenario.client().await?;
        clients.spawn(work(client, Arc::clone(&ledger), scenario.clone()));
    }
    while let Some(result) = clients.join_next().await {
        result.map_err(|error| error.to_string())??;
    }
    let acquisitions = ledger.lock().acquisitions;
    match acquisitions {
        0 => Err("the lock was never acquired".to_owned()),
        acquisitions => Ok(format!("{acquisitions} lock acquisitions")),
    }
}

async fn work(
    client: Client,
    ledger: Arc<Mutex<LockLedger>>,
    scenario: Scenario,
) -> Result<(), String> {
    let lock = InterProcessMutex::new(&client, PATH).map_err(|error| error.to_string())?;
    while scenario.tick().await {
        if let Err(error) = acquire_and_work(&lock, &ledger).await
            && !error.is_lost()
            && !error.is_in_doubt()
        {
            // Ignore only those errors that an injected fault could have caused.
            outcome(error.client_error().ok_or_else(|| error.to_string())?)?;
        }
        let ledger = ledger.lock();
        if let Some(violation) = &ledger.violation {
            return Err(violation.clone());
        }
    }
    Ok(())
}

async fn acquire_and_work(
    lock: &InterProcessMutex,
    ledger: &Mutex<LockLedger>,
) -> Result<(), Error> {
    let guard = lock.acquire().await?;
    let time = Duration::from_millis(fastrand::u64(..MAX_HOLD_MS));
    let work = async {
        let _section = CriticalSection::enter(ledger, guard.fencing_token());
        tokio::time::sleep(time).await;
    };
    guard.run(work).await?;
    guard.release().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ledger_detects_concurrent_holders_and_stale_tokens() {
        let server = zk_server_lite::ZkServer::start().await.unwrap();
        let client = Client::connect(server.connect_string()).await.unwrap();
        let lock = InterProcessMutex::new(&client, PATH).unwrap();
        let mut tokens = Vec::new();
        for _ in 0..2 {
            let guard = lock.acquire().await.unwrap();
            tokens.push(guard.fencing_token());
            guard.release().await.unwrap();
        }
        let has_violation = |ledger: &Mutex<LockLedger>| ledger.lock().violation.is_some();
        let ledger = Mutex::default();
        drop(CriticalSection::enter(&ledger, tokens[0]));
        let second = CriticalSection::enter(&ledger, tokens[1]);
        assert!(!has_violation(&ledger));
        drop(CriticalSection::enter(&ledger, tokens[1]));
        assert!(has_violation(&ledger));
        drop(second);
        let ledger = Mutex::default();
        drop(CriticalSection::enter(&ledger, tokens[1]));
        drop(CriticalSection::enter(&ledger, tokens[0]));
        assert!(has_violation(&ledger));
    }
}
