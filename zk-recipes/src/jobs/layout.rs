//! The nodes of a job, and their encoding.

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zk_client::ZPathBuf;

use crate::error::{Error, ErrorKind};
use crate::znode::{join_path, validate_path};

/// The nodes of a job. The module documentation describes them.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) root: ZPathBuf,
    pub(super) state: ZPathBuf,
    pub(super) control: ZPathBuf,
    pub(super) replicas: ZPathBuf,
    pub(super) lock: ZPathBuf,
}

impl Paths {
    pub(super) fn new(path: &str) -> Result<Self, Error> {
        let root = validate_path(path)?;
        let child = |name| join_path(&root, name);
        Ok(Self {
            state: child("state")?,
            control: child("control")?,
            replicas: child("replicas")?,
            lock: child("lock")?,
            root,
        })
    }
}

/// The content of the `control` node.
///
/// It is separate from the status, because a job that is catching up rewrites that too often for a
/// distant client's versioned write to succeed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Control {
    // Requiring this field keeps a request from overwriting another application's JSON.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) paused_since: Option<Timestamp>,
    /// The last request of each kind, oldest first. It covers the earlier ones of its kind.
    pub(super) requests: Vec<Request>,
}

/// A request that takes effect once.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) kind: RequestKind,
    /// Identifies the request.
    pub(super) zxid: i64,
    pub(super) time: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RequestKind {
    Pause,
    Resume(Backlog),
    Trigger,
    Skip,
}

/// Which of the periods that are due should run when a job is [resumed](super::JobControl::resume).
///
/// For these periods, the choice overrides the job's
/// [`MissedPeriods`](super::MissedPeriods).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Backlog {
    /// Skips them.
    RunNone,
    /// Runs only the latest, which [covers](super::Run::covers_from) the earlier ones.
    RunLatest,
    /// Runs each of them, oldest first.
    RunAll,
    /// Leaves the job paused and [returns an error](crate::error::JobError::Backlog) if more than
    /// one is due. A single one runs.
    FailIfSeveral,
}

/// The content of a live replica's node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Registration {
    pub(super) id: String,
    /// Distinguishes replicas with the same id.
    pub(super) instance: String,
    pub(super) schedule: String,
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec_pretty(value).expect("all keys are strings")
}

pub(super) fn decode<T: DeserializeOwned>(path: &ZPathBuf, data: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(data).map_err(|error| {
        let reason = format!(
            "the node does not contain a job's data ({error}), so the job does not run; restore \
             the data, or choose another path"
        );
        Error::new(path.as_str(), ErrorKind::Deserialize(reason.into()))
    })
}
