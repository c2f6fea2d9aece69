//! An item that a consumer has: how it gets it, and what becomes of it.
//!
//! A node can hold several items, which are handed out one by one under one claim. Whoever is done with one takes it out of the node, and
//! with the last one the node goes. [The module page](super) says what must hold.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, watch};

use zk_client::{CreateMode, ErrorCode, Multi, Outcome, QuorumHeartbeat, Stat};
use zk_proto::{SessionId, ZPathBuf, Zxid};

use super::claim_nodes::{ClaimNodes, CreateError};
use super::delivery::Delivery;
use super::envelope;
use super::items::{Items, NewItem, make_path};
use super::names::Place;
use super::shelf::Shelf;
use crate::error::{Error, ErrorKind};
use crate::guard::GuardWatcher;
use crate::kit::connection::Connection;
use crate::kit::hold::HoldWatcher;
use crate::kit::hold_state::{HoldState, Loss};
use crate::kit::listing::child;
use crate::kit::node::ANY_VERSION;
use crate::kit::receipt::{Proof, commit};
use crate::kit::setback::Setback;

/// What an error says to whoever has lost an item. Nobody acquires one.
pub(super) const COMES_AGAIN: &str = "the item is delivered again if it is in the queue still";

/// What all claims of one consumer share.
#[derive(Clone, Debug)]
pub(super) struct Claims {
    pub(super) items: Arc<Items>,
    pub(super) connection: Connection,
    /// Takes claims that nobody needs any more.
    pub(super) returned: mpsc::UnboundedSender<Returned>,
}

/// A claim that is to be given back.
#[derive(Debug)]
pub(super) struct Returned {
    pub(super) place: Place,
    nodes: ClaimNodes,
    session: SessionId,
    token: Zxid,
    /// Whether the user has seen the item.
    pub(super) handed: bool,
}

/// How an attempt to get an item ended.
#[derive(Debug)]
pub(super) enum Attempt {
    /// One for each item in the node.
    Won(Vec<Delivery>),
    /// Another consumer has it.
    Refused(Place),
    /// It was left in the queue because no caller is waiting for it.
    Unwanted(Place),
    /// It is not there any more.
    Gone(Place),
    /// It is nothing to work on for this consumer, and this is why: for each item in the node.
    Bad(Place, Vec<Error>),
}

impl Claims {
    /// Claims an item, and reads it.
    pub(super) async fn claim(self, place: Place, session: SessionId) -> Result<Attempt, Setback> {
        let client = self.items.client.with_session(session);
        let item = self.items.item(&place);
        let nodes = ClaimNodes::new(self.items.lock_path.as_path(), &place.name);
        let mut connection = self.connection.clone();
        let mut stale = None;
        let (token, mut read) = loop {
            connection.mark_seen();
            // Sent in this order: one round trip for both.
            let create = nodes.create(&client, stale.as_deref());
            let (created, read) = tokio::join!(biased; create, client.get_data(&item).send());
            match created {
                Ok(Some(token)) => break (token, read),
                Ok(None) if read.is_err_and(|error| error.is_no_node()) => {
                    return Ok(Attempt::Gone(place));
                }
                Ok(None) => return Ok(Attempt::Refused(place)),
                Err(CreateError::NoLockPath) => make_path(&client, &self.items.lock_path).await?,
                Err(CreateError::StaleOwner) => match nodes.stale_tokens(&client).await {
                    Ok(tokens) => stale = tokens,
                    Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => {
                        return Ok(Attempt::Refused(place));
                    }
                    Err(error) => return Err(error.into()),
                },
                // The reply was lost. If the claim was created, it ends with the session.
                Err(CreateError::Failed(_)) if connection.now().session() != Some(session) => {
                    return Err(connection.now().into());
                }
                Err(CreateError::Failed(error)) => return Err(error.into()),
            }
        };
        let heartbeat = client.quorum_heartbeat();
        if !client.wait_until_safe(session).await {
            return Err(connection.now().into());
        }
        let claim = Claim {
            _heartbeat: Some(heartbeat),
            nodes,
            claims: self,
            place,
            session,
            token,
            state: watch::Sender::new(HoldState::Held),
            handed: AtomicBool::new(false),
            node: Mutex::default(),
        };
        // Repeated after a lost connection, the read may be older than the claim: whoever had the item then may be done with it.
        if !connection.stood(session) {
            read = client.get_data(&item).send().await;
        }
        let node = match read {
            Ok(node) => node,
            Err(error) if error.is_no_node() => return Ok(Attempt::Gone(claim.place.clone())),
            Err(error) => return unreadable(claim.place.clone(), &item, error),
        };
        // Without the buffer that it was received in.
        claim
            .open(Bytes::copy_from_slice(&node.data), &node.stat)
            .await
    }

