//! Types that describe a recipe's current holders and waiters.
//!
//! These types are plain data and perform no I/O.

use std::borrow::Cow;
use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use zk_client::Client;
use zk_proto::{SessionId, Stat, ZPathBuf};

use crate::guard::FencingToken;

/// A client that holds or is waiting for a lock, lease or leadership.
///
/// Returned by a recipe's `participants()` method.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Participant {
    /// The path of the participant's node.
    pub path: ZPathBuf,
    /// The node's data, which defaults to the address of the participant's host.
    ///
    /// This is empty if the client cannot read the node, and the [metadata](Self::has_metadata) may
    /// then be unknown too. `Contenders`, from the `inspect` feature, also leaves it empty to limit
    /// its memory use.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::payload"))]
    pub data: Bytes,
    /// The size of the node's data in bytes, even if [`data`](Self::data) was not read.
    pub data_length: usize,
    /// The session that owns the node.
    ///
    /// This is 0 for a node that is not ephemeral, such as one created by hand. Session expiry
    /// never removes such a node. It is also 0 if it is [unknown](Self::has_metadata).
    pub session: SessionId,
    /// The time since the node was created.
    ///
    /// The creation time comes from the server's clock and the current time from the local clock,
    /// so the age is subject to clock skew.
    pub age: Duration,
    /// The participant's zero-based position in the queue, in order of arrival.
    pub position: usize,
    /// The node that this participant is waiting for, or `None` for a holder.
    ///
    /// If the participant is waiting for several nodes, this is the last of them.
    pub waits_for: Option<ZPathBuf>,
    /// The participant's fencing token.
    ///
    /// After a downgrade from the write lock to the read lock, the guard still reports the write
    /// lock's token, which is lower than this value.
    pub fencing_token: FencingToken,
    /// Why [`waits_for`](Self::waits_for) may be wrong. Only `Contenders`, from the `inspect`
    /// feature, sets this.
    pub ambiguity: Option<Ambiguity>,
}

/// A reason why the nodes do not show whether a participant holds a lock or waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Ambiguity {
    /// A reader is reported as a holder because its session holds the write lock, as after a
    /// downgrade in Curator before 5.5. Another thread's reader has the same node, but waits.
    SameSessionAsWriter,
    /// A kazoo lock is reported as waiting for a mutex, which requires `extra_lock_patterns`.
    BehindMutex,
    /// The sequence counter has overflowed, after which Curator and kazoo may skip the queue.
    SequenceOverflow,
    /// A child that is not a contender sorts first, which blocks Curator but not this crate.
    ForeignChild,
    /// The state depends on the session or age of a node whose
    /// [metadata](Participant::has_metadata) is unknown.
    Unreadable,
}

impl fmt::Display for Ambiguity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SameSessionAsWriter => "unless another thread of its session is the writer",
            Self::BehindMutex => "if it sets extra_lock_patterns; otherwise it holds too",
            Self::SequenceOverflow => {
                "unless it is a Curator or kazoo client, which misorders overflowed numbers"
            }
            Self::ForeignChild => "unless it is a Curator client, which waits for another child",
            Self::Unreadable => "as far as the readable nodes show",
        })
    }
}

impl Participant {
    pub(crate) fn new(
        client: &Client,
        path: ZPathBuf,
        position: usize,
        waits_for: Option<ZPathBuf>,
        data: Bytes,
        stat: &Stat,
    ) -> Self {
        let created =
            SystemTime::UNIX_EPOCH + Duration::from_millis(stat.ctime.max(0).cast_unsigned());
        // If the server's clock is ahead of the local clock, report an age of zero.
        let age = client.wall_time().duration_since(created).ok();
        Self {
            path,
            data,
            data_length: usize::try_from(stat.data_length).unwrap_or(0),
            session: stat.ephemeral_owner,
            age: age.filter(|_| stat.czxid.0 != 0).unwrap_or_default(),
            position,
            waits_for,
            fencing_token: FencingToken::new(stat.czxid),
            ambiguity: None,
        }
    }

    /// Returns the node's data as text. In a leader election, the data is the candidate's id.
    #[doc(alias = "getId")]
    pub fn id(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.data)
    }

    /// Returns `false` if the server hides the node's metadata, because this client may not read it.
    ///
    /// The session, age, fencing token and data length are then unknown, and set to 0. The node may
    /// well belong to a live session.
    pub fn has_metadata(&self) -> bool {
        // No transaction has the zxid 0.
        self.fencing_token.get() != 0
    }

    /// Returns `true` if the participant holds the lock or is about to acquire it.
    pub fn is_holder(&self) -> bool {
        self.waits_for.is_none()
    }
}

