//! The load on `LeaderLatch`: every participant leads for a moment, ends its term, and takes part again.
//!
//! A leader ends its term only when all others queue and have had the time to settle, so that the time until the next one leads is that
//! of the election alone. `zk-bench/java/CuratorLoad.java` does the same with Apache Curator, and [`ends`](crate::raw_election) without a client library.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::raw::kill_session;
use zk_client::Client;
use zk_recipes::LeaderLatch;

use crate::recipes::{self, GrantTracker, Load};
use crate::wire;

/// How long a leader leads once all others queue.
pub(crate) const TERM_DURATION: Duration = Duration::from_millis(20);

/// How a leader ends its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StepDown {
    /// It closes its latch.
    CloseLatch,
    /// Its session is ended by somebody else, as the server does when the timeout is over.
    KillSession,
}

/// Takes part until the load's time is up.
pub(crate) async fn run_participant(
    mut client: Client,
    load: Load,
    step_down: StepDown,
    tracker: Arc<GrantTracker>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        let latch = LeaderLatch::start(&client, load.path.as_str())?;
        let term = latch.leadership().await?;
        tracker.on_grant(Instant::now(), term.fencing_token().get())?;
        while !tracker.is_finished() && latch.participants().await?.len() < load.contenders {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if !tracker.is_finished() {
            tokio::time::sleep(TERM_DURATION).await;
        }
        let is_last_term = tracker.is_finished();
        if is_last_term || step_down == StepDown::CloseLatch {
            drop(term);
            tracker.on_release();
            latch.close().await?;
        } else {
            // Ready before, so that the next term finds all participants soon.
            let next_client = recipes::connect(&load.server).await?;
            let kill_task = {
                let (tracker, server) = (Arc::clone(&tracker), load.server.parse()?);
                let client = client.clone();
                tokio::task::spawn_blocking(move || kill_leader_session(server, &client, &tracker))
            };
            kill_task.await??;
            client = next_client;
        }
        if is_last_term {
            return Ok(client.close().await?);
        }
    }
}

/// Ends a client's session from another connection. The hand-over begins when the server is told.
fn kill_leader_session(
    server: SocketAddr,
    client: &Client,
    tracker: &GrantTracker,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (session, password) = client
        .session_credentials()
        .ok_or("a leader has no session")?;
    let requests = wire::kill_session(session.0, password.as_bytes());
    let mut connection = TcpStream::connect(server)?;
    tracker.on_release();
    connection.write_all(&requests)?;
    connection.read_to_end(&mut Vec::new())?;
    // Its client may have been quicker, and have taken the session back.
    Ok(kill_session(server, session, password.as_bytes())?)
}
