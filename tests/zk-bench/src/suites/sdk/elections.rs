//! The `LeaderLatch` workload, in which each participant becomes leader briefly, steps down and
//! rejoins the election.
//!
//! A leader steps down only after all other participants have joined and have had time to set their
//! watches. This keeps setup work out of the measured handoff time.
//! `tests/zk-bench/java/CuratorLoad.java` runs the same workload with Apache Curator.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::raw::kill_session;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_recipes::LeaderLatch;

use crate::load::wire;
use crate::suites::sdk::load::connect;
use crate::suites::sdk::load::{GrantTracker, Load, StepDown};

/// How long the leader waits before stepping down, once all other participants have joined the
/// election.
const TERM_DURATION: Duration = Duration::from_millis(20);

/// Runs one participant, which repeatedly joins the election until the measurement period ends.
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
            // Open the replacement session before killing the current one. This participant can
            // then rejoin quickly, so the next leader does not have to wait long for it.
            let next_client = connect(&load.server).await?;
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

/// Closes the client's session from another connection. The handoff timer starts just before the
/// close request is sent.
fn kill_leader_session(
    server: SocketAddr,
    client: &Client,
    tracker: &GrantTracker,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (session, password) = client
        .session_credentials()
        .ok_or("the leader has no session")?;
    let requests = wire::kill_session(session.0, password.as_bytes());
    let mut connection = TcpStream::connect(server)?;
    tracker.on_release();
    connection.write_all(&requests)?;
    connection.read_to_end(&mut Vec::new())?;
    // Close the session a second time, in case the client resumed it before the server processed
    // the first close request.
    Ok(kill_session(server, session, password.as_bytes())?)
}
