//! `create`: the builder, and what it takes to be sure of one node when replies get lost and parents vanish.
//!
//! One logical create may need several requests: the search for a node made by an attempt that was never answered
//! (protection), missing parents, the create itself. All share one retry budget. The order in which they follow each
//! other is here; names are in `protected`, parents in `parents`, kinds in `create_options`. It must not know recipes.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zk_proto::session::{CreateResponse, GetDataResponse, StatResponse};
use zk_proto::{Acl, CreateMode, ErrorCode, OpCode, SessionId, Stat, ZPathBuf, Zxid};

use super::call::{Call, ViewPath};
use super::children::decode_names;
use super::create_options::{CheckedOptions, CreateOptions};
use super::multi::ANY_VERSION;
use super::{into_future, join, parents, protected};
use crate::client::Client;
use crate::error::{Error, Outcome};
use crate::reaper::queue::{CleanupGuard, Job};
use crate::retry::{RetryBudget, RetryDecision, RetryWhen};
use crate::schema::SchemaAction;

/// A node that was created.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "storingStatIn")]
pub struct Created {
    /// The node's path as this view sees it: with its protected prefix and its sequence number, if it has them.
    pub path: ZPathBuf,
    /// The new node's metadata. `czxid` is a fencing number: it grows with each create.
    pub stat: Stat,
    /// The transaction that made it, which is `stat.czxid`; with [`or_set_data`](Create::or_set_data) the one that set its data.
    pub zxid: Zxid,
}

/// A create being described. From [`Client::create`]; await it, or call [`send`](Self::send).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::CreateMode;
///
/// client.create("/config", "v1").await?;
/// let mine = client
///     .create("/locks/a/lock-", client.default_data())
///     .mode(CreateMode::EphemeralSequential)
///     .with_container_parents()
///     .protected()
///     .await?;
/// assert!(mine.path.as_str().ends_with("-lock-0000000000"));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a create does nothing until it is awaited"]
#[doc(alias = "CreateBuilder")]
pub struct Create<'a> {
    client: &'a Client,
    path: Cow<'a, str>,
    data: Bytes,
    options: CreateOptions,
    parents: Option<CreateMode>,
    parents_acl: Option<Vec<Acl>>,
    protection: Option<Uuid>,
    idempotent: bool,
    or_set_data: bool,
}

impl<'a> Create<'a> {
    pub(super) fn new(client: &'a Client, path: Cow<'a, str>, data: Bytes) -> Self {
        Self {
            client,
            path,
            data,
            options: CreateOptions::default(),
            parents: None,
            parents_acl: None,
            protection: None,
            idempotent: false,
            or_set_data: false,
        }
    }

    /// The kind of node; persistent unless said otherwise.
    #[doc(alias = "withMode")]
    pub fn mode(mut self, mode: CreateMode) -> Self {
        self.options.set_mode(mode);
        self
    }

