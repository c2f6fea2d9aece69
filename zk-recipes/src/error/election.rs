//! Errors that are specific to leader elections.

/// A failure that is specific to leader elections. See
/// [`ErrorKind::Election`](crate::error::ErrorKind::Election).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ElectionError {
    /// A [`LeaderSelector`](crate::LeaderSelector) job was canceled by
    /// [`interrupt_leadership`](crate::LeaderSelector::interrupt_leadership).
    #[error("the job was canceled by interrupt_leadership(); call run() to rejoin the election")]
    Interrupted,
    /// The latch was closed, or the selector was shut down. The client may still be open.
    #[error("this participant was closed and has left the election; start a new one to rejoin")]
    Closed,
    /// A [`LeaderSelector`](crate::LeaderSelector) job returned an error.
    #[error("the job failed: {message}")]
    #[non_exhaustive]
    JobFailed {
        /// The message of the job's error.
        message: String,
    },
    /// A [`LeaderSelector`](crate::LeaderSelector) job panicked.
    #[error("the job panicked: {message}")]
    #[non_exhaustive]
    JobPanicked {
        /// The panic message.
        message: String,
    },
}
