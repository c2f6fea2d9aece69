//! The server's thread, from its start to its end.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::in_process::CurrentServer;
use super::prepare::{Prepared, prepare};
use super::stopped::MemoryState;
use super::{StartError, ZkServer};
use crate::config::ServerConfig;
use crate::driver::settle::hold_time;
use crate::driver::shared::Shared;
use crate::driver::{catch_up, purge, ticker};
use crate::ensemble::{MemberThreads, Seat};
use crate::four_letter;
use crate::net::accept::Port;
use crate::storage::Disk;

/// Starts the thread and waits until it serves.
pub(super) async fn launch(
    config: ServerConfig,
    port: Option<Port>,
    disk: Arc<dyn Disk>,
    memory_state: Option<MemoryState>,
    seat: Option<Box<Seat>>,
    current: CurrentServer,
) -> Result<ZkServer, StartError> {
    let (theirs, place) = (Arc::clone(&disk), seat.clone());
    let (ready, waits) = oneshot::channel();
    let (ending, ended) = oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("zk-server".to_owned())
        .spawn(move || {
            let _ending: oneshot::Sender<()> = ending;
            run(config, port, theirs, memory_state, place, ready)
        })
        .map_err(StartError::system("start the server's thread"))?;
    match hold_time(waits).await {
        Ok(Ok(up)) => {
            current.set(&up.shared);
            Ok(ZkServer {
                shared: Some(up.shared),
                address: up.address,
                disk,
                thread: Some(thread),
                ended: Some(ended),
                seat,
                current,
            })
        }
        Ok(Err(error)) => Err(error),
        // The thread always answers, unless it panicked before it could.
        Err(_) => {
            let panicked = io::Error::other("it panicked");
            Err(StartError::system("start the server's thread")(panicked))
        }
    }
}

/// What the thread hands out once it serves. Dropped unseen, it stops the server.
#[derive(Debug)]
struct Up {
    shared: Arc<Shared>,
    address: Option<SocketAddr>,
}

/// The server's thread, from start to end.
fn run(
    config: ServerConfig,
    port: Option<Port>,
    disk: Arc<dyn Disk>,
    memory_state: Option<MemoryState>,
    seat: Option<Box<Seat>>,
    ready: oneshot::Sender<Result<Up, StartError>>,
) -> Option<MemoryState> {
    let prepared = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .map_err(StartError::system("make a runtime"))
        .and_then(|runtime| {
            Ok((
                prepare(config, port, disk, memory_state, seat.as_deref(), &runtime)?,
                runtime,
            ))
        });
    let (
        Prepared {
            shared,
            address,
            poller,
            secret,
            mut store,
            member,
        },
        runtime,
    ) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            let _ = ready.send(Err(error));
            return None;
        }
    };
    if let Some(address) = address {
        shared.metrics.set_port(address.port());
    }
    let up = Up {
        shared: Arc::clone(&shared),
        address,
    };
    let connections = std::thread::Builder::new()
        .name("zk-net".to_owned())
        .spawn({
            let shared = Arc::clone(&shared);
            move || poller.run(&shared)
        });
    let connections = match connections {
        Ok(connections) => connections,
        Err(reason) => {
            shared.halt.stop();
            if let Some(store) = &mut store {
                store.stop(&shared);
            }
            leave(&shared, member);
            let action = "start the thread of the connections";
            let _ = ready.send(Err(StartError::system(action)(reason)));
            return None;
        }
    };
    let stop = shared.halt.token().clone();
    runtime.block_on(async {
        tokio::spawn(ticker::run(Arc::clone(&shared)));
        tokio::spawn(catch_up::run(Arc::clone(&shared)));
        tokio::spawn(four_letter::run(Arc::clone(&shared)));
        if shared.config.purge_interval_hours > 0 {
            let retain = shared.config.purge_retain;
            if let Some(store) = &store {
                tokio::spawn(purge::run(Arc::clone(&shared), store.purger(retain)));
            }
            if let Some(member) = &member {
                tokio::spawn(purge::run(Arc::clone(&shared), member.purger(retain)));
            }
        }
        if ready.send(Ok(up)).is_err() {
            shared.halt.stop();
        }
        stop.cancelled().await;
    });
    // Nothing is read any more. A panic has ended the server by itself.
    shared.alarm.ring();
    let _ = connections.join();
    // What was submitted is made safe and answered while the sockets are still there.
    if let Some(store) = &mut store {
        store.stop(&shared);
    }
    leave(&shared, member);
    shared.finish();
    drop(runtime);
    shared.hang_up();
    let secret = secret?;
    let locked = Arc::into_inner(shared)?.into_locked()?;
    Some(MemoryState {
        database: locked.into_engine().into_database(),
        secret,
    })
}

/// Ends a member's part in its ensemble.
fn leave(shared: &Shared, member: Option<MemberThreads>) {
    if let Some(peers) = &shared.peers {
        peers.leave();
    }
    if let Some(member) = member {
        member.join();
    }
}
