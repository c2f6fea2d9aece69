//! An implementation of the [`elections`](crate::suites::sdk::elections) workload that uses raw
//! ZooKeeper operations. It shows how much of the handoff time is spent in the server.
//!
//! Each participant has its own session and creates an ephemeral node. The next participant in line
//! watches the leader's node. The handoff is timed from when the leader steps down until its
//! successor receives the watch notification. No latch implementation can be faster than this.
//! Everything runs on one thread with blocking sockets to minimize client overhead.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::error::{BenchError, BenchResult, Context, ensure};
use crate::load::conn::BlockingConn;
use crate::load::wire;
use crate::load::workload::Span;
use crate::sample::{Latency, latency_histogram};
use crate::suites::sdk::elections::{StepDown, TERM_DURATION};

struct Participant {
    session: BlockingConn,
    node: String,
}

/// The election queue, with the leader at the front.
struct Queue {
    server: SocketAddr,
    /// The path under which the participants create their nodes.
    path: String,
    nodes_created: u64,
    participants: VecDeque<Participant>,
}

/// Measures the latency of leadership handoffs for the duration of `span`. Returns `None` if no
/// handoff completed in that time.
pub(crate) fn run(
    server: SocketAddr,
    path: &str,
    step_down: StepDown,
    participants: usize,
    span: Span,
) -> BenchResult<Option<Latency>> {
    let mut queue = Queue::new(server, path, participants)?;
    let mut histogram = latency_histogram();
    let measure_start = Instant::now() + span.warm_up;
    let deadline = measure_start + span.measure;
    loop {
        let elapsed = queue.hand_off(step_down)?;
        let now = Instant::now();
        if now >= deadline {
            break;
        }
        if now >= measure_start {
            histogram.saturating_record(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX));
        }
    }
    for participant in queue.participants {
        participant.session.close()?;
    }
    Ok(Latency::from_histogram(&histogram))
}

impl Queue {
    fn new(server: SocketAddr, path: &str, participants: usize) -> BenchResult<Self> {
        let mut conn = BlockingConn::open(server)?;
        conn.call_all([wire::create(path, b"", wire::PERSISTENT)])?;
        conn.close()?;
        let mut queue = Self {
            server,
            path: path.to_owned(),
            nodes_created: 0,
            participants: VecDeque::new(),
        };
        for _ in 0..participants {
            queue.enqueue(BlockingConn::open(server)?)?;
        }
        Ok(queue)
    }

    fn enqueue(&mut self, mut session: BlockingConn) -> BenchResult<()> {
        self.nodes_created += 1;
        let node = format!("{}/{}", self.path, self.nodes_created);
        session.call_all([wire::create(&node, b"", wire::EPHEMERAL)])?;
        self.participants.push_back(Participant { session, node });
        Ok(())
    }

    /// Passes leadership to the next participant and moves the old leader to the back of the queue.
    /// Returns how long the handoff took.
    fn hand_off(&mut self, step_down: StepDown) -> BenchResult<Duration> {
        let leader = self.participants.pop_front();
        let (Some(leader), Some(next)) = (leader, self.participants.front_mut()) else {
            return Err(BenchError::Setup(
                "an election needs at least two participants".into(),
            ));
        };
        let Participant {
            session: mut old_leader,
            node,
        } = leader;
        let (err, _) = next.session.call(wire::exists(&node, true))?;
        ensure!(err == 0, "exists({node}) failed with error code {err}");
        hold_term();
        let (elapsed, rejoining) = match step_down {
            StepDown::CloseLatch => {
                let delete = wire::delete(&node);
                let start = Instant::now();
                let xid = old_leader.send(delete)?;
                let elapsed = next.wait_for_deletion(&node, start)?;
                let (err, _) = old_leader.recv_reply(xid)?;
                ensure!(err == 0, "delete({node}) failed with error code {err}");
                (elapsed, old_leader)
            }
            StepDown::KillSession => {
                // Open the participant's next session before killing the current one, as the
                // `LeaderLatch` workload does.
                let replacement = BlockingConn::open(self.server)?;
                let (session, password) = old_leader.session;
                let requests = wire::kill_session(session, &password);
                let connection = TcpStream::connect(self.server);
                let mut connection = connection.with_context(|| "connect to the server".into())?;
                let start = Instant::now();
                let sent = connection.write_all(&requests);
                sent.with_context(|| "send closeSession".into())?;
                let elapsed = next.wait_for_deletion(&node, start)?;
                let drained = connection.read_to_end(&mut Vec::new());
                drained.with_context(|| "wait for the session to close".into())?;
                (elapsed, replacement)
            }
        };
        self.enqueue(rejoining)?;
        Ok(elapsed)
    }
}

/// Sleeps for [`TERM_DURATION`], as the leader does in the `LeaderLatch` workload.
///
/// Handoff latency depends on how long the server has been idle. The two workloads are comparable
/// only if they sleep for the same amount of time.
#[expect(
    clippy::disallowed_methods,
    reason = "the sleep is part of the workload, not a wait for a condition"
)]
fn hold_term() {
    std::thread::sleep(TERM_DURATION);
}

impl Participant {
    /// Waits for the `NodeDeleted` event for `node` and returns the time since `start`.
    fn wait_for_deletion(&mut self, node: &str, start: Instant) -> BenchResult<Duration> {
        let (kind, path) = self.session.recv_notification()?;
        let elapsed = start.elapsed();
        ensure!(
            kind == wire::EVENT_DELETED && path == node,
            "expected NodeDeleted for {node}, got event type {kind} for {path}"
        );
        Ok(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use zk_server_lite::ZkServer;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn participants_become_leader_in_queue_order() {
        let server = ZkServer::start().await.unwrap();
        let addr = server.addr().unwrap();
        let task = tokio::task::spawn_blocking(move || {
            for (step_down, path) in [
                (StepDown::CloseLatch, "/closes"),
                (StepDown::KillSession, "/dies"),
            ] {
                let mut queue = Queue::new(addr, path, 3).unwrap();
                for term in 1..=7 {
                    assert_eq!(queue.participants[0].node, format!("{path}/{term}"));
                    queue.hand_off(step_down).unwrap();
                    let names = queue.participants[0].session.children(path).unwrap();
                    let queued = [1, 2, 3].map(|offset| (term + offset).to_string());
                    assert_eq!(names.len(), 3);
                    assert!(queued.iter().all(|name| names.contains(name)), "{names:?}");
                }
            }
        });
        task.await.unwrap();
    }
}
