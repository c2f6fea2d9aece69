//! [`JobControl`], which changes a job from any process.

use jiff::Timestamp;
use zk_client::{Client, IntoPath};

use super::layout::{Paths, Request, Requests, decode, encode};
use crate::error::{Error, ErrorKind, JobError};
use crate::operation::{Operation, WriteFlag};
use crate::session::backoff::ConflictBackoff;
use crate::session::with_unlimited_retry;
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
/// let job = zk_recipes::jobs::JobControl::new(&client, "/jobs/report")?;
/// job.pause().await?;
/// // After the maintenance, run once instead of catching up.
/// job.skip_backlog().await?;
/// job.trigger().await?;
/// job.resume().await?;
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Every request can fail with:
///
/// * [`NotFound`](JobError::NotFound) if no replica has ever started the job.
/// * [`Deserialize`](ErrorKind::Deserialize) if the path contains other data.
/// * [`Request`](ErrorKind::Request) if the server rejects a request, or the [`Operation`] gives
///   up. The [outcome](Error::outcome) shows whether it may have taken effect.
/// * [`Closed`](ErrorKind::Closed) if the client is closed.
#[derive(Clone, Debug)]
pub struct JobControl {
    client: Client,
    paths: Paths,
}

type Change = fn(&mut Requests, Request);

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
        self.request(|requests, _| requests.is_paused = true)
    }

    /// Ends a pause.
    ///
    /// Periods that were due meanwhile count as [missed](super::MissedPeriods), so by default they
    /// all run. Call [`skip_backlog`](Self::skip_backlog) first to prevent that.
    ///
    /// # Errors
    ///
    /// See [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    #[doc(alias = "unpause")]
    pub fn resume(&self) -> Operation<'_, ()> {
        self.request(|requests, _| requests.is_paused = false)
    }

    /// Requests one [extra run](super::Run::is_triggered), even if the job is paused.
    ///
    /// The run waits for one in progress and, unless the job is paused, for periods that were
    /// already due. Triggers that wait together cause one run. If a failed run is waiting for its
    /// retry, that retry starts instead.
    ///
    /// # Errors
    ///
    /// See [`JobControl`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    #[doc(alias = "run_now")]
    pub fn trigger(&self) -> Operation<'_, ()> {
        self.request(|requests, request| requests.trigger = Some(request))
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
        self.request(|requests, request| (requests.skip, requests.trigger) = (Some(request), None))
    }

    fn request(&self, change: Change) -> Operation<'_, ()> {
        let path = self.paths.root.as_str();
        Operation::staged_write(&self.client, path, |flag| self.update(change, flag))
    }

    async fn update(&self, change: Change, flag: WriteFlag) -> Result<(), Error> {
        let (client, path) = (with_unlimited_retry(&self.client), &self.paths.control);
        // Resending a trigger after a lost reply could cause a second run.
        let markers = CommitMarkers::new(client.clone(), self.paths.root.clone());
        let mut backoff = ConflictBackoff::new();
        loop {
            client.sync(path).await?;
            let node = match client.get_data(path).await {
                Err(error) if error.is_no_node() => {
                    let kind = ErrorKind::Job(JobError::NotFound);
                    return Err(Error::new(self.paths.root.as_str(), kind));
                }
                node => node?,
            };
            let mut requests = decode(path, &node.data)?;
            let write = async {
                // Only a write reveals the ensemble's time.
                let touch = client.set_data(path, node.data).version(node.stat.version);
                let stat = touch.idempotent().await?;
                let time = Timestamp::from_millisecond(stat.mtime).unwrap_or(Timestamp::MAX);
                let zxid = stat.mzxid.0;
                change(&mut requests, Request { zxid, time });
                flag.set();
                let commit = markers.commit(|multi| {
                    multi
                        .set_data(path, encode(&requests))
                        .version(stat.version);
                });
                commit.await
            };
            match write.await {
                Err(error) if error.is_bad_version() => flag.clear(),
                result => return Ok(result?),
            }
            backoff.wait().await;
        }
    }
}