impl fmt::Display for Participant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.path.name().unwrap_or_default();
        write!(f, "{}. {name}", self.position)?;
        match &self.waits_for {
            None => f.write_str(" holds")?,
            Some(path) => write!(f, " waits for {}", path.name().unwrap_or_default())?,
        }
        if let Some(ambiguity) = self.ambiguity {
            write!(f, " ({ambiguity})")?;
        }
        if !self.has_metadata() {
            return f.write_str(", age and session unknown (NoAuth)");
        }
        write!(f, ", age {}", Age(self.age))?;
        match self.session {
            SessionId(0) => f.write_str(", no session (remains until deleted)")?,
            session => write!(f, ", session {session}")?,
        }
        if !self.data.is_empty() {
            write!(f, ", data {:?}", self.id())?;
        } else if self.data_length > 0 {
            // The node has data, but it was not read.
            write!(f, ", {} bytes of data", self.data_length)?;
        }
        Ok(())
    }
}

/// A duration that is displayed in at most two units, such as `2 h 5 min`.
///
/// Durations under one second are displayed in milliseconds.
struct Age(Duration);

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MINUTE: u64 = 60;
        const HOUR: u64 = 60 * MINUTE;
        const DAY: u64 = 24 * HOUR;

        let seconds = self.0.as_secs();
        let (large, large_unit, small, small_unit) = match seconds {
            0 => return write!(f, "{} ms", self.0.as_millis()),
            1..MINUTE => return write!(f, "{seconds} s"),
            MINUTE..HOUR => (seconds / MINUTE, "min", seconds % MINUTE, "s"),
            HOUR..DAY => (seconds / HOUR, "h", seconds % HOUR / MINUTE, "min"),
            _ => (seconds / DAY, "d", seconds % DAY / HOUR, "h"),
        };
        write!(f, "{large} {large_unit}")?;
        if small > 0 {
            write!(f, " {small} {small_unit}")?;
        }
        Ok(())
    }
}

/// A report of the holders and waiters at a path, as returned by a recipe's `explain()` method.
///
/// The `Display` output has one line per participant.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let holder = mutex.acquire().await?;
/// let text = mutex.explain().await?.to_string();
/// // With one waiter:
/// // /locks/report: 2 participants
/// //   0. _c_870f…-lock-0000000004 holds, age 12 s, session 0x100000000000001, data "10.1.2.3"
/// //   1. _c_f2b3…-lock-0000000005 waits for _c_870f…-lock-0000000004, age 3 s, session …
/// assert!(text.starts_with("/locks/report: 1 participant"));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Explanation {
    /// The recipe's path.
    pub path: ZPathBuf,
    /// The participants, in arrival order.
    pub participants: Vec<Participant>,
    /// The names of children that are not participants. The recipe ignores them.
    pub foreign_children: Vec<String>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.participants.len() {
            0 => write!(f, "{}: no participants", self.path)?,
            1 => write!(f, "{}: 1 participant", self.path)?,
            count => write!(f, "{}: {count} participants", self.path)?,
        }
        for participant in &self.participants {
            write!(f, "\n  {participant}")?;
        }
        for name in &self.foreign_children {
            write!(f, "\n  {name:?} is ignored: not a participant node")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::Zxid;

    use super::*;

    #[test]
    fn age_is_displayed_in_two_largest_units() {
        for (ms, text) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1_000, "1 s"),
            (59_999, "59 s"),
            (60_000, "1 min"),
            (3_599_000, "59 min 59 s"),
            (7_500_000, "2 h 5 min"),
            (86_400_000, "1 d"),
            (270_000_000, "3 d 3 h"),
        ] {
            assert_eq!(Age(Duration::from_millis(ms)).to_string(), text);
        }
    }

    #[tokio::test]
    async fn explanation_includes_participants_and_unrelated_children() {
        let client = Client::builder("unreachable.invalid")
            .unwrap()
            .start()
            .unwrap();
        let path = |name: &str| ZPathBuf::new(format!("/locks/a/{name}")).unwrap();
        let stat = |owner| Stat {
            ephemeral_owner: SessionId(owner),
            czxid: Zxid(7),
            // Simulate a server clock that is ahead of the local clock.
            ctime: i64::MAX / 4,
            ..Stat::default()
        };
        let (first, second, third) = (
            path("lock-0000000001"),
            path("lock-0000000002"),
            path("lock-0000000003"),
        );
        let explanation = Explanation {
            path: ZPathBuf::new("/locks/a").unwrap(),
            participants: vec![
                Participant::new(&client, first.clone(), 0, None, "10.0.0.1".into(), &stat(1)),
                Participant::new(
                    &client,
                    second.clone(),
                    1,
                    Some(first),
                    Bytes::new(),
                    &stat(0),
                ),
                Participant::new(&client, third, 2, Some(second), Bytes::new(), &stat(2)),
            ],
            foreign_children: vec!["README".to_owned()],
        };
        assert_eq!(
            explanation.to_string(),
            "/locks/a: 3 participants\n  \
             0. lock-0000000001 holds, age 0 ms, session 0x1, data \"10.0.0.1\"\n  \
             1. lock-0000000002 waits for lock-0000000001, age 0 ms, \
             no session (remains until deleted)\n  \
             2. lock-0000000003 waits for lock-0000000002, age 0 ms, session 0x2\n  \
             \"README\" is ignored: not a participant node"
        );
    }
}
