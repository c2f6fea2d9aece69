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

use super::connection::Connection;
use super::hold_state::HoldState;
use super::movable::new_id;
use super::names::{LEASE_NAME, SEMAPHORE};
use super::node::MAX_DATA;
use super::order::{Contenders, Czxids, Undecided};
use super::patience::ANSWERS;
use super::sequence;
use super::setback::Setback;
use super::views::{asking, patient};
use crate::error::{Error, ErrorKind};
use crate::participant::{Explanation, Participant};

/// How many nodes are asked about at once.
const MAX_READS: usize = 256;

/// A path whose children queue, and how we take part.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) client: Client,
    /// For what fails without a server.
    pub(crate) asking: Client,
    pub(crate) path: ZPathBuf,
    pub(crate) contenders: Contenders,
    /// What our nodes hold; `None`: the client's default, asked at each create.
    data: Option<Bytes>,
    /// Whether a wait fails with its session.
    pub(crate) fails_with_session: bool,
    movable: bool,
    pub(crate) leaving: Arc<Leaving>,
}

/// What can be said of a queue beside its path and who takes part.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueOptions {
    pub(crate) data: Option<Bytes>,
    pub(crate) fails_with_session: bool,
    /// Whether others may [move](super::movable) us to the end.
    pub(crate) movable: bool,
}

