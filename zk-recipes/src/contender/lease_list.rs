//! Joins the two queues of a semaphore into one list of participants.

use super::order::{MANY_LOCK_NAME, split_name};
use super::participant::{Ambiguity, Participant};

/// Lists a semaphore's leases and then its waiters.
///
/// Read the waiters first. A client that is granted a lease between the two reads is then in both
/// lists instead of neither.
pub(crate) fn merge_waiters_and_leases(
    waiting: Vec<Participant>,
    mut leases: Vec<Participant>,
) -> Vec<Participant> {
    let oldest = leases.first().map(|lease| lease.path.clone());
    let mut waiting = waiting.into_iter();
    if let Some(mut first) = waiting.next() {
        // The first waiter's newest lease is pending, unless it is the oldest of all.
        if let [_, .., newest] = &mut leases[..]
            && !(newest.has_metadata() && first.has_metadata())
        {
            newest.ambiguity = Some(Ambiguity::Unreadable);
        }
        let mut pending = leases.iter_mut().filter(|lease| {
            first.has_metadata()
                && lease.session == first.session
                && lease.fencing_token > first.fencing_token
        });
        let pending_lease = pending.next_back();
        // A call for several leases creates its nodes before it knows whether they fit. Beside a
        // call for one, the others are the leases of its client's last attempts.
        if split_name(first.path.as_str(), MANY_LOCK_NAME).is_some() {
            for lease in pending {
                lease.waits_for = oldest.clone().filter(|oldest| *oldest != lease.path);
            }
        }
        match pending_lease {
            Some(pending_lease) => {
                // The first waiter has both a lock node and a lease node. List only the lease node,
                // and show later waiters as waiting for it.
                let later = waiting.as_mut_slice().iter_mut();
                for other in later.filter(|other| other.waits_for.as_ref() == Some(&first.path)) {
                    other.waits_for = Some(pending_lease.path.clone());
                }
                // If this is the oldest lease, it is held rather than pending.
                pending_lease.waits_for = oldest.filter(|oldest| *oldest != pending_lease.path);
            }
            None => {
                first.waits_for = oldest;
                leases.push(first);
            }
        }
    }
    leases.extend(waiting);
    for (position, participant) in leases.iter_mut().enumerate() {
        participant.position = position;
    }
    leases
}
