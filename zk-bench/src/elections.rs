//! The load on `LeaderLatch`: every participant leads for a moment, ends its term, and takes part again.
//!
//! A leader ends its term only when all others queue and have had the time to settle, so that the time until the next one leads is that
//! of the election alone. `zk-bench/java/CuratorLoad.java` does the same with Apache Curator, and [`ends`](crate::ends) without a client library.

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::raw::kill_session;
use zk_client::Client;
use zk_recipes::LeaderLatch;

use crate::recipes::{self, Course, Load};
use crate::wire;

/// How long a leader leads once all others queue.
pub(crate) const TERM: Duration = Duration::from_millis(20);

/// How a leader ends its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// It closes its latch.
    Closes,
    /// Its session is ended by somebody else, as the server does when the timeout is over.
    Dies,
}

/// Takes part until the load's time is up.
pub(crate) async fn take_part(
    mut client: Client,
    load: Load,
    end: End,
    course: Arc<Course>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    loop {
        let latch = LeaderLatch::start(&client, load.path.as_str())?;
        let term = latch.leadership().await?;
        course.granted(Instant::now(), term.fencing_token().get())?;
        while !course.is_over() && latch.participants().await?.len() < load.contenders {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if !course.is_over() {
            tokio::time::sleep(TERM).await;
        }
        let last = course.is_over();
        if last || end == End::Closes {
            drop(term);
            course.releasing();
            latch.close().await?;
        } else {
            // Ready before, so that the next term finds all participants soon.
            let next = recipes::connect(&load.server).await?;
            let killed = {
                let (course, server) = (Arc::clone(&course), load.server.parse()?);
                let client = client.clone();
                tokio::task::spawn_blocking(move || kill(server, &client, &course))
            };
            killed.await??;
            client = next;
        }
        if last {
            return Ok(client.close().await?);
        }
    }
}

/// Ends a client's session from another connection. The hand-over begins when the server is told.
fn kill(
    server: SocketAddr,
    client: &Client,
    course: &Course,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (session, password) = client
        .session_credentials()
        .ok_or("a leader has no session")?;
    let requests = wire::end_session(session.0, password.as_bytes());
    let mut connection = TcpStream::connect(server)?;
    course.releasing();
    connection.write_all(&requests)?;
    connection.read_to_end(&mut Vec::new())?;
    // Its client may have been quicker, and have taken the session back.
    Ok(kill_session(server, session, password.as_bytes())?)
}