impl Queue {
    /// Checks what it is given. Nothing is sent.
    pub(crate) fn new(
        client: &Client,
        path: &str,
        contenders: Contenders,
        options: QueueOptions,
    ) -> Result<Self, Error> {
        let bad_path = |error| Error::new(path, ErrorKind::BadPath(error));
        let parent = ZPathBuf::new(path).map_err(bad_path)?;
        let marker = contenders.marker();
        if !contenders.can_be_told() {
            return Err(Error::new(path, ErrorKind::BadName(marker.to_owned())));
        }
        parent
            .join(&format!("{marker}0000000000"))
            .map_err(bad_path)?;
        let bytes = options.data.as_ref().map_or(0, Bytes::len);
        if bytes > MAX_DATA {
            let kind = ErrorKind::TooLarge {
                bytes,
                limit: MAX_DATA,
            };
            return Err(Error::new(path, kind));
        }
        Ok(Self {
            client: patient(client),
            asking: asking(client),
            path: parent,
            contenders,
            data: options.data,
            fails_with_session: options.fails_with_session,
            movable: options.movable,
            leaving: Arc::default(),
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
    pub(crate) async fn is_taken(&self) -> Result<bool, Setback> {
        let children = self.children(&self.asking).await?;
        Ok(self
            .contenders
            .keep_waiting(children.iter().map(String::as_str)))
    }

    /// Whether this child holds now. For the log only: false where its name does not tell, or no server answers.
    pub(crate) async fn is_held_by(&self, child: &str) -> bool {
        let Ok(children) = self.children(&self.asking).await else {
            return false;
        };
        let names = children.iter().map(String::as_str);
        let queue = self.contenders.in_order(names, &Czxids::default());
        queue.is_ok_and(|queue| {
            let mut holders = queue.iter().filter(|other| other.waits_for.is_none());
            holders.any(|holder| holder.name == child)
        })
    }

    /// How many take part now.
    pub(crate) async fn count_now(&self) -> Result<u32, Error> {
        let children = self.children(&self.asking).await;
        let children = children.map_err(|error| Error::failed(self.path(), error))?;
        Ok(self.count(&children))
    }

    /// How many of these children take part.
    pub(crate) fn count(&self, children: &[String]) -> u32 {
        let contenders = children
            .iter()
            .filter(|name| self.contenders.includes(name));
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
    pub(crate) async fn lease_beside(
        &self,
        children: &[String],
    ) -> Result<Option<String>, zk_client::Error> {
        let is_there = |below: &&str| children.iter().any(|name| name == below);
        if !(self.contenders.is_alone() && SEMAPHORE.iter().all(is_there)) {
            return Ok(None);
        }
        let [_, leases] = SEMAPHORE;
        let found = match self.client.get_children(self.child(leases)).send().await {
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
        let told = self.look_at_all().await;
        told.map_err(|error| Error::failed(self.path(), error))
    }

    /// The node of the one who came first; `None` if nobody takes part.
    pub(crate) async fn first(&self) -> Result<Option<ZPathBuf>, zk_client::Error> {
        let (children, czxids) = self.list(&self.client).await?;
        let names = children.iter().map(String::as_str);
        let queue = self.contenders.in_order(names, &czxids);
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
            let Err(undecided) = self.contenders.in_order(names, &czxids) else {
                return Ok((children, czxids));
            };
            let gone = self.learn(client, &undecided, &mut czxids).await?;
            children.retain(|name| !gone.contains(name));
        }
    }

    async fn look_at_all(&self) -> Result<Explanation, zk_client::Error> {
        let (mut children, czxids, nodes) = loop {
            let (children, czxids) = self.list(&self.asking).await?;
            let nodes = self.read(&children).await?;
            // If all have gone since the list was read, others can have come before the last one went.
            if !nodes.is_empty() || self.count(&children) == 0 {
                break (children, czxids, nodes);
            }
        };
        // Without those that were gone when they were read: nobody waits for them.
        children.retain(|name| nodes.contains_key(name) || !self.contenders.includes(name));
        let names = children.iter().map(String::as_str);
        let queue = self.contenders.in_order(names, &czxids);
        let queue = queue.expect("the order was clear, and nobody was added");
        let path = |name: &str| {
            self.path
                .join(name)
                .expect("a server's names are well-formed")
        };
        let participants = queue.iter().enumerate().filter_map(|(position, own)| {
            let waits_for = own.waits_for.map(|place| path(queue[place].name));
            let node = nodes.get(own.name)?;
            Some(Participant::new(
                path(own.name),
                position,
                waits_for,
                node.data.clone(),
                &node.stat,
            ))
        });
        Ok(Explanation {
            path: self.path.clone(),
            participants: participants.collect(),
            strangers: children
                .iter()
                .filter(|name| !self.contenders.includes(name))
                .cloned()
                .collect(),
        })
    }

    /// The nodes of those who take part and are still there.
    async fn read(
        &self,
        children: &[String],
    ) -> Result<BTreeMap<String, NodeData>, zk_client::Error> {
        let mut nodes = BTreeMap::new();
        let contenders = children
            .iter()
            .filter(|name| self.contenders.includes(name));
        let contenders: Vec<_> = contenders.collect();
        for contenders in contenders.chunks(MAX_READS) {
            let reads = contenders.iter().map(async |name| {
                let path = self.child(name);
                match self.asking.get_data(&path).send().await {
                    Ok(node) => Ok(Some(node)),
                    Err(error) if error.is_no_node() => Ok(None),
                    Err(error) => Err(error),
                }
            });
            for (name, node) in contenders.iter().zip(all(reads).await) {
                nodes.extend(node?.map(|node| ((*name).clone(), node)));
            }
        }
        Ok(nodes)
    }

    /// Reads when these children were created; returns those that are not there any more. A name is never given twice, so they
    /// are gone for good.
    pub(crate) async fn learn(
        &self,
        client: &Client,
        undecided: &Undecided<'_>,
        czxids: &mut Czxids,
    ) -> Result<BTreeSet<String>, zk_client::Error> {
        tracing::debug!(path = %self.path, nodes = undecided.0.len(), "numbers that tell no order any more");
        let mut gone = BTreeSet::new();
        for names in undecided.0.chunks(MAX_READS) {
            let reads = names
                .iter()
                .map(|name| client.exists(self.child(name)).send());
            for (name, found) in names.iter().zip(all(reads).await) {
                match found? {
                    Some(stat) => czxids.learn(*name, stat.czxid),
                    None => drop(gone.insert((*name).to_owned())),
                }
            }
        }
        Ok(gone)
    }

    fn child(&self, name: &str) -> String {
        match self.path.as_str() {
            "/" => format!("/{name}"),
            parent => format!("{parent}/{name}"),
        }
    }
}

/// Nodes of one instance of a recipe whose guards are gone already. They must not make an attempt fail that comes after.
#[derive(Debug, Default)]
pub(crate) struct Leaving(Mutex<Vec<watch::Receiver<HoldState>>>);

impl Leaving {
    fn states(&self) -> std::sync::MutexGuard<'_, Vec<watch::Receiver<HoldState>>> {
        // Each change is one call.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a hold, by the channel of its state, which closes when the node is gone.
    pub(crate) fn follow(&self, state: watch::Receiver<HoldState>) {
        let mut states = self.states();
        states.retain(|state| state.has_changed().is_ok());
        states.push(state);
    }

    /// Waits until the nodes are gone that are about to go.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn gone(&self, client: &Client) {
        let leaving: Vec<_> = self
            .states()
            .iter()
            .filter(|state| *state.borrow() == HoldState::Released)
            .cloned()
            .collect();
        let gone = async {
            for mut state in leaving {
                while state.changed().await.is_ok() {}
            }
        };
        let mut connection = Connection::new(client);
        tokio::select! {
            biased;
            () = gone => {}
            // A server that refuses the delete keeps the node until the session ends: not our time.
            () = connection.connected_for(ANSWERS) => {}
        }
    }
}

/// Runs requests at the same time, sent in their order.
async fn all<F: Future>(requests: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut requests: Vec<_> = requests.map(|request| (Box::pin(request), None)).collect();
    std::future::poll_fn(|cx| {
        let mut waiting = false;
        for (request, answer) in requests.iter_mut().filter(|(_, answer)| answer.is_none()) {
            match request.as_mut().poll(cx) {
                Poll::Ready(answered) => *answer = Some(answered),
                Poll::Pending => waiting = true,
            }
        }
        if waiting {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    })
    .await;
    requests
        .into_iter()
        .filter_map(|(_, answer)| answer)
        .collect()
}
