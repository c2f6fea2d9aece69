//! The origin of a member's history, and the packet extension that reports it.
//!
//! Every ensemble counts its epochs and zxids from 1, so these numbers do not show whether two
//! members hold the same history. An [`EnsembleId`] does.

use std::fmt::{self, Write as _};
use std::num::ParseIntError;
use std::str::FromStr;

use bytes::Bytes;
use zk_proto::Zxid;

use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::quorum_config::QuorumConfig;

/// The remedy that is logged when two members hold unrelated histories.
pub(crate) const FOREIGN_HISTORY_REMEDY: &str = "no data was changed. Stop the member that has the \
    wrong data, move the version-2 directories out of its dataDir and dataLogDir, and restart it";

/// A random id that identifies an ensemble's history. Its text form is 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EnsembleId(u64);

impl EnsembleId {
    /// Creates an id from a random number. The lowest bit records whether the ensemble is known to
    /// have started without data.
    pub(crate) fn new(random: u64, started_empty: bool) -> Self {
        Self(random & !1 | u64::from(started_empty))
    }

    fn started_empty(self) -> bool {
        self.0 & 1 == 1
    }
}

impl fmt::Display for EnsembleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for EnsembleId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// Where a member's history comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Origin {
    /// The member has no ensemble id, or runs Apache ZooKeeper.
    #[default]
    Unknown,
    /// A standalone server wrote the history.
    Standalone,
    /// The history belongs to this ensemble.
    Ensemble(EnsembleId),
}

impl Origin {
    pub(crate) fn new(id: Option<EnsembleId>, last_zxid: Zxid) -> Self {
        match id {
            Some(id) => Self::Ensemble(id),
            // Leaders start at epoch 1.
            None if last_zxid > Zxid(0) && last_zxid.epoch() == 0 => Self::Standalone,
            None => Self::Unknown,
        }
    }

    pub(crate) fn id(self) -> Option<EnsembleId> {
        match self {
            Self::Ensemble(id) => Some(id),
            Self::Unknown | Self::Standalone => None,
        }
    }

    /// Returns whether this is an ensemble that started without data, so that data without its id
    /// is probably foreign (O6, O7).
    pub(crate) fn started_empty(self) -> bool {
        self.id().is_some_and(EnsembleId::started_empty)
    }

    /// Returns whether the two histories are certainly unrelated (O3).
    pub(crate) fn conflicts_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::Ensemble(one), Self::Ensemble(other)) => one != other,
            (Self::Ensemble(id), Self::Standalone) | (Self::Standalone, Self::Ensemble(id)) => {
                id.started_empty()
            }
            _ => false,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("an ensemble without an id"),
            Self::Standalone => f.write_str("a standalone server"),
            Self::Ensemble(id) => write!(f, "ensemble {id}"),
        }
    }
}

/// The text that `zk-zab` appends to notifications, FOLLOWERINFO, OBSERVERINFO and LEADERINFO (P9).
///
/// It consists of a marker and space-separated fields. Unknown fields are ignored. Apache ZooKeeper
/// ignores the whole text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Extension {
    pub(crate) origin: Origin,
    /// The end of the sender's own history. Only notifications carry it, because their vote may
    /// describe another member.
    pub(crate) position: Option<(Epoch, Zxid)>,
    pub(crate) may_have_lost_log: bool,
    /// The highest zxid that a sender that may have lost its log is known to have logged, or 0.
    pub(crate) last_known_zxid: Zxid,
    /// Whether the vote is cast, or was decided, by a member that may have lost its log (L6).
    pub(crate) is_forced: bool,
    /// The epoch that a forced election must exceed, or 0.
    pub(crate) min_epoch: Epoch,
}

impl Extension {
    pub(crate) fn with_origin(origin: Origin) -> Self {
        Self {
            origin,
            ..Self::default()
        }
    }

    pub(crate) fn encode(self) -> Bytes {
        let mut text = "zk-zab 1".to_owned();
        // Writing to a `String` cannot fail.
        let _ = match self.origin {
            Origin::Unknown => Ok(()),
            Origin::Standalone => write!(text, " standalone"),
            Origin::Ensemble(id) => write!(text, " id={id}"),
        };
        if let Some((epoch, last_zxid)) = self.position {
            let _ = write!(text, " epoch={epoch} zxid={:x}", last_zxid.0);
        }
        if self.may_have_lost_log {
            text.push_str(" lost");
            if self.last_known_zxid != Zxid(0) {
                let _ = write!(text, " logged={:x}", self.last_known_zxid.0);
            }
        }
        if self.is_forced {
            text.push_str(" forced");
        }
        if self.min_epoch > Epoch(0) {
            let _ = write!(text, " min-epoch={}", self.min_epoch);
        }
        text.into()
    }

    /// Like `encode`, with the configurations that a leader announces during a sync (R6).
    pub(crate) fn encode_with_configs(
        self,
        committed: &QuorumConfig,
        pending: Option<&QuorumConfig>,
    ) -> Bytes {
        let pending = pending.map(|config| format!(" pending={config}"));
        let configs = format!(" committed={committed}{}", pending.unwrap_or_default());
        [&self.encode(), configs.as_bytes()].concat().into()
    }

    /// Like `encode`, with the summary of the snapshot that follows (H18).
    pub(crate) fn encode_with_ends(self, ends: &EpochEnds) -> Bytes {
        [&self.encode(), format!(" ends={ends}").as_bytes()]
            .concat()
            .into()
    }

    pub(crate) fn decode_ends(bytes: &[u8]) -> Option<EpochEnds> {
        let mut fields = str::from_utf8(bytes).ok()?.split(' ');
        fields.find_map(|field| field.strip_prefix("ends=")?.parse().ok())
    }

    /// Returns the committed and pending configuration texts from `encode_with_configs`.
    pub(crate) fn decode_configs(bytes: &[u8]) -> [Option<&[u8]>; 2] {
        ["committed=", "pending="].map(|key| {
            let mut fields = bytes.split(|byte| *byte == b' ');
            fields.find_map(|field| field.strip_prefix(key.as_bytes()))
        })
    }

    /// Returns `None` if the sender does not run `zk-zab`. Any version number is accepted.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(bytes.strip_prefix(b"zk-zab ")?);
        let has_flag = |name| text.split(' ').any(|field| field == name);
        let value = |key| text.split(' ').find_map(|field| field.strip_prefix(key));
        let epoch = |key| value(key)?.parse().ok().map(Epoch);
        let zxid = |key| i64::from_str_radix(value(key)?, 16).ok().map(Zxid);
        Some(Self {
            origin: match value("id=").and_then(|id| id.parse().ok()) {
                Some(id) => Origin::Ensemble(id),
                None if has_flag("standalone") => Origin::Standalone,
                None => Origin::Unknown,
            },
            position: epoch("epoch=").zip(zxid("zxid=")),
            may_have_lost_log: has_flag("lost"),
            last_known_zxid: zxid("logged=").unwrap_or_default(),
            is_forced: has_flag("forced"),
            min_epoch: epoch("min-epoch=").unwrap_or_default(),
        })
    }
}
