//! Errors that are specific to leader elections.

/// A failure that is specific to leader elections. See
/// [`ErrorKind::Election`](crate::error::ErrorKind::Election).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ElectionError {
    /// The handover failed because this participant is not the current leader. The election queue
    /// is unchanged.
    #[error(
        "cannot hand over leadership: this participant is not the leader; call hand_over() on the \
         current leader"
    )]
    NotLeader,
    /// None of the waiting election candidates has the given id. The election queue is unchanged.
    #[error("no waiting candidate has the id {id:?}; see participants()")]
    ParticipantNotFound {
        /// The requested id.
        id: String,
    },
    /// The chosen successor cannot become the next leader, because a participant ahead of it cannot
    /// be moved to the back of the election queue.
    ///
    /// Participants cannot be moved if they belong to a Java program, a mutex or an older version
    /// of this crate, because they might not rejoin the queue. The election queue is unchanged.
    #[error(
        "cannot move {node} behind the chosen successor: the node belongs to Java Curator, a \
         mutex or an older version of zk-recipes, so its owner might not rejoin the queue; stop \
         that participant first, or make it the successor"
    )]
    NotMovable {
        /// The node name of the participant that cannot be moved.
        node: String,
    },
    /// A [`LeaderSelector`](crate::LeaderSelector) job was canceled by
    /// [`interrupt_leadership`](crate::LeaderSelector::interrupt_leadership).
    #[error("the job was canceled by interrupt_leadership(); call run() to rejoin the election")]
    Interrupted,
    /// The latch was closed, or the selector was shut down. The client may still be open.
    #[error("this participant was closed and has left the election; start a new one to rejoin")]
    Closed,
    /// A [`LeaderSelector`](crate::LeaderSelector) job returned an error.
    #[error("the job failed: {message}")]
    JobFailed {
        /// The message of the job's error.
        message: String,
    },
    /// A [`LeaderSelector`](crate::LeaderSelector) job panicked.
    #[error("the job panicked: {message}")]
    JobPanicked {
        /// The panic message.
        message: String,
    },
}
