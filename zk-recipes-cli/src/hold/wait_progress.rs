//! Status lines that show what `zk` is waiting for. They are printed only on a terminal, each time
//! the status changes.

use std::io::{self, IsTerminal};
use std::time::Duration;

use zk_client::{Client, SessionId};
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::inspect::{Contenders, Participant};

use crate::output::{Output, view};

/// How often to poll the status. The first report is delayed by one interval, so nothing is printed
/// for short waits.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for `acquisition` to complete. In the meantime, reports which client holds the resources
/// at `paths`.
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

/// Waits for the `entry` future to complete. In the meantime, reports how many members have arrived
/// at the double barrier.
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

async fn report_member_count(
    barrier: &DistributedDoubleBarrier,
    members: u32,
    output: &Output,
) -> ! {
    let path = barrier.path();
    let path = path.as_str();
    let mut last_reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Ignore errors here, because entering the barrier fails with the same errors.
        let Ok(participants) = barrier.participants().await else {
            continue;
        };
        let present = participants.len();
        // Print nothing once all members have arrived, because the wait is about to end.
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

async fn report_holder(client: &Client, paths: &[&str], output: &Output) -> ! {
    let mut last_reported = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for path in paths {
            // Ignore errors here, because the acquisition fails with the same errors.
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

/// Finds a holder that is blocking `session`.
///
/// Returns the holder and the number of other participants ahead of `session` in the queue, or
/// `None` if `session` is not waiting in `queue`.
fn find_blocker(queue: &[Participant], session: SessionId) -> Option<(&Participant, usize)> {
    let position = queue
        .iter()
        .position(|participant| participant.session == session && !participant.is_holder())?;
    let ahead = &queue[..position];
    let holder = ahead.iter().find(|participant| participant.is_holder())?;
    Some((holder, ahead.len() - 1))
}