    /// How long a node of a TTL mode may stay unchanged and childless: 1 ms to 2^40 - 1 ms. Refused with other modes; a
    /// TTL mode without it is refused too.
    #[doc(alias = "withTtl")]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.set_ttl(ttl);
        self
    }

    /// The access list instead of the [view's](Client::with_acl), or of "anyone may do anything".
    #[doc(alias = "withACL")]
    pub fn acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.options.set_acl(acl.into());
        self
    }

    /// Creates missing ancestors as persistent nodes (not those of the connect string's chroot).
    #[doc(alias(
        "creatingParentsIfNeeded",
        "makepath",
        "ensure_path",
        "mkdirs",
        "EnsurePath"
    ))]
    pub fn with_parents(mut self) -> Self {
        self.parents = Some(CreateMode::Persistent);
        self
    }

    /// Creates missing ancestors as containers, which the server removes some time after their last child went. Should one
    /// vanish again before the node itself is made, both are made again.
    #[doc(alias("creatingParentContainersIfNeeded", "createContainers"))]
    pub fn with_container_parents(mut self) -> Self {
        self.parents = Some(CreateMode::Container);
        self
    }

    /// The access list of created ancestors; without it they have the [view's](Client::with_acl), or anyone may do anything with
    /// them.
    pub fn parents_acl(mut self, acl: impl Into<Vec<Acl>>) -> Self {
        self.parents_acl = Some(acl.into());
        self
    }

    /// Puts `_c_<uuid>-` before the node's name, so that the node is found again should the reply get lost.
    ///
    /// An ephemeral node counts as found only if the current session owns it. Where the create is given up with an unknown
    /// outcome, or its future is dropped, a background worker of the client looks for the node and deletes it.
    #[doc(alias = "withProtection")]
    pub fn protected(self) -> Self {
        self.protected_with(protected::random_id())
    }

    /// As [`protected`](Self::protected) with a UUID of the caller's, which must be used for one logical create only. If the session ends
    /// in the middle, the node of the next one gets another UUID of the same version.
    pub fn protected_with(mut self, id: Uuid) -> Self {
        self.protection = Some(id);
        self
    }

    /// Recognises our own node when a repeat finds it there: `NODE_EXISTS` after an attempt of unknown outcome is success if
    /// the node has version 0, our bytes and (if ephemeral) our session as owner. Not for sequential modes.
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Sets the data of the node, whatever its version, if it exists already. Its mode and access list stay as they are. Not with a
    /// sequential mode or protection, which always make a new node.
    ///
    /// An attempt whose answer is lost is looked up, and repeated if it was not done. The outcome stays unknown only if others have written the node
    /// meanwhile, so that nobody can tell.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// client.create("/app/config", "v1").with_parents().or_set_data().await?;
    /// let node = client.create("/app/config", "v2").with_parents().or_set_data().await?;
    /// assert_eq!(node.stat.version, 1);
    /// # Ok(()) }
    /// ```
    #[doc(alias = "orSetData")]
    pub fn or_set_data(mut self) -> Self {
        self.or_set_data = true;
        self
    }

    /// Creates the node.
    ///
    /// # Errors
    ///
    /// The server's code (`NODE_EXISTS`, `NO_NODE` for a missing parent, `NO_AUTH`, `NO_CHILDREN_FOR_EPHEMERALS`, …); refusals
    /// before anything was sent (path, TTL, access list); connection errors with their outcome.
    ///
    /// # Cancellation
    ///
    /// With protection: *safe*, the node is looked for and deleted in the background. Without: *unknown outcome*, the node
    /// may be there; a plain one can be read, a sequential one cannot be told from others.
    #[doc(alias = "forPath")]
    pub async fn send(self) -> Result<Created, Error> {
        if self.or_set_data {
            self.create_or_set().await
        } else {
            self.create().await
        }
    }

    /// Looks first what is there: only then an attempt of our own that was not answered can be told from what others do.
    async fn create_or_set(&self) -> Result<Created, Error> {
        CreateOperation::new(self)?;
        let (client, path) = (self.client, &*self.path);
        let (mut rounds, mut conflicts) = (0, 0);
        loop {
            let existing = match client.exists(path).await {
                Ok(existing) => existing,
                // Whoever may not look may write all the same.
                Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => Some(Stat {
                    version: ANY_VERSION,
                    ..Stat::default()
                }),
                Err(error) => return Err(error),
            };
            if let Some(existing) = existing {
                // Whoever waited until nobody else writes might wait for ever.
                let version = match conflicts < MAX_ROUNDS {
                    true => existing.version,
                    false => ANY_VERSION,
                };
                let set = client.set_data(path, &self.data).version(version);
                let set = match version {
                    ANY_VERSION => set,
                    _ => set.idempotent(),
                };
                match set.await {
                    Ok(stat) => {
                        return Ok(Created {
                            path: ZPathBuf::new(path)
                                .map_err(|error| Error::bad_path(OpCode::SET_DATA, error))?,
                            stat,
                            zxid: stat.mzxid,
                        });
                    }
                    Err(error) if error.is_bad_version() => {
                        // The next version is of somebody else, and so ours was not written, and cannot be any more.
                        let is_next = |current: Stat| {
                            (current.czxid, current.version)
                                == (existing.czxid, existing.version.wrapping_add(1))
                        };
                        let is_outcome_known = error.outcome() == Outcome::NotDone
                            || client.exists(path).await?.is_some_and(is_next);
                        if !is_outcome_known {
                            return Err(error);
                        }
                        conflicts += 1;
                        continue;
                    }
                    // Deleted since: there is none again.
                    Err(error) if error.is_no_node() && error.outcome() == Outcome::NotDone => {}
                    Err(error) => return Err(error),
                }
            }
            match self.create().await {
                Err(error)
                    if error.is_node_exists()
                        && error.outcome() == Outcome::NotDone
                        && rounds < MAX_ROUNDS =>
                {
                    rounds += 1;
                }
                created => return created,
            }
        }
    }

    async fn create(&self) -> Result<Created, Error> {
        let mut create = CreateOperation::new(self)?;
        let mut budget = self.client.retry_budget();
        loop {
            let error = match create.step(&mut budget).await {
                Ok(Step::Created(created)) => {
                    create.disarm_cleanup();
                    return Ok(created);
                }
                Ok(Step::Continue) => continue,
                Err(error) => error,
            };
            match budget.backoff(error, create.retry_when()).await {
                RetryDecision::Retry => {}
                RetryDecision::GiveUp(error) => {
                    let error = create.into_final_error(error);
                    return Err(self.client.add_error_hints(error).await);
                }
            }
        }
    }
}

