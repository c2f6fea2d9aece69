//! Errors that are specific to barriers.

use std::fmt;

/// A failure that is specific to barriers. See
/// [`ErrorKind::Barrier`](crate::error::ErrorKind::Barrier).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BarrierError {
    /// A [`CyclicBarrier`](crate::barriers::CyclicBarrier) lost a member before all members had
    /// arrived.
    ///
    /// Every remaining member gets this error. Calling `wait` again waits for the next generation.
    #[doc(alias = "BrokenBarrierException")]
    Broken {
        /// The generation that was broken.
        generation: u64,
    },
    /// The client could not join the [`CyclicBarrier`](crate::barriers::CyclicBarrier), because the
    /// barrier already exists with a different size or `break_on_loss` setting.
    ConfigMismatch {
        /// The size of the existing barrier.
        members: usize,
        /// The `break_on_loss` setting of the existing barrier.
        break_on_loss: bool,
    },
}

impl fmt::Display for BarrierError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broken { generation } => write!(
                f,
                "barrier generation {generation} is broken: a member was lost before all members \
                 arrived; repeat the step and wait again"
            ),
            Self::ConfigMismatch {
                members,
                break_on_loss,
            } => write!(
                f,
                "failed to join the barrier: it already exists with different settings (members = \
                 {members}, break_on_loss = {break_on_loss}); use the same settings, or choose \
                 another path"
            ),
        }
    }
}

impl std::error::Error for BarrierError {}
