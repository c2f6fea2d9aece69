//! Leadership transfer: making a chosen participant next in line to become the leader.
//!
//! The participants between the leader and the successor move to the back of the queue, so fencing
//! tokens keep increasing from term to term. A single transaction deletes their nodes. A waiter
//! that finds its node missing rejoins the queue by itself, so no further coordination is needed.
//!
//! [`next_step`] is a pure function that plans the transaction from the participant list. The
//! invariants are:
//!
//! * The leader's node is never modified, so the transaction never starts or ends a term. The
//!   transaction checks that the leader's node still exists, which guarantees that the leader has
//!   not changed.
//! * The transaction is atomic. Every retry reads the participant list and makes a new plan. A
//!   retry therefore notices if an earlier attempt committed despite returning an error.
//! * Participants after the successor are unaffected.
//! * A participant is moved only if its node name marks it as
//!   [movable](crate::wait_queue::movable), meaning that it rejoins the queue when its node is
//!   deleted.

use zk_client::{ErrorCode, Outcome};
use zk_proto::ZPath;

use super::participants::read_until;
use crate::error::{ElectionError, Error, ErrorKind};
use crate::operation::WriteFlag;
use crate::session::connection::ConnectionMonitor;
use crate::wait_queue::movable::is_movable;
use crate::wait_queue::participant::Participant;
use crate::wait_queue::queue::WaitQueue;

/// The action needed to make a participant next in line.
#[derive(Debug, PartialEq, Eq)]
enum Step<'p> {
    /// The successor is already directly after the leader.
    Done(&'p Participant),
    /// The participants between the leader and the successor must rejoin the queue.
    Move {
        leader: &'p Participant,
        between: &'p [Participant],
        successor: &'p Participant,
    },
}

/// Determines what must be done to make the participant with the given `id` next in line for
/// leadership.
///
/// `participants` must be in queue order. If `leader` is `Some`, it must be the path of the first
/// node in the queue; otherwise this returns `NotLeader`.
fn next_step<'p>(
    participants: &'p [Participant],
    leader: Option<ZPath<'_>>,
    id: &str,
) -> Result<Step<'p>, ErrorKind> {
    let not_found =
        || ErrorKind::Election(ElectionError::ParticipantNotFound { id: id.to_owned() });
    let (first, waiting) = match (participants.split_first(), leader) {
        (Some((first, waiting)), leader)
            if leader.is_none_or(|leader| leader == first.path.as_path()) =>
        {
            (first, waiting)
        }
        (None, None) => return Err(not_found()),
        _ => return Err(ErrorKind::Election(ElectionError::NotLeader)),
    };
    let index = waiting
        .iter()
        .position(|participant| participant.id() == id);
    let index = index.ok_or_else(not_found)?;
    let (between, successor) = (&waiting[..index], &waiting[index]);
    let mut names = between
        .iter()
        .filter_map(|participant| participant.path.name());
    if let Some(unmovable) = names.find(|name| !is_movable(name)) {
        let node = unmovable.to_owned();
        return Err(ErrorKind::Election(ElectionError::NotMovable { node }));
    }
    Ok(match between {
        [] => Step::Done(successor),
        _ => Step::Move {
            leader: first,
            between,
            successor,
        },
    })
}

/// Makes the participant with the given id next in line for leadership.
///
/// Returns the chosen participant. If several waiting participants have this id, the one closest to
/// the front of the queue is chosen.
///
/// # Cancellation
///
/// The outcome is unknown if the future is dropped. The successor may already be next in the queue.
pub(super) async fn set_successor(
    queue: &WaitQueue,
    leader: Option<ZPath<'_>>,
    id: &str,
    flag: &WriteFlag,
) -> Result<Participant, Error> {
    let mut connection = ConnectionMonitor::new(&queue.client);
    let is_successor = |other: &Participant| !other.is_holder() && other.id() == id;
    let mut is_synced = false;
    // Whether a transaction may have committed without our knowledge.
    let mut outcome = Outcome::NotDone;
    let error = loop {
        let participants = match read_until(queue, is_successor).await {
            Ok(participants) => participants,
            Err(error) => break error,
        };
        let (leader, between, successor) = match next_step(&participants, leader, id) {
            Ok(Step::Done(successor)) => return Ok(successor.clone()),
            Ok(Step::Move {
                leader,
                between,
                successor,
            }) => (leader, between, successor),
            // A lagging server may not yet list a participant that has just joined. Sync and retry
            // once.
            Err(_) if !is_synced => {
                if let Err(error) = connection.sync(&queue.client, queue.path()).await {
                    break Error::from_client(queue.path(), error);
                }
                is_synced = true;
                continue;
            }
            Err(kind) => break Error::new(queue.path().as_str(), kind),
        };
        tracing::info!(
            path = %queue.path,
            %id,
            moved = between.len(),
            "moving waiters to the back of the election queue to make the successor next in line"
        );
        let mut multi = queue.client.multi();
        multi.check(&leader.path);
        multi.check(&successor.path);
        for participant in between {
            multi.delete(&participant.path);
        }
        flag.set();
        let Err(error) = multi.commit().await.map_err(zk_client::Error::from) else {
            return Ok(Participant {
                position: 1,
                waits_for: Some(leader.path.clone()),
                ..successor.clone()
            });
        };
        if error.outcome() != Outcome::NotDone {
            outcome = Outcome::Unknown;
        } else if outcome == Outcome::NotDone {
            flag.clear();
        }
        match error.code() {
            // The server has lost contact with the quorum, and the client is looking for another.
            Some(ErrorCode::NOT_READ_ONLY) => {
                connection.wait_connected().await;
            }
            // A participant left concurrently, or the reply was lost. Read the list again to find
            // out the result.
            Some(ErrorCode::NO_NODE) => {}
            _ if error.is_transient() => {}
            _ => break Error::from_write(queue.path(), error),
        }
    };
    Err(error.with_outcome(outcome))
}

