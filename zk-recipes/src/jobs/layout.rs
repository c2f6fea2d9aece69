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
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Requests {
    pub(super) is_paused: bool,
    // Requiring these fields keeps a request from overwriting another application's JSON.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) trigger: Option<Request>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) skip: Option<Request>,
}

/// A request that takes effect once.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// Identifies the request.
    pub(super) zxid: i64,
    pub(super) time: Timestamp,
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
