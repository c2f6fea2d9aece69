//! The state of a job, which is stored as JSON.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use zk_client::{Client, IntoPath, ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind};
use crate::guard::FencingToken;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;

/// The last run of a job, its outcome, and the next run.
///
/// This is the content of the node `<path>/state`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::jobs::JobStatus;
///
/// match JobStatus::read(&client, "/jobs/report").await? {
///     Some(status) => println!("last: {:?}, next: {}", status.last_run, status.next_run),
///     None => println!("no replica has started the job yet"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The schedule that `next_run` comes from.
    pub schedule: String,
    /// The scheduled time of the first period that has not started. It is in the past if the job is
    /// behind its schedule.
    pub next_run: Timestamp,
    /// The current or most recent run.
    pub last_run: Option<RunRecord>,
    /// The scheduled time of the last period that succeeded.
    pub last_success: Option<Timestamp>,
    /// The earliest period of an at-least-once job that has started, but not yet succeeded.
    pub pending: Option<Timestamp>,
    /// When the pending period will be retried.
    pub retry_at: Option<Timestamp>,
    /// When this status was written.
    pub updated: Timestamp,
}

/// One attempt to run a period. See [`JobStatus::last_run`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunRecord {
    /// The scheduled time of the period.
    pub scheduled: Timestamp,
    /// The number of this attempt at the period, starting at 1.
    pub attempt: u32,
    /// The [id](super::JobBuilder::id) of the replica that made the attempt.
    pub replica: String,
    /// The fencing token of the attempt.
    pub fencing_token: FencingToken,
    /// When the attempt started.
    pub started: Timestamp,
    /// When the attempt ended, or when another replica found that it was interrupted.
    pub finished: Option<Timestamp>,
    /// How the attempt ended.
    pub outcome: RunOutcome,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunOutcome {
    /// The run has not ended. If its replica has crashed, this lasts until the session expires.
    Running,
    /// The job returned `Ok`.
    Succeeded,
    /// The job returned an error or panicked. Contains the first 1,000 characters of the message.
    Failed(String),
    /// The replica shut down, crashed or lost the lock before it recorded a result. The job may
    /// have done none, some or all of its work.
    Interrupted,
}

impl JobStatus {
    /// Reads the status of the job at `path`, from any process. Returns `None` if no replica has
    /// started the job yet.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`Deserialize`](ErrorKind::Deserialize) if the node does not contain a job's status.
    /// * [`Request`](ErrorKind::Request) if the server rejects the read, or the client's retry
    ///   policy gives up.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn read<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Option<Self>> {
        let (view, path) = (with_unlimited_retry(client), path.into_path().into_owned());
        Operation::read(client, path.clone(), async move {
            Self::fetch(&view, &path).await
        })
    }

    async fn fetch(client: &Client, path: &str) -> Result<Option<Self>, Error> {
        let paths = Paths::new(path)?;
        client.sync(&paths.state).await?;
        let mut batch = client.multi_read();
        let state = batch.get_data(&paths.state);
        let contenders = batch.get_children(&paths.lock);
        let results = batch.commit().await?;
        let mut status = match results.get(state) {
            Err(error) if error.is_no_node() => return Ok(None),
            node => Self::decode(paths.state.as_path(), &node?.data)?,
        };
        let is_unlocked = match results.get(contenders) {
            Err(error) if error.is_no_node() => true,
            names => names?.is_empty(),
        };
        // No replica is left to record the interruption.
        if is_unlocked && let Some(run) = status.running() {
            run.outcome = RunOutcome::Interrupted;
        }
        Ok(Some(status))
    }

    pub(super) fn running(&mut self) -> Option<&mut RunRecord> {
        let last = self.last_run.as_mut();
        last.filter(|run| run.outcome == RunOutcome::Running)
    }

    pub(super) fn decode(path: ZPath<'_>, data: &[u8]) -> Result<Self, Error> {
        serde_json::from_slice(data).map_err(|error| {
            let reason = format!(
                "the node does not contain a job's status ({error}), so the job does not run; \
                 choose another path, or delete the node to restart the schedule"
            );
            Error::new(path.as_str(), ErrorKind::Deserialize(reason.into()))
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("a status has only string keys")
    }
}

/// The nodes of a job.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) root: ZPathBuf,
    pub(super) state: ZPathBuf,
    pub(super) lock: ZPathBuf,
}

impl Paths {
    pub(super) fn new(path: &str) -> Result<Self, Error> {
        let bad_path = |error| Error::new(path, ErrorKind::BadPath(error));
        let root = ZPathBuf::new(path).map_err(bad_path)?;
        Ok(Self {
            state: root.join("state").map_err(bad_path)?,
            lock: root.join("lock").map_err(bad_path)?,
            root,
        })
    }
}
