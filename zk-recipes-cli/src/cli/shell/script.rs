//! Decides whether a script continues after a line.
//!
//! A later line may depend on an earlier one, as a `deleteall` does on a `cp`, so an error stops
//! the script. Scripts for `zkCli.sh` rely on one exception: they continue if a server refuses a
//! command, such as the `create` of a node that exists.

use crate::cli::dispatch::Command;
use crate::failure::{EXIT_FAILURE, EXIT_NOT_ACQUIRED, Failure, FailureKind};

/// The unsuccessful results of a line after which a script continues.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tolerance {
    /// Whether the line is one of `zkCli.sh`'s own commands.
    allows_refusal: bool,
    /// The exit status with which the command says "no", as in "no match" or "held by another".
    negative_status: Option<u8>,
}

impl Tolerance {
    pub(crate) fn of(command: &Command) -> Self {
        let allows_refusal = matches!(
            command,
            Command::AddWatch(_)
                | Command::Config(_)
                | Command::Create(_)
                | Command::DelQuota(_)
                | Command::Delete(_)
                | Command::Deleteall(_)
                | Command::Get(_)
                | Command::GetAcl(_)
                | Command::GetAllChildrenNumber(_)
                | Command::GetEphemerals(_)
                | Command::ListQuota(_)
                | Command::Ls(_)
                | Command::Reconfig(_)
                | Command::RemoveWatches(_)
                | Command::Set(_)
                | Command::SetAcl(_)
                | Command::SetQuota(_)
                | Command::Stat(_)
                | Command::Sync(_)
                | Command::WhoAmI(_)
        );
        let negative_status = match command {
            Command::Diff(_) | Command::Grep(_) => Some(EXIT_FAILURE),
            Command::Elect(_)
            | Command::Latch(_)
            | Command::Lock(_)
            | Command::MultiLock(_)
            | Command::Semaphore(_)
            | Command::SemaphoreMutex(_) => Some(EXIT_NOT_ACQUIRED),
            Command::Queue(queue) if queue.is_take() => Some(EXIT_NOT_ACQUIRED),
            _ => None,
        };
        Self {
            allows_refusal,
            negative_status,
        }
    }

    /// Returns the status with which a subprocess of the shell exits, instead of `status`.
    ///
    /// The shell sees only the status, so an error must not share it with a negative result. The
    /// user's command can exit with any.
    pub(crate) fn subprocess_status(self, status: u8, is_negative: bool) -> u8 {
        if Some(status) == self.negative_status && !is_negative {
            EXIT_FAILURE
        } else {
            status
        }
    }

    pub(super) fn allows(self, result: &Result<u8, Failure>) -> bool {
        match result {
            Ok(status) => *status == 0 || Some(*status) == self.negative_status,
            Err(failure) => match failure.kind() {
                FailureKind::Negative => true,
                FailureKind::Refusal => self.allows_refusal,
                FailureKind::Other => false,
            },
        }
    }
}