    /// Takes an item out of the queue before it is worked on. Nobody has it if this process ends.
    pub(super) async fn take(self, place: Place, shelf: &Shelf) -> Result<Attempt, Setback> {
        let item = self.items.item(&place);
        let read = self.items.client.get_data(&item).send();
        let node = match shelf.unless_closed(read).await? {
            Ok(node) => node,
            Err(error) if error.is_no_node() => return Ok(Attempt::Gone(place)),
            Err(error) => return unreadable(place, &item, error),
        };
        if !shelf.has_waiting_caller().await {
            return Ok(Attempt::Unwanted(place));
        }
        let data = Bytes::copy_from_slice(&node.data);
        match take(&self.items, &item, node.stat.version, &data).await? {
            Taken::Ours => {}
            Taken::Gone => return Ok(Attempt::Gone(place)),
            Taken::InDoubt(error) => {
                let errors = match self.items.decode(data) {
                    Ok(items) => items.into_iter().map(|data| {
                        let kind = ErrorKind::TakenInDoubt { data };
                        Error::new(item.as_str(), kind)
                    }),
                    // Whatever it is, nobody could work on it.
                    Err(_) => return Ok(Attempt::Bad(place, vec![error])),
                };
                return Ok(Attempt::Bad(place, errors.collect()));
            }
        }
        let claim = Claim {
            _heartbeat: None,
            nodes: ClaimNodes::new(self.items.lock_path.as_path(), &place.name),
            claims: self,
            place,
            session: SessionId(0),
            token: node.stat.czxid,
            state: watch::Sender::new(HoldState::Released),
            handed: AtomicBool::new(false),
            node: Mutex::default(),
        };
        claim.open(data, &node.stat).await
    }

    /// Deletes a claim, and no other that is there instead by now.
    pub(super) async fn give_back(&self, returned: &Returned) {
        let client = self.items.client.with_session(returned.session);
        let Err(failed) = returned.nodes.release(&client, returned.token).await else {
            return;
        };
        match failed.into() {
            // It goes with the session, or is gone.
            Setback::SessionEnded | Setback::Closed => {}
            refusal => {
                let what = "a claim stays until the session ends, and nobody gets its item";
                let error = Error::setback(&returned.nodes.claim, refusal);
                self.items.client.report_background_error(what, error);
            }
        }
    }
}

/// An item may have an access list of its own, which keeps this consumer from it and not from others.
fn unreadable(place: Place, item: &str, error: zk_client::Error) -> Result<Attempt, Setback> {
    if error.code() == Some(ErrorCode::NO_AUTH) {
        return Ok(Attempt::Bad(place, vec![Error::failed(item, error)]));
    }
    Err(error.into())
}

/// What came of taking an item without a claim.
pub(super) enum Taken {
    Ours,
    Gone,
    /// The session ended before the answer came.
    InDoubt(Error),
}

/// Deletes an item, so that it belongs to whoever succeeds.
pub(super) async fn take(
    items: &Items,
    item: &str,
    version: i32,
    data: &Bytes,
) -> Result<Taken, Setback> {
    loop {
        let taken = items.receipts.commit(|multi| {
            multi.delete(item).version(version);
        });
        let Err(error) = taken.await else {
            return Ok(Taken::Ours);
        };
        if error.is_bad_version() {
            return Ok(Taken::Gone);
        }
        if error.outcome() == Outcome::Unknown {
            let data = data.clone();
            return Ok(Taken::InDoubt(Error::new(
                item,
                ErrorKind::TakenInDoubt { data },
            )));
        }
        if !error.is_no_node() {
            return Err(error.into());
        }
        // The item's, or that of the receipts.
        if items.client.exists(item).send().await?.is_none() {
            return Ok(Taken::Gone);
        }
        items.make_paths().await?;
    }
}

