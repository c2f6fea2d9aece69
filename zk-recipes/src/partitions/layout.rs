//! The nodes of a partitioned group, and their encoding.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use zk_client::ZPathBuf;

use super::balance::Names;
use crate::error::{Error, ErrorKind};
use crate::locks::keyed::MAX_KEY_BYTES;
use crate::telemetry::PARTITION_LOCKS;
use crate::znode::{MAX_DATA_BYTES, check_limit, join_path, validate_path};

/// The suffix of the node name of a member with an explicit id.
pub(super) const STATIC: &str = "static";
/// Separates the id from the incarnation in the node name of a duplicate.
const DUPLICATE: &str = "@duplicate-";
const MAX_MESSAGES: usize = 100;

/// The parents of a group's nodes. The module documentation describes them.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) root: ZPathBuf,
    pub(super) members: ZPathBuf,
    pub(super) assignments: ZPathBuf,
    pub(super) set: ZPathBuf,
    pub(super) leader: ZPathBuf,
    pub(super) locks: ZPathBuf,
}

impl Paths {
    pub(super) fn new(path: &str) -> Result<Self, Error> {
        let root = validate_path(path)?;
        let child = |name| join_path(&root, name);
        Ok(Self {
            members: child("members")?,
            assignments: child("assignments")?,
            set: child("partition-set")?,
            leader: child("leader")?,
            locks: child(PARTITION_LOCKS)?,
            root,
        })
    }
}

/// Returns the id in a member's node name, or `None` for a foreign node.
pub(super) fn member_id(node_name: &str) -> Option<&str> {
    let (id, suffix) = node_name.rsplit_once('@')?;
    (suffix == STATIC || Uuid::try_parse(suffix).is_ok()).then_some(id)
}

/// Returns whether a node name belongs to a member without an id, which never restarts.
pub(super) fn is_anonymous(node_name: &str) -> bool {
    member_id(node_name).is_some() && !node_name.ends_with(STATIC)
}

pub(super) fn duplicate_name(id: &str, incarnation: &str) -> String {
    format!("{id}{DUPLICATE}{incarnation}")
}

/// Returns the member's node name and the incarnation, if this is the node name of a duplicate.
pub(super) fn parse_duplicate(node_name: &str) -> Option<(String, &str)> {
    let (id, incarnation) = node_name.rsplit_once(DUPLICATE)?;
    Uuid::try_parse(incarnation).ok()?;
    Some((format!("{id}@{STATIC}"), incarnation))
}

/// The first line of a member's node. The second is its list of partitions, which is usually the
/// same for all members, and is then parsed only once.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Report {
    /// Unique to one start of the member.
    pub(super) incarnation: String,
    pub(super) rebalance_delay_ms: u64,
    /// How long the member must be seen alive to count as having stayed up.
    pub(super) min_uptime_ms: u64,
    pub(super) uses_stored_set: bool,
    pub(super) failing: BTreeMap<String, String>,
}

impl Report {
    /// Encodes a member's node, with as many of the `failing` partitions as fit.
    pub(super) fn encode(&self, failing: &BTreeMap<String, String>, list: &[u8]) -> Vec<u8> {
        let mut report = self.clone();
        let mut bytes = list.len();
        for (index, (name, message)) in failing.iter().enumerate() {
            let message = if index < MAX_MESSAGES { message } else { "" };
            bytes += encode(&(name, message)).len();
            if bytes <= MAX_DATA_BYTES {
                report.failing.insert(name.clone(), message.to_owned());
            }
        }
        [&encode(&report), list].join(&b'\n')
    }
}

/// Splits a member's node into its report and its list.
pub(super) fn split_member(data: &[u8]) -> (&[u8], &[u8]) {
    data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(0))
}

/// What the leader reads from a live member's nodes.
#[derive(Debug)]
pub(super) struct Live<'a> {
    pub(super) report: Report,
    /// The partitions that it can run.
    pub(super) offered: &'a Names,
    /// The bytes that its share's node has left for loans.
    pub(super) room: usize,
    /// The incarnations of the other processes that use its id.
    pub(super) duplicates: Vec<&'a str>,
}

/// Both maps are keyed by the members' node names.
pub(super) type Members<'a> = BTreeMap<&'a str, Live<'a>>;
pub(super) type Shares = BTreeMap<String, Assignment>;

/// The content of a share's node. Times are the ensemble's, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Assignment {
    /// Only this incarnation follows the share, because another may list other partitions.
    pub(super) incarnation: String,
    pub(super) rebalance_delay_ms: u64,
    pub(super) left_at: Option<u64>,
    /// The last incarnations that have shut down. Each adds itself, so as not to count as crashed.
    pub(super) shut_down: Vec<String>,
    /// Whether the member and the group disagree about using a stored set.
    pub(super) has_wrong_source: bool,
    pub(super) crashes: Crashes,
    pub(super) partitions: Names,
    pub(super) loans: BTreeMap<String, Loan>,
}

/// The crashes of a member since it last stayed up. See [`crash_loop`](super::crash_loop).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Crashes {
    /// The last incarnations, newest first, that were replaced without having shut down.
    pub(super) incarnations: Vec<String>,
    /// When the current incarnation will have stayed up.
    pub(super) stable_at: u64,
    pub(super) crash_loop: CrashLoop,
}

/// Whether a member is in a crash loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CrashLoop {
    #[default]
    No,
    /// From this time on, unless a replaced incarnation turns out to be alive.
    StartsAt(u64),
    Yes,
}

/// The record of a partition that has moved because it kept failing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Loan {
    /// The node name of the member that it belongs to.
    pub(super) home: String,
    pub(super) moves: u32,
    pub(super) moved_at: u64,
}

/// Encodes a list of partitions, after checking its limits.
pub(super) fn encode_list(path: &str, names: &Names) -> Result<Vec<u8>, Error> {
    let longest = names.iter().map(String::len).max().unwrap_or(0);
    check_limit(path, longest, MAX_KEY_BYTES)?;
    let data = encode(names);
    check_limit(path, data.len(), MAX_DATA_BYTES)?;
    Ok(data)
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all keys are strings")
}

pub(super) fn decode<T: DeserializeOwned>(path: &str, data: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(data).map_err(|error| {
        let reason = format!(
            "the node does not contain a partitioner's data ({error}); restore the data, or choose \
             another path"
        );
        Error::new(path, ErrorKind::Deserialize(reason.into()))
    })
}
