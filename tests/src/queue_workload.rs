//! A queue consumer for tests that records each delivery in a [`Ledger`] to check the queue's
//! guarantees.
//!
//! An item must never be processed by two live sessions at once, acknowledged twice, or lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use testkit::sync::Mutex;
use zk_client::SessionId;
use zk_recipes::queues::{Delivery, QueueConsumer};

/// The processing state of each queue item. Items are identified by their payloads, which are
/// unique.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Maps each item that is being processed to the session that claimed it.
    working: BTreeMap<String, SessionId>,
    /// Sessions that the test has killed. Their clients may keep working briefly before they detect
    /// the expiry.
    killed: BTreeSet<SessionId>,
    /// Items whose ack is in flight.
    acking: BTreeSet<String>,
    /// Items whose ack succeeded.
    pub acked: BTreeSet<String>,
    /// Items whose ack may or may not have succeeded. These items may be redelivered.
    ///
    /// This happens if the ack is canceled or the session ends before the reply arrives.
    in_doubt: BTreeSet<String>,
}

/// A [`Ledger`] shared by all consumers.
#[derive(Clone, Debug, Default)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    /// Locks the ledger.
    pub fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock()
    }

    /// Records that `session` is about to be killed.
    ///
    /// After this call, the session's items are allowed to be redelivered to other consumers, even
    /// if the original consumer is still processing them.
    pub fn mark_killed(&self, session: SessionId) {
        self.lock().killed.insert(session);
    }

    /// Checks that each item has an ack that succeeded, is in flight or has an unknown outcome.
    ///
    /// # Panics
    /// If an item has been lost.
    #[track_caller]
    pub fn assert_none_lost(&self, items: &BTreeSet<String>) {
        let ledger = self.lock();
        let mut lost = items.clone();
        for acks in [&ledger.acked, &ledger.in_doubt, &ledger.acking] {
            lost.retain(|item| !acks.contains(item));
        }
        assert!(lost.is_empty(), "lost items: {lost:?}");
    }

    fn start_work(&self, item: &str, session: SessionId) -> WorkGuard<'_> {
        let mut ledger = self.lock();
        // A killed session may have received the item before another consumer acknowledged it.
        assert!(
            !ledger.acked.contains(item) || ledger.killed.contains(&session),
            "{item} was redelivered after it was acknowledged"
        );
        let other = ledger.working.get(item).copied();
        assert_ne!(
            other,
            Some(session),
            "the same session is already processing {item}"
        );
        // A killed session may start processing an item that another session has already claimed.
        // In that case, keep the other session's claim.
        if other.is_none_or(|other| ledger.killed.contains(&other)) {
            ledger.working.insert(item.to_owned(), session);
        } else {
            assert!(
                ledger.killed.contains(&session),
                "two live sessions are processing {item}"
            );
        }
        WorkGuard(item.to_owned(), session, self)
    }
}

/// A guard that marks an item as in progress for as long as the guard exists.
struct WorkGuard<'b>(String, SessionId, &'b SharedLedger);

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        let mut ledger = self.2.lock();
        // Another session may have taken over the item.
        if ledger.working.get(&self.0) == Some(&self.1) {
            ledger.working.remove(&self.0);
        }
    }
}

/// Returns a delivery's payload as text.
///
/// # Panics
/// If the payload is not UTF-8.
#[must_use]
pub fn item_text(delivery: &Delivery) -> String {
    String::from_utf8(delivery.data().to_vec()).expect("the payload should be UTF-8")
}

/// Consumes items until the stream ends. Processing each item takes a random time of up to
/// `max_work_time`.
///
/// Most items are acknowledged. A few randomly chosen items are dropped or requeued instead, and
/// some acks are canceled before the reply arrives.
///
/// # Panics
/// If a delivery guarantee is violated, or the stream yields an error.
///
/// # Cancellation
/// If the future is dropped, the item being processed is redelivered.
pub async fn run_consumer(
    mut consumer: QueueConsumer,
    ledger: SharedLedger,
    mut rng: fastrand::Rng,
    max_work_time: Duration,
) {
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery.expect("the consumer should not fail");
        let item = item_text(&delivery);
        let time = max_work_time.mul_f64(rng.f64());
        let session = delivery
            .watcher()
            .expect("the delivery should hold a claim")
            .session_id();
        let work = async {
            let _work = ledger.start_work(&item, session);
            tokio::time::sleep(time).await;
        };
        if delivery.run(work).await.is_err() {
            continue;
        }
        match rng.u8(..12) {
            0 => drop(delivery),
            1 => {
                // If the requeue fails, the item keeps its position.
                let _ = delivery.requeue().await;
            }
            2 => {
                ledger.lock().in_doubt.insert(item);
                testkit::cancel::drop_after(delivery.ack(), rng.usize(..4)).await;
            }
            _ => {
                ledger.lock().acking.insert(item.clone());
                let acknowledged = delivery.ack().await;
                let mut ledger = ledger.lock();
                ledger.acking.remove(&item);
                match acknowledged {
                    Ok(()) => assert!(
                        ledger.acked.insert(item.clone()),
                        "{item} was acknowledged twice"
                    ),
                    Err(error) if error.is_lost() => {}
                    Err(_) => {
                        ledger.in_doubt.insert(item);
                    }
                }
            }
        }
    }
}