/// A node that this consumer has.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) claims: Claims,
    pub(super) place: Place,
    /// They exist only if the claim [is kept](Self::is_kept).
    nodes: ClaimNodes,
    /// That of no session: the node was deleted before it was handed out.
    session: SessionId,
    /// When its node was created.
    token: Zxid,
    /// `Held` until the node is gone, or given back.
    state: watch::Sender<HoldState>,
    /// Whether the user has seen an item of it.
    pub(super) handed: AtomicBool,
    node: Mutex<Node>,
    /// `None` unless the claim is kept.
    _heartbeat: Option<QuorumHeartbeat>,
}

/// What is in the node still.
#[derive(Debug, Default)]
struct Node {
    /// When it was made.
    created: Zxid,
    version: i32,
    /// The version of the claim's token, which counts the items that are finished.
    finished: i32,
    /// By their numbers.
    items: Vec<(usize, Bytes)>,
}

impl Claim {
    /// Makes deliveries of what was read.
    async fn open(self, data: Bytes, stat: &Stat) -> Result<Attempt, Setback> {
        let items: Vec<_> = match self.claims.items.decode(data.clone()) {
            Ok(items) => items.into_iter().enumerate().collect(),
            Err(why) => {
                *self.node.lock().await = Node {
                    created: stat.czxid,
                    version: stat.version,
                    finished: 0,
                    items: vec![(0, data.clone())],
                };
                let aside = (self.claims.items.aside_path.clone(), data);
                let moved = self.finish(0, Some(aside)).await;
                let node = self.place.name.to_string();
                let path = self.claims.items.path.as_str();
                let error = match moved {
                    Ok(()) => Error::new(path, ErrorKind::BadItem { node, why }),
                    // It is there still, or another consumer was faster.
                    Err(error) if error.is_lost() => return Err(Setback::SessionEnded),
                    Err(error) => error,
                };
                tracing::warn!(%error, why, "an item cannot be read");
                return Ok(Attempt::Bad(self.place.clone(), vec![error]));
            }
        };
        *self.node.lock().await = Node {
            created: stat.czxid,
            version: stat.version,
            finished: 0,
            items: items.clone(),
        };
        let claim = Arc::new(self);
        let deliveries = items.into_iter().map(|(number, data)| Delivery {
            claim: Arc::clone(&claim),
            number,
            data,
        });
        Ok(Attempt::Won(deliveries.collect()))
    }

    /// Whether the items are in the queue until they are acknowledged.
    pub(super) fn is_kept(&self) -> bool {
        self.session != SessionId(0)
    }

    pub(super) fn is_over(&self) -> bool {
        self.claims.connection.now().session() != Some(self.session)
    }