#[cfg(test)]
mod tests {
    use zk_proto::{SessionId, Stat, ZPathBuf, Zxid};

    use super::*;
    use crate::guard::FencingToken;
    use crate::wait_queue::movable::new_id;

    /// The index of the client that starts as the leader and hands over leadership.
    const LEADER: usize = 0;
    const CLIENTS: usize = 4;
    /// The successor that each of two concurrent handover requests asks for. The first request
    /// comes from the leader, and the second from another client.
    const SUCCESSORS: [usize; 2] = [3, 2];

    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// The client leaves the election or its session expires.
        Leaves(usize),
        /// A client that has no node rejoins the queue.
        Enqueues(usize),
        /// The handover request with this index reads the participant list and plans its
        /// transaction.
        Plans(usize),
        /// The handover request with this index tries to commit its transaction.
        ///
        /// Lost replies are not modeled, because the participant list is always read again after a
        /// failed commit attempt.
        Commits(usize),
        /// The leader's handover completes and its term ends.
        TermEnds,
    }

    /// A planned transaction, with the nodes to check and the nodes to delete.
    #[derive(Clone, Debug, Default)]
    struct Plan {
        checked: Vec<ZPathBuf>,
        between: Vec<ZPathBuf>,
        done: bool,
    }

    #[derive(Clone)]
    struct Model {
        /// The participants in creation order. The first is the leader.
        nodes: Vec<Participant>,
        created: i64,
        /// The index of the simulated Java Curator client, if any. A handover must not delete this
        /// client's node.
        java: Option<usize>,
        leader_path: ZPathBuf,
        requests: [Plan; 2],
        terms: Vec<FencingToken>,
    }

    impl Model {
        fn new(java: Option<usize>) -> Self {
            let mut model = Self {
                nodes: Vec::new(),
                created: 0,
                java,
                leader_path: ZPathBuf::new("/none").unwrap(),
                requests: Default::default(),
                terms: Vec::new(),
            };
            for client in 0..CLIENTS {
                model.enqueue(client);
            }
            model.leader_path = model.nodes[LEADER].path.clone();
            model
        }

        fn position(&self, client: usize) -> Option<usize> {
            let session = SessionId(i64::try_from(client).unwrap());
            self.nodes
                .iter()
                .position(|participant| participant.session == session)
        }

        fn enqueue(&mut self, client: usize) {
            let id = new_id(self.java != Some(client));
            let path = format!("/e/_c_{id}-latch-{:010}", self.created);
            self.created += 1;
            let stat = Stat {
                czxid: Zxid(self.created),
                ephemeral_owner: SessionId(i64::try_from(client).unwrap()),
                ..Stat::default()
            };
            let (path, id) = (ZPathBuf::new(path).unwrap(), client.to_string());
            let node = Participant::new(path, self.nodes.len(), None, id.into(), &stat);
            self.nodes.push(node);
        }

        fn decide(&self, request: usize) -> Result<Plan, ErrorKind> {
            let leader = (request == 0).then_some(self.leader_path.as_path());
            let path = |participant: &Participant| participant.path.clone();
            let step = next_step(&self.nodes, leader, &SUCCESSORS[request].to_string())?;
            Ok(match step {
                Step::Done(successor) => {
                    assert_eq!(self.position(SUCCESSORS[request]), Some(1));
                    assert_eq!(*successor, self.nodes[1]);
                    Plan {
                        done: true,
                        ..Plan::default()
                    }
                }
                Step::Move {
                    leader,
                    between,
                    successor,
                } => Plan {
                    checked: vec![path(leader), path(successor)],
                    between: between.iter().map(path).collect(),
                    done: false,
                },
            })
        }

        fn commit(&mut self, plan: &Plan) -> bool {
            let exists = |path: &ZPathBuf| {
                self.nodes
                    .iter()
                    .any(|participant| participant.path == *path)
            };
            let succeeds = plan.checked.iter().chain(&plan.between).all(exists);
            if succeeds {
                let first = self.nodes[0].path.clone();
                let java = self.java.and_then(|java| self.position(java));
                let java = java.map(|index| self.nodes[index].path.clone());
                self.nodes
                    .retain(|participant| !plan.between.contains(&participant.path));
                assert_eq!(
                    self.nodes[0].path, first,
                    "the transaction must not change the leader"
                );
                assert_eq!(self.nodes[1].path, plan.checked[1]);
                assert!(java.is_none_or(|java| {
                    self.nodes
                        .iter()
                        .any(|participant| participant.path == java)
                }));
            }
            succeeds
        }

        /// Applies `event`. Returns `false` if it is impossible in the current state.
        fn step(&mut self, event: Event) -> bool {
            let possible = match event {
                Event::Leaves(client) => self
                    .position(client)
                    .map(|index| self.nodes.remove(index))
                    .is_some(),
                Event::Enqueues(client) => {
                    let enqueues = self.position(client).is_none();
                    if enqueues {
                        self.enqueue(client);
                    }
                    enqueues
                }
                Event::Plans(request) => match self.decide(request) {
                    Ok(plan) => {
                        self.requests[request] = plan;
                        true
                    }
                    Err(_) => false,
                },
                Event::Commits(request) => {
                    let plan = std::mem::take(&mut self.requests[request]);
                    let commits = !plan.between.is_empty();
                    if commits {
                        self.commit(&plan);
                    }
                    commits
                }
                Event::TermEnds => {
                    let done = std::mem::take(&mut self.requests[0].done);
                    self.nodes
                        .retain(|participant| !done || participant.path != self.leader_path);
                    done
                }
            };
            let leader_token = self
                .nodes
                .first()
                .map(|participant| participant.fencing_token);
            if leader_token.is_some() && leader_token != self.terms.last().copied() {
                self.terms.extend(leader_token);
            }
            possible
        }
    }

    fn check(model: &Model, events: &mut Vec<Event>, depth: usize) -> usize {
        assert!(model.terms.is_sorted(), "{events:?}: {:?}", model.terms);
        // If no other event intervenes, each request is either rejected or completed in one
        // transaction.
        for request in 0..SUCCESSORS.len() {
            let mut undisturbed = model.clone();
            if let Ok(plan) = undisturbed.decide(request)
                && !plan.done
            {
                assert!(undisturbed.commit(&plan), "{events:?}");
                assert!(undisturbed.decide(request).unwrap().done, "{events:?}");
            }
        }
        if depth == 0 {
            return 1;
        }
        let clients =
            (0..CLIENTS).flat_map(|client| [Event::Leaves(client), Event::Enqueues(client)]);
        let requests = (0..SUCCESSORS.len())
            .flat_map(|request| [Event::Plans(request), Event::Commits(request)]);
        let mut checked = 1;
        for event in clients.chain(requests).chain([Event::TermEnds]) {
            let mut next = model.clone();
            events.push(event);
            if next.step(event) {
                checked += check(&next, events, depth - 1);
            }
            events.pop();
        }
        checked
    }

    #[test]
    fn fencing_tokens_increase_regardless_of_handover_event_order() {
        for java in [None, Some(1), Some(2), Some(3), Some(LEADER)] {
            let checked = check(&Model::new(java), &mut Vec::new(), 5);
            assert!(checked > 1000, "{checked}");
        }
    }

    #[test]
    fn handover_fails_if_java_waiter_is_ahead_or_id_is_unknown() {
        let moved_count = |java, id: &str| {
            let model = Model::new(java);
            next_step(&model.nodes, None, id).map(|step| match step {
                Step::Done(_) => 0,
                Step::Move { between, .. } => between.len(),
            })
        };
        assert_eq!(moved_count(None, "3").unwrap(), 2);
        assert_eq!(moved_count(None, "1").unwrap(), 0);
        // The leader, the successor and later participants may all be Java clients.
        for java in [LEADER, 2, 3] {
            assert_eq!(moved_count(Some(java), "2").unwrap(), 1);
        }
        let error = moved_count(Some(1), "2").unwrap_err();
        assert!(
            matches!(error, ErrorKind::Election(ElectionError::NotMovable { node }) if node.ends_with("0000000001"))
        );
        for unknown_id in ["0", "7", ""] {
            let error = moved_count(None, unknown_id).unwrap_err();
            assert!(
                matches!(error, ErrorKind::Election(ElectionError::ParticipantNotFound { id }) if id == unknown_id)
            );
        }
    }

    #[test]
    fn former_leader_cannot_hand_over() {
        let mut model = Model::new(None);
        assert!(model.step(Event::Leaves(LEADER)));
        assert!(matches!(
            model.decide(0),
            Err(ErrorKind::Election(ElectionError::NotLeader))
        ));
        let not_found = next_step(&[], None, "1").unwrap_err();
        assert!(matches!(
            not_found,
            ErrorKind::Election(ElectionError::ParticipantNotFound { .. })
        ));
    }
}
