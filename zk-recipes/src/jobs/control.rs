//! [`JobControl`], which changes a job from any process.

use jiff::Timestamp;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, IntoPath};

use super::layout::{Backlog, Control, Paths, Request, RequestKind, decode, encode};
use super::rules::accept;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, JobError};
use crate::operation::{Operation, WriteFlag};
use crate::session::backoff::ConflictBackoff;
use crate::session::with_unlimited_retry;
use crate::znode::check_unused;
use crate::znode::commit_marker::CommitMarkers;

/// Pauses, resumes and triggers a job, or skips its backlog, from any process.
///
/// A request is stored in ZooKeeper and applies to all replicas, including those that start later.
/// It neither waits for a run in progress nor stops it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use zk_recipes::jobs::{Guarantee::AtLeastOnce, Schedule, ScheduledJob};
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let daily = Schedule::cron("@daily", "UTC")?;
/// # let replica = ScheduledJob::builder(&client, "/jobs/report", daily, AtLeastOnce);
/// # let replica = replica.start(async |_| Ok::<_, String>(()))?;
/// # while replica.status().await?.is_none() {}
/// use zk_recipes::jobs::{Backlog, JobControl};
///
/// let job = JobControl::new(&client, "/jobs/report")?;
/// job.pause().await?;
/// // After the maintenance, run once instead of catching up.
/// let due = job.resume(Backlog::RunLatest).await?;
/// println!("{due} periods were due");
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Every request can fail with:
///
/// * [`NotFound`](JobError::NotFound) if there is no job at the path.
/// * [`Deserialize`](ErrorKind::Deserialize) if the path contains other data.
/// * [`Request`](ErrorKind::Request) if the server rejects a request, or the [`Operation`] gives
///   up. The [outcome](Error::outcome) shows whether it may have taken effect.
/// * [`Closed`](ErrorKind::Closed) if the client is closed.
#[derive(Clone)]
pub struct JobControl {
    client: Client,
    paths: Paths,
}

debug_fields!(JobControl, |control| { path: control.paths.root });

impl JobControl {
    /// Creates a handle for the job at `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            paths: Paths::new(&path.into_path())?,
        })
    }

    /// Keeps periods and retries from starting until the job is [resumed](Self::resume).
    ///
    /// # Errors
    ///
    /// See [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    #[doc(alias = "suspend")]
    pub fn pause(&self) -> Operation<'_, ()> {
        self.request(RequestKind::Pause).and_then(|_| Ok(()))
    }

    /// Like [`pause`](Self::pause), but also accepts a path where there is no job yet. Its first
    /// replica then starts paused.
    ///
    /// # Errors
    ///
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the path has children, but no job.
    /// * The errors of [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    pub fn create_paused(&self) -> Operation<'_, ()> {
        Operation::staged_write(&self.client, self.paths.root.as_str(), async |flag| {
            let client = with_unlimited_retry(&self.client);
            let paths = &self.paths;
            check_unused(
                &client,
                paths.root.as_path(),
                &[&paths.control, &paths.state, &paths.replicas],
            )
            .await?;
            create_control(&client, paths).await?;
            self.update(RequestKind::Pause, flag).await.map(drop)
        })
    }

    /// Ends a pause. Returns how many periods are due and have not started, counting up to 10,000.
    ///
    /// `backlog` decides which of them run. It does not affect a waiting retry or trigger.
    ///
    /// # Errors
    ///
    /// * [`NotPaused`](JobError::NotPaused) if the job is not paused.
    /// * [`Backlog`](JobError::Backlog), with [`Backlog::FailIfSeveral`].
    /// * The errors of [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    #[doc(alias = "unpause")]
    pub fn resume(&self, backlog: Backlog) -> Operation<'_, usize> {
        self.request(RequestKind::Resume(backlog))
    }

    /// Requests one [extra run](super::Run::is_triggered), even if the job is paused.
    ///
    /// The run waits for one in progress and, unless the job is paused, for periods that were
    /// already due. Triggers that wait together cause one run. A waiting retry starts at once, and
    /// the extra run follows when that period is over.
    ///
    /// # Errors
    ///
    /// * [`NotStarted`](JobError::NotStarted) if no replica has started the job yet.
    /// * The errors of [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    #[doc(alias = "run_now")]
    pub fn trigger(&self) -> Operation<'_, ()> {
        self.request(RequestKind::Trigger).and_then(|_| Ok(()))
    }

    /// Gives up on all periods that are due by now, and on a waiting retry or trigger. A run in
    /// progress is not retried.
    ///
    /// # Errors
    ///
    /// See [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    pub fn skip_backlog(&self) -> Operation<'_, ()> {
        self.request(RequestKind::Skip).and_then(|_| Ok(()))
    }

    fn request(&self, kind: RequestKind) -> Operation<'_, usize> {
        let path = self.paths.root.as_str();
        Operation::staged_write(&self.client, path, |flag| self.update(kind, flag))
    }

    async fn update(&self, kind: RequestKind, flag: WriteFlag) -> Result<usize, Error> {
        let refusal = |error| Error::new(self.paths.root.as_str(), ErrorKind::Job(error));
        let client = with_unlimited_retry(&self.client);
        let path = &self.paths.control;
        // Resending a trigger after a lost reply could cause a second run.
        let markers = CommitMarkers::under_node(client.clone(), self.paths.root.clone());
        let mut backoff = ConflictBackoff::new();
        loop {
            client.sync(path).await?;
            let mut read = client.get_data(path).await;
            if read.as_ref().is_err_and(zk_client::Error::is_no_node) {
                // This server may not have seen a new job yet.
                client.commit_noop(path.as_path()).await?;
                read = client.get_data(path).await;
            }
            let node = match read {
                Err(error) if error.is_no_node() => return Err(refusal(JobError::NotFound)),
                node => node?,
            };
            let mut control = decode(path, &node.data)?;
            let write = async {
                // Only a write reveals the ensemble's time.
                let touch = client.set_data(path, node.data).version(node.stat.version);
                let stat = touch.idempotent().await?;
                let time = Timestamp::from_millisecond(stat.mtime).unwrap_or(Timestamp::MAX);
                let status = match kind {
                    RequestKind::Pause | RequestKind::Skip => None,
                    _ => match client.get_data(&self.paths.state).await {
                        Err(error) if error.is_no_node() => None,
                        node => Some(decode(&self.paths.state, &node?.data)?),
                    },
                };
                let zxid = stat.mzxid.0;
                let request = Request { kind, zxid, time };
                let due = accept(&mut control, status, request).map_err(refusal)?;
                flag.set();
                let commit = markers.commit(|multi| {
                    multi.set_data(path, encode(&control)).version(stat.version);
                });
                commit.await?;
                Ok::<_, Error>(due)
            };
            match write.await {
                Err(error) if error.is_bad_version() => flag.clear(),
                result => return result,
            }
            backoff.wait().await;
        }
    }
}

/// Creates the `control` node, unless it exists.
pub(super) async fn create_control(client: &Client, paths: &Paths) -> Result<(), Error> {
    let create = client.create(&paths.control, encode(&Control::default()));
    match create.with_container_parents().idempotent().await {
        Err(error) if !error.is_node_exists() => Err(error.into()),
        _ => Ok(()),
    }
}
