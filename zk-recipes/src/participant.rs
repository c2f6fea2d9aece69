//! Who takes part in a recipe, in which order, who holds, and for whom each of the others waits: values to print or to go through.
//!
//! Pure. They show the moment at which they were read.

use std::borrow::Cow;
use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use zk_proto::{SessionId, Stat, ZPathBuf};

use crate::guard::FencingToken;

/// One who holds something or waits for it. From `participants()` of each recipe that queues.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Participant {
    /// Its node.
    pub path: ZPathBuf,
    /// What it wrote there, by default an address.
    pub data: Bytes,
    /// The session that owns the node; 0 for a node that somebody made by hand, which no session's end removes.
    pub session: SessionId,
    /// How long it has been there, by the clocks of the server that made the node and of this host.
    pub age: Duration,
    /// Its place in the order of arrival, from 0.
    pub position: usize,
    /// The last one that it waits for; `None` for whoever holds.
    pub waits_for: Option<ZPathBuf>,
    /// The number that its guard shows; a larger one if it is a reader that was the writer before.
    pub fencing_token: FencingToken,
}

impl Participant {
    pub(crate) fn new(
        path: ZPathBuf,
        position: usize,
        waits_for: Option<ZPathBuf>,
        data: Bytes,
        stat: &Stat,
    ) -> Self {
        let created =
            SystemTime::UNIX_EPOCH + Duration::from_millis(stat.ctime.max(0).cast_unsigned());
        Self {
            path,
            data,
            session: stat.ephemeral_owner,
            // Clocks differ: one that lies ahead makes a new node, not an error.
            age: created.elapsed().unwrap_or_default(),
            position,
            waits_for,
            fencing_token: FencingToken::new(stat.czxid),
        }
    }

    /// What it wrote there as text: of one that wants to lead its id.
    #[doc(alias = "getId")]
    pub fn id(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.data)
    }

    /// Whether it holds, or is about to.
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
        write!(f, ", for {}", Age(self.age))?;
        match self.session {
            SessionId(0) => f.write_str(", of no session: it stays until somebody deletes it")?,
            session => write!(f, ", session {session}")?,
        }
        if self.data.is_empty() {
            return Ok(());
        }
        write!(f, ", data {:?}", self.id())
    }
}

/// A time in the two largest units that it has; below a second in milliseconds.
struct Age(Duration);

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        let (large, small) = match seconds {
            0 => return write!(f, "{} ms", self.0.as_millis()),
            1..60 => return write!(f, "{seconds} s"),
            60..3_600 => ((seconds / 60, "min"), (seconds % 60, "s")),
            3_600..86_400 => ((seconds / 3_600, "h"), (seconds / 60 % 60, "min")),
            _ => ((seconds / 86_400, "d"), (seconds / 3_600 % 24, "h")),
        };
        write!(f, "{} {}", large.0, large.1)?;
        match small {
            (0, _) => Ok(()),
            (number, unit) => write!(f, " {number} {unit}"),
        }
    }
}

/// What is the case at a path that is contended for, for people to read and programs to go through. From `explain()` of each
/// recipe that queues. Printed, it has a line for each participant.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let holder = mutex.acquire().await?;
/// let waiting = mutex.enter().await?;
/// let text = mutex.explain().await?.to_string();
/// // /locks/report: 2 take part
/// //   0. _c_870f69b4-…-lock-0000000004 holds, for 12 s, session 0x100000000000001, data "10.1.2.3"
/// //   1. _c_f2b3a4ea-…-lock-0000000005 waits for _c_870f69b4-…-lock-0000000004, for 3 s, session …
/// assert!(text.starts_with("/locks/report: 2 take part"));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// The path.
    pub path: ZPathBuf,
    /// All who take part, first come first.
    pub participants: Vec<Participant>,
    /// Names of children that take no part: nobody waits for them.
    pub foreign_children: Vec<String>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.participants.len() {
            0 => write!(f, "{}: nobody takes part", self.path)?,
            1 => write!(f, "{}: 1 takes part", self.path)?,
            count => write!(f, "{}: {count} take part", self.path)?,
        }
        for participant in &self.participants {
            write!(f, "\n  {participant}")?;
        }
        for name in &self.foreign_children {
            write!(
                f,
                "\n  {name:?} takes no part: its name is that of no participant"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::Zxid;

    use super::*;

    #[test]
    fn age_displays_two_largest_units() {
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

    #[test]
    fn explanation_displays_holder_waiters_and_foreign_children() {
        let path = |name: &str| ZPathBuf::new(format!("/locks/a/{name}")).unwrap();
        let stat = |owner| Stat {
            ephemeral_owner: SessionId(owner),
            czxid: Zxid(7),
            // In the future: a server's clock.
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
                Participant::new(first.clone(), 0, None, "10.0.0.1".into(), &stat(1)),
                Participant::new(second.clone(), 1, Some(first), Bytes::new(), &stat(0)),
                Participant::new(third, 2, Some(second), Bytes::new(), &stat(2)),
            ],
            foreign_children: vec!["README".to_owned()],
        };
        assert_eq!(
            explanation.to_string(),
            "/locks/a: 3 take part\n  \
             0. lock-0000000001 holds, for 0 ms, session 0x1, data \"10.0.0.1\"\n  \
             1. lock-0000000002 waits for lock-0000000001, for 0 ms, of no session: it stays until somebody deletes it\n  \
             2. lock-0000000003 waits for lock-0000000002, for 0 ms, session 0x2\n  \
             \"README\" takes no part: its name is that of no participant"
        );
    }
}