into_future!(Create => Created);

/// Why a create with options that contradict each other is refused.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum OptionConflict {
    #[error("a sequential create cannot recognise its own node by its path: use protection")]
    IdempotentSequential,
    #[error("a sequential or protected create always makes a new node: or_set_data() cannot apply")]
    OrSetDataWithUniqueName,
}

/// How often a create makes its parents (and an idempotent one reads a vanished node) before it reports what it sees.
const MAX_ROUNDS: u32 = 8;

enum Step {
    Created(Created),
    /// Something was put right; the next attempt is free.
    Continue,
}

/// One create as its caller means it, over all its attempts.
struct CreateOperation<'b> {
    builder: &'b Create<'b>,
    options: CheckedOptions<'b>,
    /// As the server is to have them.
    data: Bytes,
    /// The UUID of the next attempt. Replaced when a node of an earlier session wears it.
    id: Option<Uuid>,
    /// An attempt may have made the node: nothing else is done before that is known.
    maybe_applied: bool,
    /// Cleans up if this value is dropped while a protected node may be there.
    cleanup: Option<CleanupGuard>,
    rounds: u32,
}

impl<'b> CreateOperation<'b> {
    fn new(builder: &'b Create<'b>) -> Result<Self, Error> {
        let mode = builder.options.mode();
        let path = ViewPath::for_create(
            builder.client,
            OpCode::CREATE2,
            builder.path.as_ref().into(),
            mode,
        )?;
        path.check_schema(
            builder.client,
            OpCode::CREATE2,
            SchemaAction::Create(mode, &builder.data),
        )?;
        let acl = builder.client.view().acl(&builder.path);
        let options = builder
            .options
            .check(acl.as_deref())
            .map_err(|error| Error::invalid_request(OpCode::CREATE2, &builder.path, error))?;
        if builder.idempotent && builder.options.mode().is_sequential() {
            return Err(Error::invalid_request(
                OpCode::CREATE2,
                &builder.path,
                OptionConflict::IdempotentSequential,
            ));
        }
        let is_new = builder.options.mode().is_sequential() || builder.protection.is_some();
        if builder.or_set_data && is_new {
            return Err(Error::invalid_request(
                OpCode::CREATE2,
                &builder.path,
                OptionConflict::OrSetDataWithUniqueName,
            ));
        }
        Ok(Self {
            builder,
            options,
            data: builder.client.view().encode_data(&builder.data),
            id: builder.protection,
            maybe_applied: false,
            cleanup: None,
            rounds: 0,
        })
    }

    fn retry_when(&self) -> RetryWhen {
        if self.id.is_some() || self.is_idempotent() {
            RetryWhen::Always
        } else {
            RetryWhen::IfNotDone
        }
    }

    /// Whether a node that is in the way may be our own.
    fn is_idempotent(&self) -> bool {
        self.builder.idempotent || self.builder.or_set_data
    }

    /// The parent, as the view sees it.
    fn parent(&self) -> &str {
        match self.builder.path.rsplit_once('/') {
            Some(("", _)) | None => "/",
            Some((parent, _)) => parent,
        }
    }

    fn target_path(&self) -> String {
        let (parent, name) = self.builder.path.rsplit_once('/').unwrap_or_default();
        let prefix = self.id.map(protected::prefix).unwrap_or_default();
        [parent, "/", &prefix, name].concat()
    }

    /// The next request that brings the create forward.
    async fn step(&mut self, budget: &mut RetryBudget) -> Result<Step, Error> {
        if let (true, Some(id)) = (self.maybe_applied, self.id) {
            if let Some(created) = self.find_protected(budget, id).await? {
                return Ok(Step::Created(created));
            }
            // Whatever became of the earlier attempts, no node of theirs is or will be there.
            self.maybe_applied = false;
        }
        let was_maybe_applied = self.maybe_applied;
        let client = self.builder.client;
        let target_path = self.target_path();
        let path = ViewPath::for_create(
            client,
            OpCode::CREATE2,
            target_path.into(),
            self.builder.options.mode(),
        )?;
        // One ticket for all attempts under one UUID: a second one would let go of the first, and the worker would then delete
        // the node that a later attempt makes.
        if let (Some(id), None) = (self.id, &self.cleanup) {
            let parent = client
                .view()
                .server_path(self.parent().into(), false)
                .into_owned();
            self.cleanup = Some(
                client
                    .reaper()
                    .cleanup_guard(Job::delete_protected(parent, id)),
            );
        }
        // Armed before the request leaves: from here on a dropped future may leave a node behind.
        let result = Call::new(client, self.options.opcode(), Some(&path))
            .send_once(
                budget,
                &self
                    .options
                    .request(path.server_path().into(), self.data.clone()),
            )
            .await;
        let error = match result {
            Ok(reply) => {
                let response: CreateResponse<'_> = reply.decode("CreateResponse")?;
                let path =
                    reply.checked_path(client.view().strip_root(response.path.or_empty()))?;
                return Ok(Step::Created(Created {
                    path,
                    stat: response.stat,
                    zxid: reply.zxid(),
                }));
            }
            Err(error) => error,
        };
        self.maybe_applied |= error.outcome() != Outcome::NotDone;
        if !self.maybe_applied {
            self.disarm_cleanup();
        }
        match (error.code(), self.builder.parents) {
            (Some(ErrorCode::NO_NODE), Some(mode)) if self.rounds < MAX_ROUNDS => {
                self.rounds += 1;
                let acl = self.builder.parents_acl.as_deref();
                let created = parents::make_path(client, self.parent(), mode, acl, budget).await?;
                if created {
                    Ok(Step::Continue)
                } else {
                    Err(error)
                }
            }
            (Some(ErrorCode::NODE_EXISTS), _)
                if was_maybe_applied && self.is_idempotent() && self.rounds < MAX_ROUNDS =>
            {
                self.rounds += 1;
                self.check_own_node(budget, &path, error).await
            }
            _ => Err(error),
        }
    }

