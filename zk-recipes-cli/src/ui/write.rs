//! Changes to nodes, and the owner that deleting a node would affect.

use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use zk_client::{Client, Outcome, ZPath};

use super::error::{ApiError, NODE_CHANGED};
use super::load::Cost;
use super::recipes::MAX_LOCK_BYTES;
use crate::failure::Failure;
use crate::inspect::{self, LockRead, participant_label};

/// A change to a node. Data is in base64.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Write {
    Create {
        path: String,
        data: String,
    },
    Set {
        path: String,
        data: String,
        #[serde(flatten)]
        seen: Seen,
    },
    Delete {
        path: String,
        #[serde(flatten)]
        seen: Seen,
    },
}

/// The state of a node that the user saw.
#[derive(Debug, Deserialize)]
pub(super) struct Seen {
    /// Unsigned, because -1 would match any version.
    version: u32,
    czxid: String,
}

impl Write {
    /// Sends the change once. It had no effect if it fails, unless the error says otherwise.
    pub(super) async fn apply(self, client: &Client) -> Result<(), ApiError> {
        let result = match self {
            Self::Create { path, data } => client.create(path, decode(&data)?).await.map(drop),
            Self::Set { path, data, seen } => {
                let version = seen.expected_version(client, &path).await?;
                let set = client.set_data(path, decode(&data)?);
                set.version(version).await.map(drop)
            }
            Self::Delete { path, seen } => {
                let version = seen.expected_version(client, &path).await?;
                client.delete(path).version(version).await
            }
        };
        result.map_err(|error| match error.outcome() {
            Outcome::NotDone => error.into(),
            Outcome::Unknown | Outcome::Done => ApiError::from(error).with_unknown_outcome(),
        })
    }
}

impl Seen {
    /// Fails if the node was deleted and created again, which resets its version.
    ///
    /// ZooKeeper cannot make a write conditional on the czxid, so a short race remains.
    async fn expected_version(&self, client: &Client, path: &str) -> Result<i32, ApiError> {
        let version = i32::try_from(self.version)
            .map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "invalid version"))?;
        // The console's server may lag behind the leader, which checks the version.
        client.sync(path).await?;
        match client.exists(path).await? {
            Some(stat) if stat.czxid.to_string() == self.czxid => Ok(version),
            Some(_) => Err(ApiError::new(
                NODE_CHANGED,
                format!("{path}: the node was deleted and created again since you opened it"),
            )),
            None => Err(ApiError::new(
                StatusCode::NOT_FOUND,
                format!("{path}: the node no longer exists (NoNode)"),
            )),
        }
    }
}

fn decode(data: &str) -> Result<Vec<u8>, ApiError> {
    (STANDARD.decode(data))
        .map_err(|_| ApiError::new(StatusCode::BAD_REQUEST, "the data is not base64"))
}

/// Describes the contender of a lock, semaphore or election whose node is `path`.
///
/// Returns `null` if the node is not known to be one.
pub(super) async fn read_contender(
    client: &Client,
    path: &str,
    cost: &mut Cost,
) -> Result<Value, ApiError> {
    let path = ZPath::new(path).map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error))?;
    let Some(parent) = path.parent() else {
        return Ok(Value::Null);
    };
    cost.add_requests(6);
    let lock = inspect::read_lock(client, parent.as_str(), MAX_LOCK_BYTES).await;
    let lock = lock.map_err(|error| match error.client_error() {
        Some(error) => ApiError::from(error.clone()),
        None => ApiError::new(StatusCode::BAD_GATEWAY, Failure::from(error).message()),
    })?;
    let LockRead::Read(lock) = lock else {
        return Ok(Value::Null);
    };
    for (kind, participants) in &lock.by_recipe {
        cost.add_requests(2 * participants.len());
        if let Some(owner) = participants.iter().find(|one| one.path.as_path() == path) {
            return Ok(json!({
                "kind": kind.to_string(),
                "recipe": lock.path.as_str(),
                "label": participant_label(owner),
                "holds": owner.is_holder(),
            }));
        }
    }
    Ok(Value::Null)
}
