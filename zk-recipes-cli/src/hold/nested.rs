//! Deadlock detection for nested `zk` processes.
//!
//! A `zk` process would deadlock if it waited for a resource held by an ancestor process. To detect
//! this, each `zk` appends its session ID to [`SESSIONS_ENV_VAR`] before it starts the child
//! command. Comparing paths and connect strings would not work, because the same lock can be
//! addressed in many ways.

use zk_client::{Client, SessionId};
use zk_recipes::inspect::{Contenders, Participant};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};

/// The environment variable that lists the session IDs of all ancestor `zk` processes, separated by
/// spaces.
pub(super) const SESSIONS_ENV_VAR: &str = "ZK_HOLDING_SESSIONS";

/// How a command wants to hold a lock or semaphore.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Claim {
    Exclusive,
    /// A read lock, which has to wait for any writer that is already queued.
    Shared,
    /// A request for `count` leases from a semaphore that has `total` leases.
    Leases {
        count: u32,
        total: u32,
    },
}

/// Returns the value of [`SESSIONS_ENV_VAR`] to pass to a child command. The value is the inherited
/// list with `session_id` appended.
pub(super) fn sessions_env_value(session_id: SessionId) -> String {
    let ancestor_sessions = std::env::var(SESSIONS_ENV_VAR).unwrap_or_default();
    format!("{ancestor_sessions} {session_id}")
        .trim_start()
        .to_owned()
}

/// Fails if waiting for `claim` would deadlock because an ancestor `zk` process holds the resource.
pub(crate) async fn check_self_deadlock(
    client: &Client,
    path: &str,
    claim: Claim,
) -> Result<(), Failure> {
    let ancestor_sessions = std::env::var(SESSIONS_ENV_VAR).unwrap_or_default();
    if ancestor_sessions.is_empty() {
        return Ok(());
    }
    let queues = Contenders::read(client, path).await?.by_recipe;
    let is_ancestor = |participant: &Participant| {
        let session = participant.session.to_string();
        ancestor_sessions
            .split(' ')
            .any(|ancestor| ancestor == session)
    };
    if queues
        .iter()
        .any(|(_, queue)| would_deadlock(claim, queue, is_ancestor))
    {
        let message = format!(
            "{path}: already held by a parent zk process, so waiting would deadlock; rely on the \
             lock that is already held, or use another path"
        );
        return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message));
    }
    Ok(())
}

fn would_deadlock(
    claim: Claim,
    queue: &[Participant],
    is_ancestor: impl Fn(&Participant) -> bool,
) -> bool {
    let held = queue
        .iter()
        .filter(|participant| participant.is_holder() && is_ancestor(participant))
        .count();
    match claim {
        Claim::Exclusive => held > 0,
        // A new reader would wait for the queued writer, which waits for the ancestor.
        Claim::Shared => {
            let is_writer =
                |participant: &Participant| participant.path.as_str().contains("__WRIT__");
            held > 0 && queue.iter().any(is_writer)
        }
        Claim::Leases { count, total } => {
            held > 0 && u32::try_from(held).is_ok_and(|held| held.saturating_add(count) > total)
        }
    }
}
