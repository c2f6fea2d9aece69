//! Errors that are specific to leader elections.

use std::fmt;

/// A failure that is specific to leader elections. See
/// [`ErrorKind::Election`](crate::error::ErrorKind::Election).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ElectionError {
    /// The handover failed because this participant is not the current leader. The election queue
    /// is unchanged.
    NotLeader,
    /// None of the waiting election candidates has the given id. The election queue is unchanged.
    ParticipantNotFound {
        /// The requested id.
        id: String,
    },
    /// The chosen successor cannot become the next leader, because a participant ahead of it cannot
    /// be moved to the back of the election queue.
    ///
    /// Participants cannot be moved if they belong to a Java program, a mutex or an older version
    /// of this crate, because they might not rejoin the queue. The election queue is unchanged.
    NotMovable {
        /// The node name of the participant that cannot be moved.
        node: String,
    },
    /// A [`LeaderSelector`](crate::LeaderSelector) job was canceled by
    /// [`interrupt_leadership`](crate::LeaderSelector::interrupt_leadership).
    Interrupted,
    /// The latch was closed, or the selector was shut down. The client may still be open.
    Closed,
    /// A [`LeaderSelector`](crate::LeaderSelector) job returned an error.
    JobFailed {
        /// The message of the job's error.
        message: String,
    },
    /// A [`LeaderSelector`](crate::LeaderSelector) job panicked.
    JobPanicked {
        /// The panic message.
        message: String,
    },
}

impl fmt::Display for ElectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader => write!(
                f,
                "cannot hand over leadership: this participant is not the leader; call hand_over() \
                 on the current leader"
            ),
            Self::ParticipantNotFound { id } => write!(
                f,
                "no waiting candidate has the id {id:?}; see participants()"
            ),
            Self::NotMovable { node } => write!(
                f,
                "cannot move {node} behind the chosen successor: the node belongs to Java Curator, \
                 a mutex or an older version of zk-recipes, so its owner might not rejoin the \
                 queue; stop that participant first, or make it the successor"
            ),
            Self::Interrupted => write!(
                f,
                "the job was canceled by interrupt_leadership(); call run() to rejoin the election"
            ),
            Self::Closed => write!(
                f,
                "this participant was closed and has left the election; start a new one to rejoin"
            ),
            Self::JobFailed { message } => write!(f, "the job failed: {message}"),
            Self::JobPanicked { message } => write!(f, "the job panicked: {message}"),
        }
    }
}

impl std::error::Error for ElectionError {}
