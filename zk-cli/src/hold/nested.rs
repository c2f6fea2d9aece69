//! Would a command wait for itself? It would if it asked for what the `zk` holds under which it runs.
//!
//! Each `zk` names its session to its command in [`SESSIONS_ENV_VAR`], with those that it was told itself. A path and the way in which servers
//! are named would not do: there are many ways to name the same lock.

use zk_client::{Client, SessionId};
use zk_recipes::{Contenders, Participant};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};

/// The sessions of all `zk` under which a command runs, with a space between them.
pub(super) const SESSIONS_ENV_VAR: &str = "ZK_HOLDING_SESSIONS";

/// What is asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Claim {
    /// To hold alone.
    Exclusive,
    /// To hold with others that ask for the same, but not past somebody who waits to hold alone.
    Shared,
    /// So many leases, of all that there are.
    Leases { count: u32, total: u32 },
}

/// What the command of this session is told.
pub(super) fn sessions_env_value(session_id: SessionId) -> String {
    let ancestor_sessions = std::env::var(SESSIONS_ENV_VAR).unwrap_or_default();
    format!("{ancestor_sessions} {session_id}")
        .trim_start()
        .to_owned()
}

/// Refuses what would never be granted.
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
            "{path}: held by the zk that runs this command, and would be waited for for ever; work under the lock that is held, or take \
             another path"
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
        // Whoever waits to hold alone waits for those above.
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
