//! The stages of a learner's connection to its leader.

use std::fmt;
use std::time::Duration;

use zk_proto::Zxid;

/// The progress of a learner, from connecting to its leader to serving clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncStage {
    /// The learner is waiting to reconnect at the given time.
    Backoff(Duration),
    /// The connection to the leader is being established.
    Connecting,
    /// FOLLOWERINFO or OBSERVERINFO has been sent.
    AwaitLeaderInfo,
    /// The learner has accepted the epoch and is waiting for DIFF, TRUNC or SNAP.
    AwaitSyncMode,
    /// Receiving a snapshot that ends at this zxid.
    AwaitSnapshot(Zxid),
    /// Receiving the leader's history, up to NEWLEADER.
    AwaitNewLeader,
    /// The learner has received the leader's history and is waiting for UPTODATE. The leader sends
    /// UPTODATE once a quorum has acknowledged NEWLEADER.
    AwaitUpToDate,
    /// The learner is serving clients.
    Following,
}

impl fmt::Display for SyncStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Backoff(_) | Self::Connecting => "connecting",
            Self::AwaitLeaderInfo => "expecting LEADERINFO",
            Self::AwaitSyncMode => "expecting DIFF, TRUNC or SNAP",
            Self::AwaitSnapshot(_) => "receiving a snapshot",
            Self::AwaitNewLeader => "expecting NEWLEADER",
            Self::AwaitUpToDate => "expecting UPTODATE",
            Self::Following => "serving clients",
        })
    }
}
