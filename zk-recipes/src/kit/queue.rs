//! A path whose children queue: who is there, in which order, and who waits for whom.
//!
//! It asks the server; [`order`](super::order) decides the order. Waiting is in [`contender`](super::contender).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

use bytes::Bytes;
use tokio::sync::watch;
use uuid::Uuid;
use zk_client::{Client, NodeData};
use zk_proto::{ErrorCode, ZPath, ZPathBuf};

use super::attempt_error::AttemptError;
use super::client_views::{with_bounded_retry, with_unlimited_retry};
use super::connection::ConnectionMonitor;
use super::hold_state::HoldState;
use super::movable::new_id;
use super::names::{LEASE_NAME, SEMAPHORE_CHILDREN};
use super::node::MAX_DATA_BYTES;
use super::order::{Czxids, MissingCzxids, QueueRules};
use super::sequence;
use super::wait_timeout::REPLY_TIMEOUT;
use crate::error::{Error, ErrorKind};
use crate::participant::{Explanation, Participant};

/// How many nodes are asked about at once.
const MAX_CONCURRENT_READS: usize = 256;

/// A path whose children queue, and how we take part.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) client: Client,
    /// For what fails without a server.
    pub(crate) bounded_client: Client,
    pub(crate) path: ZPathBuf,
    pub(crate) rules: QueueRules,
    /// What our nodes hold; `None`: the client's default, asked at each create.
    data: Option<Bytes>,
    /// Whether a wait fails with its session.
    pub(crate) fail_on_session_loss: bool,
    movable: bool,
    pub(crate) pending_releases: Arc<PendingReleases>,
}

/// What can be said of a queue beside its path and who takes part.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueOptions {
    pub(crate) data: Option<Bytes>,
    pub(crate) fail_on_session_loss: bool,
    /// Whether others may [move](super::movable) us to the end.
    pub(crate) movable: bool,
}

