//! The requests of a call that has a marker to itself.

use bytes::Bytes;
use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{Client, CreateMode, Error, ErrorKind, Multi, Outcome};
use zk_proto::{ZPathBuf, Zxid};

use super::marker::Marker;
use super::rules::{Event, Step};
use super::{CommitMarkers, Parent};
use crate::znode::with_parents;

/// Adds a caller's operations to a transaction.
pub(super) type Build<'b> = &'b (dyn Fn(&mut Multi<'_>) + Sync);

/// Why a call has failed with its marker.
pub(super) enum Failure {
    /// Nothing was committed, and another marker may do.
    Retry,
    /// Nothing was committed, because a new marker was refused for a lasting reason.
    NoMarker(Error),
    Other(Error),
}

/// The exclusive use of a marker. Unless it is [released](Self::release), the marker is deleted.
pub(super) struct Checkout<'m> {
    markers: &'m CommitMarkers,
    /// A view that is pinned to the marker's session.
    client: Client,
    /// The marker's path in that view.
    path: ZPathBuf,
    marker: Marker,
    /// Whether this call has to create the marker.
    is_new: bool,
    /// Whether the transaction also deletes the marker and its container. See [`Parent::Sibling`].
    deletes_container: bool,
    /// Whether an attempt of the transaction has got no reply.
    pub(super) has_lost_attempt: bool,
}

impl<'m> Checkout<'m> {
    pub(super) fn new(markers: &'m CommitMarkers, marker: Marker) -> Self {
        let path = markers.parent.join(marker.name());
        Self {
            markers,
            client: markers.client.with_session(marker.session),
            path: path.expect("the name comes from a valid path"),
            is_new: marker.state.version().is_none(),
            deletes_container: false,
            has_lost_attempt: false,
            marker,
        }
    }

    pub(super) fn release(self) {
        self.markers.pool.put(self.marker, self.markers.id);
    }

    pub(super) fn has_committed(&self) -> bool {
        self.marker.has_committed
    }

    /// Commits the transaction at most once, by the [rules](super::rules).
    pub(super) async fn commit(&mut self, build: Build<'_>) -> Result<(), Failure> {
        let token = Bytes::from(self.markers.pool.next_id().to_string());
        let mut lost = None;
        let mut refusal = None;
        let mut step = self.marker.state.begin();
        let outcome = loop {
            let event = match step {
                Step::Send | Step::Abort => {
                    let written = match step {
                        Step::Send => self.write(build, &token).await,
                        _ => self.write(&|_| {}, &Bytes::new()).await,
                    };
                    let event = event_for(&written);
                    match written {
                        Err(error) if event == Event::Lost => lost = Some(error),
                        Err(error) if step == Step::Send => refusal = Some(self.classify(error)),
                        // The caller needs to know why its transaction was refused, not the abort.
                        _ => {}
                    }
                    event
                }
                Step::Check => self.check(&token).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "failed to read a commit marker after a lost reply");
                    Event::Unreadable
                }),
                Step::Finish(outcome) => break outcome,
            };
            step = self.marker.state.next(event);
        };
        self.has_lost_attempt = lost.is_some();
        self.marker.has_committed |= outcome == Outcome::Done;
        match outcome {
            Outcome::Done => Ok(()),
            Outcome::NotDone => Err(refusal.expect("only a refusal leads to this outcome")),
            Outcome::Unknown => {
                let lost = lost.expect("only a lost reply leads to this outcome");
                Err(Failure::Other(lost.with_outcome(Outcome::Unknown)))
            }
        }
    }

    /// Sends the operations from `build`, and a write of `data` to the marker.
    async fn write(&self, build: Build<'_>, data: &Bytes) -> Result<(), Error> {
        let mut multi = self.client.multi();
        // The caller's operations go first, because they may create the marker's parent.
        build(&mut multi);
        match self.marker.state.version() {
            Some(version) => {
                multi.set_data(&self.path, data).version(version);
            }
            None => {
                multi.create(&self.path, data).mode(CreateMode::Ephemeral);
            }
        }
        // An abort has no token, and keeps the marker.
        if self.deletes_container && !data.is_empty() {
            multi.delete(&self.path);
            multi.delete(&self.markers.parent);
        }
        multi.commit().await.map(drop).map_err(Error::from)
    }

    async fn check(&self, token: &Bytes) -> Result<Event, Error> {
        let client = &self.client;
        // The lost request may have gone through another server, so this one may not have it.
        client.commit_noop(self.path.as_path()).await?;
        let node = match client.get_data(&self.path).send().await {
            Ok(node) => Some(node),
            Err(error) if error.is_no_node() => None,
            Err(error) => return Err(error),
        };
        Ok(Event::Read {
            version: node.as_ref().map(|node| node.stat.version),
            has_token: node.is_some_and(|node| node.data == token),
        })
    }

    /// Returns what the refusal of a write means to the call.
    fn classify(&self, error: Error) -> Failure {
        // The container has another marker, so it stays.
        if self.deletes_container && error.path() == Some(self.markers.parent.as_str()) {
            return Failure::Retry;
        }
        let exists = self.marker.state.version().is_some();
        let is_full = !exists && matches!(error.kind(), ErrorKind::TooManyEphemerals { .. });
        if error.path() != Some(self.path.as_str()) && !is_full {
            return error.into();
        }
        let was_changed = exists && (error.is_no_node() || error.is_bad_version());
        // Whatever else refuses a new marker, such as an ACL or a quota, would refuse the next too.
        if was_changed || !self.is_new {
            Failure::Retry
        } else {
            no_marker(error)
        }
    }

    /// Creates the marker unless it exists.
    pub(super) async fn attach(&mut self) -> Result<(), Failure> {
        if self.marker.state.version().is_none() {
            self.marker.state.begin();
            let created = self.create_with_container().await;
            self.on_created(created)?;
        }
        Ok(())
    }

    /// Like [`attach`](Self::attach), and returns the czxid of the marker's parent, or `None` if
    /// that is gone. The czxid is read only once, unless it differs from `expected`.
    pub(super) async fn fence(&mut self, expected: Option<Zxid>) -> Result<Option<Zxid>, Failure> {
        if self.marker.state.version().is_none() {
            self.marker.state.begin();
            let read_parent = self.client.exists(&self.markers.parent).send();
            let (created, parent) = tokio::join!(biased; self.create(), read_parent);
            let czxid = self.on_created(created)?;
            // Either request may have been retried, so check that the read came second.
            let parent = parent?.filter(|parent| parent.pzxid >= czxid);
            self.marker.parent_czxid = parent.map(|parent| parent.czxid);
        }
        let known = self.marker.parent_czxid;
        if known.is_none() || expected.is_some_and(|expected| known != Some(expected)) {
            let parent = self.client.exists(&self.markers.parent).send().await?;
            self.marker.parent_czxid = parent.map(|parent| parent.czxid);
        }
        Ok(self.marker.parent_czxid)
    }

    /// Returns the new marker's czxid.
    async fn create(&self) -> Result<Zxid, Error> {
        let create = self.client.create(&self.path, "");
        Ok(create.mode(CreateMode::Ephemeral).send().await?.stat.czxid)
    }

    /// Like [`create`](Self::create), but also creates a container that is missing.
    async fn create_with_container(&mut self) -> Result<Zxid, Error> {
        let client = &self.client.clone();
        let container = self.markers.parent.as_path();
        let parent_kind = self.markers.parent_kind;
        let marker = &self.path.clone();
        // One transaction, because the server keeps a container that has never had a child.
        let create_both = || async {
            let mut multi = client.multi();
            multi.create(container, "").mode(CreateMode::Container);
            multi.create(marker, "").mode(CreateMode::Ephemeral);
            Ok(multi.commit().await?.zxid())
        };
        loop {
            match self.create().await {
                Err(error) if error.is_no_node() && parent_kind != Parent::Recipe => {}
                created => return created,
            }
            let created = match parent_kind {
                Parent::Container => with_parents(client, container, create_both).await,
                _ => create_both().await,
            };
            if !created.as_ref().is_err_and(Error::is_node_exists) {
                self.deletes_container = parent_kind == Parent::Sibling;
                return created;
            }
        }
    }

    fn on_created(&mut self, created: Result<Zxid, Error>) -> Result<Zxid, Failure> {
        let event = event_for(&created);
        self.marker.state.next(event);
        created.map_err(|error| match event {
            // This create is no part of the transaction, so another marker is as good.
            Event::Lost => Failure::Retry,
            _ => no_marker(error),
        })
    }
}

fn event_for<T>(written: &Result<T, Error>) -> Event {
    match written {
        Ok(_) => Event::Committed,
        Err(error) if error.outcome() == Outcome::NotDone => Event::Refused,
        Err(_) => Event::Lost,
    }
}

fn no_marker(error: Error) -> Failure {
    match error.with_outcome(Outcome::NotDone).into() {
        Failure::Other(error) => Failure::NoMarker(error),
        failure => failure,
    }
}

impl From<Error> for Failure {
    /// Converts the error of a request that was not applied.
    fn from(error: Error) -> Self {
        // An expiry is permanent for the pinned request, but the next session has new markers.
        let is_expired = matches!(error.kind(), ErrorKind::SessionExpired);
        if error.is_temporary() || is_expired {
            Self::Retry
        } else {
            Self::Other(error)
        }
    }
}
