//! The nodes of a partitioned group, and their encoding.

use uuid::Uuid;
use zk_client::{ZPath, ZPathBuf, protected};

use super::balance::Names;
use crate::error::{Error, ErrorKind};
use crate::telemetry::PARTITION_LOCKS;

/// The parents of a group's nodes. The module documentation describes them.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) root: ZPathBuf,
    pub(super) members: ZPathBuf,
    pub(super) assignments: ZPathBuf,
    pub(super) leader: ZPathBuf,
    pub(super) locks: ZPathBuf,
}

impl Paths {
    pub(super) fn new(path: &str) -> Result<Self, Error> {
        let root = ZPathBuf::new(path);
        let root = root.map_err(|error| Error::new(path, ErrorKind::BadPath(error)))?;
        let child = |name| child(root.as_path(), name);
        Ok(Self {
            members: child("members")?,
            assignments: child("assignments")?,
            leader: child("leader")?,
            locks: child(PARTITION_LOCKS)?,
            root,
        })
    }
}

pub(super) fn child(parent: ZPath<'_>, name: &str) -> Result<ZPathBuf, Error> {
    let path = parent.join(name);
    path.map_err(|error| Error::new(parent.as_str(), ErrorKind::BadPath(error)))
}

/// Returns a node name for a member. It is unique even if the id is not.
pub(super) fn node_name(id: &str) -> String {
    format!("{id}@{}", protected::random_id())
}

/// Returns the id in a member's node name, or `None` for a foreign node.
pub(super) fn member_id(node_name: &str) -> Option<&str> {
    let (id, uuid) = node_name.rsplit_once('@')?;
    Uuid::try_parse(uuid).is_ok().then_some(id)
}

pub(super) fn encode<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<u8> {
    serde_json::to_vec(&Vec::from_iter(names)).expect("strings can be serialized")
}

pub(super) fn decode(path: &str, data: &[u8]) -> Result<Names, Error> {
    serde_json::from_slice(data).map_err(|error| {
        let reason = format!("the node does not contain a list of partitions ({error}); delete it");
        Error::new(path, ErrorKind::Deserialize(reason.into()))
    })
}