    /// Takes an item out of the queue for good; with `moved`, these bytes are put below that path in the same transaction.
    pub(super) async fn finish(
        &self,
        number: usize,
        moved: Option<(ZPathBuf, Bytes)>,
    ) -> Result<(), Error> {
        let items = &self.claims.items;
        if !self.is_kept() {
            return match moved {
                Some((path, data)) => self.put(&path, data).await,
                None => Ok(()),
            };
        }
        let mut node = self.node.lock().await;
        let rest = node.items.iter().filter(|(other, _)| *other != number);
        let rest: Vec<_> = rest.cloned().collect();
        let item = ZPathBuf::new(items.item(&self.place)).expect("it was read");
        let version = node.version;
        let client = items.client.with_session(self.session);
        // Item names restart when the queue is deleted and created again. A multi cannot check a
        // czxid, so this has to be a separate read.
        match client.exists(&item).send().await {
            Ok(Some(stat)) if (stat.czxid, stat.version) == (node.created, version) => {}
            Ok(_) => return Err(Error::lost(&item, Loss::NodeDeleted).and_next(COMES_AGAIN)),
            Err(error) => return Err(self.explain(error)),
        }
        let write = |multi: &mut Multi<'_>| {
            if let Some((path, data)) = &moved {
                let name = child(path.as_path(), self.place.front());
                let _ = multi
                    .create(name, data)
                    .mode(CreateMode::PersistentSequential);
            }
            if rest.is_empty() {
                multi.delete(&item).version(version);
                self.nodes.delete_in(multi);
            } else {
                let data = envelope::encode(rest.iter().map(|(_, data)| data));
                self.nodes.touch_in(multi);
                multi.set_data(&item, data).version(version);
            }
        };
        // Not by the claim: somebody may have deleted that, and the item is delivered again.
        let proof = if rest.is_empty() {
            Proof::Deletes(&item, node.created)
        } else {
            Proof::Version(&self.nodes.token, Some(node.finished))
        };
        let mut done = commit(&client, write, proof).await;
        if let (Err(failed), Some((path, _))) = (&done, &moved)
            && failed.failed() == Some(0)
            && failed.code() == Some(ErrorCode::NO_NODE)
        {
            let made = make_path(&client, path).await;
            made.map_err(|error| Error::failed(path, error))?;
            done = commit(&client, write, proof).await;
        }
        match done {
            Ok(zxid) => {
                // Without a reply, another client may have deleted the item and left our claim.
                if rest.is_empty() && zxid.is_some() {
                    self.state.send_replace(HoldState::Released);
                }
                node.version = version.wrapping_add(1);
                node.finished += 1;
                node.items = rest;
                Ok(())
            }
            Err(failed) => Err(self.explain(failed.error().clone())),
        }
    }

    /// Why an item could not be taken out of the queue.
    fn explain(&self, error: zk_client::Error) -> Error {
        let path = self.claims.items.item(&self.place);
        if error.is_no_node() || error.is_bad_version() {
            return Error::lost(path, Loss::NodeDeleted).and_next(COMES_AGAIN);
        }
        match error.into() {
            Setback::Closed => Error::lost(path, Loss::ClientClosed),
            setback => Error::setback(path, setback),
        }
        .in_session(&self.claims.items.client, self.session)
        .and_next(COMES_AGAIN)
    }

    /// Puts an item that is in no queue.
    async fn put(&self, path: &ZPathBuf, data: Bytes) -> Result<(), Error> {
        let items = &self.claims.items;
        if *path == items.path {
            let name = self.place.front().into();
            let item = items.decode(data).expect("it was encoded here");
            let data = item.into_iter().next().unwrap_or_default();
            // It had its place in the queue already, so it does not wait for one.
            return items.put_now(&[NewItem { name, data }]).await;
        }
        let failed = |error| Error::failed(path, error);
        loop {
            let name = child(path.as_path(), self.place.front());
            let put = items.receipts.commit(|multi| {
                let mode = CreateMode::PersistentSequential;
                let _ = multi.create(name.as_str(), &data).mode(mode);
            });
            match put.await {
                Err(error) if error.is_no_node() => {
                    make_path(&items.client, path).await.map_err(failed)?;
                    items.make_paths().await.map_err(failed)?;
                }
                done => return done.map_err(failed),
            }
        }
    }

    pub(super) fn watcher(&self) -> GuardWatcher {
        let items = &self.claims.items;
        let hold = HoldWatcher {
            client: items.client.clone(),
            path: self.nodes.claim.clone(),
            session: self.session,
            token: self.token,
            state: self.state.subscribe(),
            data: watch::channel((ANY_VERSION, Bytes::new())).1,
            connection: self.claims.connection.clone(),
        };
        GuardWatcher::of(hold, self.nodes.checks())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.state.send_replace(HoldState::Released) == HoldState::Held {
            // Without the task that takes it there is no runtime, and soon no session.
            let _ = self.claims.returned.send(Returned {
                place: self.place.clone(),
                nodes: self.nodes.clone(),
                session: self.session,
                token: self.token,
                handed: *self.handed.get_mut(),
            });
        }
    }
}
