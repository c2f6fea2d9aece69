//! The words of an election's log lines, which a recipe that is built on selectors replaces.

use super::term_end::TermEnd;
use crate::error::Error;

#[derive(Debug)]
pub(crate) struct Wording {
    /// What the winner gains and loses.
    pub(crate) role: &'static str,
    /// The message for a term that has ended without a warning.
    pub(crate) ended: &'static str,
    /// The noun for the code that the winner runs.
    pub(crate) job: &'static str,
    /// The reason for [`TermEnd::Closed`].
    pub(crate) closed: &'static str,
    /// The contexts of background errors.
    pub(crate) job_failed: &'static str,
    pub(crate) join_failed: &'static str,
    pub(crate) release_failed: &'static str,
    pub(crate) stopped: &'static str,
    /// Converts a selector's background errors.
    pub(crate) map_error: fn(Error) -> Error,
}

impl Wording {
    pub(crate) const ELECTION: Self = Self {
        role: "leadership",
        ended: "leadership term ended",
        job: "job",
        closed: "the participant left the election",
        job_failed: "a leader's term failed; rejoining the election after a delay",
        join_failed: "failed to take part in an election; retrying after a delay",
        release_failed: "failed to release leadership; retrying in the background",
        stopped: "leader selector stopped",
        map_error: std::convert::identity,
    };

    pub(super) fn reason(&self, end: TermEnd) -> String {
        match end {
            TermEnd::Closed => self.closed.to_owned(),
            TermEnd::Resigned => "the leader resigned".to_owned(),
            TermEnd::Interrupted => format!("the {} was interrupted", self.job),
            TermEnd::JobCompleted => format!("the {} completed", self.job),
            TermEnd::JobFailed => format!("the {} failed", self.job),
            TermEnd::MayHaveExpired => "no quorum confirmed the session in time".to_owned(),
            TermEnd::Lost(loss) => loss.to_string(),
        }
    }
}