impl Queue {
    /// Checks what it is given. Nothing is sent.
    pub(crate) fn new(
        client: &Client,
        path: &str,
        rules: QueueRules,
        options: QueueOptions,
    ) -> Result<Self, Error> {
        let bad_path = |error| Error::new(path, ErrorKind::BadPath(error));
        let parent = ZPathBuf::new(path).map_err(bad_path)?;
        let marker = rules.marker();
        if !rules.has_valid_marker() {
            return Err(Error::new(path, ErrorKind::BadName(marker.to_owned())));
        }
        parent
            .join(&format!("{marker}0000000000"))
            .map_err(bad_path)?;
        let bytes = options.data.as_ref().map_or(0, Bytes::len);
        if bytes > MAX_DATA_BYTES {
            let kind = ErrorKind::TooLarge {
                bytes,
                limit: MAX_DATA_BYTES,
            };
            return Err(Error::new(path, kind));
        }
        Ok(Self {
            client: with_unlimited_retry(client),
            bounded_client: with_bounded_retry(client),
            path: parent,
            rules,
            data: options.data,
            fail_on_session_loss: options.fail_on_session_loss,
            movable: options.movable,
            pending_releases: Arc::default(),
        })
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// What a new node of ours holds.
    pub(crate) fn data(&self) -> Bytes {
        let given = self.data.clone();
        given.unwrap_or_else(|| self.client.default_data())
    }

    /// For the name of one new node of ours.
    pub(crate) fn new_id(&self) -> Uuid {
        new_id(self.movable)
    }

    /// Whether whoever came now would have to wait.
    pub(crate) async fn would_block(&self) -> Result<bool, AttemptError> {
        let children = self.children(&self.bounded_client).await?;
        Ok(self.rules.would_block(children.iter().map(String::as_str)))
    }

    /// Whether this child holds now. For the log only: false where its name does not tell, or no server answers.
    pub(crate) async fn is_held_by(&self, child: &str) -> bool {
        let Ok(children) = self.children(&self.bounded_client).await else {
            return false;
        };
        let names = children.iter().map(String::as_str);
        let queue = self.rules.sort(names, &Czxids::default());
        queue.is_ok_and(|queue| {
            let mut holders = queue.iter().filter(|other| other.waits_for.is_none());
            holders.any(|holder| holder.name == child)
        })
    }

    /// How many take part now.
    pub(crate) async fn fetch_count(&self) -> Result<u32, Error> {
        let children = self.children(&self.bounded_client).await;
        let children = children.map_err(|error| Error::from_client(self.path(), error))?;
        Ok(self.count(&children))
    }

    /// How many of these children take part.
    pub(crate) fn count(&self, children: &[String]) -> u32 {
        let contenders = children.iter().filter(|name| self.rules.is_contender(name));
        u32::try_from(contenders.count()).unwrap_or(u32::MAX)
    }

    /// The names of the children now; none where the parent is missing.
    pub(crate) async fn children(&self, client: &Client) -> Result<Vec<String>, zk_client::Error> {
        match client.get_children(self.path()).send().await {
            Ok(children) => Ok(children.names),
            Err(error) if error.is_no_node() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The node of a lease, if no other recipe may use this path, and a semaphore does whose leases are out. It asks only where both
    /// children of a semaphore are among `children`.
    pub(crate) async fn find_conflicting_lease(
        &self,
        children: &[String],
    ) -> Result<Option<String>, zk_client::Error> {
        let exists = |child: &&str| children.iter().any(|name| name == child);
        if !(self.rules.rejects_other_recipes() && SEMAPHORE_CHILDREN.iter().all(exists)) {
            return Ok(None);
        }
        let [_, leases] = SEMAPHORE_CHILDREN;
        let found = match self
            .client
            .get_children(self.child_path(leases))
            .send()
            .await
        {
            Ok(found) => found.names,
            // Deleted since, or of somebody whose leases are not for this client.
            Err(error) if error.is_no_node() || error.code() == Some(ErrorCode::NO_AUTH) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let mut found = found.into_iter();
        let lease = found.find(|name| sequence::split(name, LEASE_NAME).is_some());
        Ok(lease.map(|name| format!("{leases}/{name}")))
    }

    /// All who take part, first come first, each as of one moment, and who does not.
    pub(crate) async fn explain(&self) -> Result<Explanation, Error> {
        let result = self.read_explanation().await;
        result.map_err(|error| Error::from_client(self.path(), error))
    }

    /// The node of the one who came first; `None` if nobody takes part.
    pub(crate) async fn first(&self) -> Result<Option<ZPathBuf>, zk_client::Error> {
        let (children, czxids) = self.list(&self.client).await?;
        let names = children.iter().map(String::as_str);
        let queue = self.rules.sort(names, &czxids);
        let queue = queue.expect("the order is clear");
        let path = |name| {
            self.path
                .join(name)
                .expect("a server's names are well-formed")
        };
        Ok(queue.first().map(|first| path(first.name)))
    }

    /// The names of the children, and what else has to be known for their order.
    async fn list(&self, client: &Client) -> Result<(Vec<String>, Czxids), zk_client::Error> {
        let mut children = self.children(client).await?;
        let mut czxids = Czxids::default();
        loop {
            let names = children.iter().map(String::as_str);
            let Err(missing) = self.rules.sort(names, &czxids) else {
                return Ok((children, czxids));
            };
            let gone = self.fetch_czxids(client, &missing, &mut czxids).await?;
            children.retain(|name| !gone.contains(name));
        }
    }

    async fn read_explanation(&self) -> Result<Explanation, zk_client::Error> {
        let (mut children, czxids, nodes) = loop {
            let (children, czxids) = self.list(&self.bounded_client).await?;
            let nodes = self.read_contenders(&children).await?;
            // If all have gone since the list was read, others can have come before the last one went.
            if !nodes.is_empty() || self.count(&children) == 0 {
                break (children, czxids, nodes);
            }
        };
        // Without those that were gone when they were read: nobody waits for them.
        children.retain(|name| nodes.contains_key(name) || !self.rules.is_contender(name));
        let names = children.iter().map(String::as_str);
        let queue = self.rules.sort(names, &czxids);
        let queue = queue.expect("the order was clear, and nobody was added");
        let path = |name: &str| {
            self.path
                .join(name)
                .expect("a server's names are well-formed")
        };
        let participants = queue.iter().enumerate().filter_map(|(position, entry)| {
            let waits_for = entry.waits_for.map(|index| path(queue[index].name));
            let node = nodes.get(entry.name)?;
            Some(Participant::new(
                path(entry.name),
                position,
                waits_for,
                node.data.clone(),
                &node.stat,
            ))
        });
        Ok(Explanation {
            path: self.path.clone(),
            participants: participants.collect(),
            foreign_children: children
                .iter()
                .filter(|name| !self.rules.is_contender(name))
                .cloned()
                .collect(),
        })
    }

    /// The nodes of those who take part and are still there.
    async fn read_contenders(
        &self,
        children: &[String],
    ) -> Result<BTreeMap<String, NodeData>, zk_client::Error> {
        let mut nodes = BTreeMap::new();
        let contenders = children.iter().filter(|name| self.rules.is_contender(name));
        let contenders: Vec<_> = contenders.collect();
        for batch in contenders.chunks(MAX_CONCURRENT_READS) {
            let reads = batch.iter().map(async |name| {
                let path = self.child_path(name);
                match self.bounded_client.get_data(&path).send().await {
                    Ok(node) => Ok(Some(node)),
                    Err(error) if error.is_no_node() => Ok(None),
                    Err(error) => Err(error),
                }
            });
            for (name, node) in batch.iter().zip(join_all(reads).await) {
                nodes.extend(node?.map(|node| ((*name).clone(), node)));
            }
        }
        Ok(nodes)
    }

    /// Reads when these children were created; returns those that are not there any more. A name is never given twice, so they
    /// are gone for good.
    pub(crate) async fn fetch_czxids(
        &self,
        client: &Client,
        missing: &MissingCzxids<'_>,
        czxids: &mut Czxids,
    ) -> Result<BTreeSet<String>, zk_client::Error> {
        tracing::debug!(path = %self.path, nodes = missing.0.len(), "numbers that tell no order any more");
        let mut gone = BTreeSet::new();
        for names in missing.0.chunks(MAX_CONCURRENT_READS) {
            let reads = names
                .iter()
                .map(|name| client.exists(self.child_path(name)).send());
            for (name, found) in names.iter().zip(join_all(reads).await) {
                match found? {
                    Some(stat) => czxids.insert(*name, stat.czxid),
                    None => drop(gone.insert((*name).to_owned())),
                }
            }
        }
        Ok(gone)
    }

    fn child_path(&self, name: &str) -> String {
        match self.path.as_str() {
            "/" => format!("/{name}"),
            parent => format!("{parent}/{name}"),
        }
    }
}

/// Nodes of one instance of a recipe whose guards are gone already. They must not make an attempt fail that comes after.
#[derive(Debug, Default)]
pub(crate) struct PendingReleases(Mutex<Vec<watch::Receiver<HoldState>>>);

impl PendingReleases {
    fn states(&self) -> std::sync::MutexGuard<'_, Vec<watch::Receiver<HoldState>>> {
        // Each change is one call.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a hold, by the channel of its state, which closes when the node is gone.
    pub(crate) fn track(&self, state: watch::Receiver<HoldState>) {
        let mut states = self.states();
        states.retain(|state| state.has_changed().is_ok());
        states.push(state);
    }

    /// Waits until the nodes are gone that are about to go.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_deleted(&self, client: &Client) {
        let released: Vec<_> = self
            .states()
            .iter()
            .filter(|state| *state.borrow() == HoldState::Released)
            .cloned()
            .collect();
        let deleted = async {
            for mut state in released {
                while state.changed().await.is_ok() {}
            }
        };
        let mut connection = ConnectionMonitor::new(client);
        tokio::select! {
            biased;
            () = deleted => {}
            // A server that refuses the delete keeps the node until the session ends: not our time.
            () = connection.wait_connected_for(REPLY_TIMEOUT) => {}
        }
    }
}

/// Runs requests at the same time, sent in their order.
async fn join_all<F: Future>(requests: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut requests: Vec<_> = requests.map(|request| (Box::pin(request), None)).collect();
    std::future::poll_fn(|cx| {
        let mut is_pending = false;
        for (request, reply) in requests.iter_mut().filter(|(_, reply)| reply.is_none()) {
            match request.as_mut().poll(cx) {
                Poll::Ready(output) => *reply = Some(output),
                Poll::Pending => is_pending = true,
            }
        }
        if is_pending {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    })
    .await;
    requests
        .into_iter()
        .filter_map(|(_, reply)| reply)
        .collect()
}