    /// Looks for a node that an unanswered attempt of ours made.
    async fn find_protected(
        &mut self,
        budget: &RetryBudget,
        id: Uuid,
    ) -> Result<Option<Created>, Error> {
        let client = self.builder.client;
        let parent = ViewPath::new(client, OpCode::GET_CHILDREN2, self.parent().into())?;
        // A create that the session's former server still passed on is committed before this sync is answered.
        Call::read(client, OpCode::SYNC, Some(&parent))
            .send_once(budget, &parent.request())
            .await?;
        let children = match Call::read(client, OpCode::GET_CHILDREN2, Some(&parent))
            .send_once(budget, &parent.unwatched_request())
            .await
        {
            Ok(reply) => decode_names(&reply)?,
            Err(error) if error.is_no_node() => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some(name) = protected::find(id, children.iter().map(String::as_str)) else {
            return Ok(None);
        };
        let path = join(self.parent(), name);
        let node = ViewPath::new(client, OpCode::EXISTS, path.as_str().into())?;
        let reply = match Call::read(client, OpCode::EXISTS, Some(&node))
            .send_once(budget, &node.unwatched_request())
            .await
        {
            Ok(reply) => reply,
            Err(error) if error.is_no_node() => return Ok(None),
            Err(error) => return Err(error),
        };
        let StatResponse { stat } = reply.decode("StatResponse")?;
        if self.builder.options.mode().is_ephemeral() && stat.ephemeral_owner != reply.session() {
            // Made by a session of ours that is over: the node is about to vanish. Help it, and start afresh.
            client
                .reaper()
                .push(Job::delete_unique(node.server_path().to_owned()));
            self.id = Some(protected::regenerate_id(id));
            // Whatever else wears the old UUID is the worker's.
            self.cleanup = None;
            return Ok(None);
        }
        Ok(Some(Created {
            path: reply.checked_path(node.client_path())?,
            stat,
            zxid: stat.czxid,
        }))
    }

    /// Whether the node that is there is the one that an unanswered attempt of ours made.
    async fn check_own_node(
        &self,
        budget: &RetryBudget,
        path: &ViewPath<'_>,
        node_exists: Error,
    ) -> Result<Step, Error> {
        let reply = match Call::read(self.builder.client, OpCode::GET_DATA, Some(path))
            .send_once(budget, &path.unwatched_request())
            .await
        {
            Ok(reply) => reply,
            // Deleted since: then it is not there, and may be created.
            Err(error) if error.is_no_node() => return Ok(Step::Continue),
            Err(error) => return Err(error),
        };
        let GetDataResponse { data, stat } = reply.decode("GetDataResponse")?;
        let owner = if self.builder.options.mode().is_ephemeral() {
            reply.session()
        } else {
            SessionId(0)
        };
        if stat.version == 0
            && stat.ephemeral_owner == owner
            && data.unwrap_or_default() == self.data
        {
            return Ok(Step::Created(Created {
                path: reply.checked_path(path.client_path())?,
                stat,
                zxid: stat.czxid,
            }));
        }
        Err(node_exists)
    }

    /// Nothing of ours is left behind, or the caller is told of it.
    fn disarm_cleanup(&mut self) {
        if let Some(cleanup) = self.cleanup.take() {
            cleanup.disarm();
        }
    }

    /// The last word. A node that may be there is left to the ticket, and the error says so even if the last request
    /// was only the search for it.
    fn into_final_error(self, error: Error) -> Error {
        if self.maybe_applied {
            error.with_outcome(Outcome::Unknown)
        } else {
            error
        }
    }
}
