//! Whom does this process wait for? Told to a person at a terminal, and again whenever the answer changes.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::time::Duration;

use zk_client::{Client, SessionId};
use zk_recipes::{Contenders, DistributedDoubleBarrier, Participant};

use crate::output::{Output, view};

/// How often to ask, from the beginning on: what is granted sooner needs no words.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until something on these paths is `granted`, or is not.
pub(crate) async fn report_while_acquiring<T>(
    client: &Client,
    paths: &[&str],
    output: &Output,
    acquisition: impl Future<Output = T>,
) -> T {
    tokio::select! {
        result = acquisition => result,
        never = report_holder(client, paths, output), if should_report(output) => match never {},
    }
}

/// The same for a double barrier, which is `entered` when so many members are there.
pub(crate) async fn report_while_entering<T>(
    barrier: &DistributedDoubleBarrier,
    members: u32,
    output: &Output,
    entry: impl Future<Output = T>,
) -> T {
    tokio::select! {
        result = entry => result,
        never = report_member_count(barrier, members, output), if should_report(output) => match never {},
    }
}

fn should_report(output: &Output) -> bool {
    io::stderr().is_terminal() && !output.quiet
}

/// Goes on until it is dropped.
async fn report_member_count(
    barrier: &DistributedDoubleBarrier,
    members: u32,
    output: &Output,
) -> Infallible {
    let path = barrier.path();
    let path = path.as_str();
    let mut last_reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // An error is not for here: the wait itself meets it, too.
        let Ok(participants) = barrier.participants().await else {
            continue;
        };
        let present = participants.len();
        // When all are there, the barrier is about to be entered.
        if last_reported != Some(present) && present < members as usize {
            last_reported = Some(present);
            let view = view::WaitingForMembers {
                path,
                present,
                members,
            };
            output.print_status(&view).await;
        }
    }
}

/// Goes on until it is dropped.
async fn report_holder(client: &Client, paths: &[&str], output: &Output) -> Infallible {
    let mut last_reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for path in paths {
            // An error is not for here: the wait itself meets it, too.
            let Ok(contenders) = Contenders::read(client, *path).await else {
                continue;
            };
            let mut queues = contenders.by_recipe.iter().map(|(_, queue)| &queue[..]);
            let Some((holder, others_ahead)) =
                queues.find_map(|queue| find_blocker(queue, client.session_id()))
            else {
                continue;
            };
            let current = Some((holder.path.clone(), others_ahead));
            if last_reported != current {
                last_reported = current;
                let view = view::WaitingForHolder {
                    path,
                    holder,
                    others_ahead,
                };
                output.print_status(&view).await;
            }
        }
    }
}

/// For whom `session` waits in this queue, if it does: one who holds, and how many others come first.
fn find_blocker(queue: &[Participant], session: SessionId) -> Option<(&Participant, usize)> {
    let position = queue
        .iter()
        .position(|participant| participant.session == session && !participant.is_holder())?;
    let ahead = &queue[..position];
    let holder = ahead.iter().find(|participant| participant.is_holder())?;
    Some((holder, ahead.len() - 1))
}
