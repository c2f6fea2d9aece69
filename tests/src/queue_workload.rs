//! Work on the items of a queue, and a book of it that shows when a promise is broken: nobody works on an item beside somebody else whose
//! session lives, no item is done twice, and none is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use zk_client::SessionId;
use zk_recipes::{Delivery, QueueConsumer};

/// What became of each item. Each has another text.
#[derive(Debug, Default)]
pub struct Ledger {
    /// With the session that has the item.
    working: BTreeMap<String, SessionId>,
    /// Sessions that were ended behind the back of their clients, who may work on for a moment.
    killed: BTreeSet<SessionId>,
    /// The answer to the acknowledgement is on its way.
    acking: BTreeSet<String>,
    /// Acknowledged.
    pub acked: BTreeSet<String>,
    /// Acknowledged by somebody whose session ended before the answer came, or who did not wait for it: done, or delivered again.
    pub in_doubt: BTreeSet<String>,
}

impl Ledger {
    /// Whether somebody has done this item, if it is not in the queue any more.
    #[must_use]
    pub fn may_be_acked(&self, item: &str) -> bool {
        [&self.acked, &self.in_doubt, &self.acking]
            .iter()
            .any(|items| items.contains(item))
    }
}

/// A book that everybody at work writes into.
#[derive(Clone, Debug, Default)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    /// The book as it is now.
    pub fn lock(&self) -> MutexGuard<'_, Ledger> {
        // After a panic elsewhere the test fails anyway.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This session is about to be ended, and its client may not hear of it before others have its items.
    pub fn mark_killed(&self, session: SessionId) {
        self.lock().killed.insert(session);
    }

    fn start_work(&self, item: &str, session: SessionId) -> WorkGuard<'_> {
        let mut ledger = self.lock();
        // Whoever does not know yet that the session was ended may have got the item before.
        assert!(
            !ledger.acked.contains(item) || ledger.killed.contains(&session),
            "{item} comes again after it was acknowledged"
        );
        let other = ledger.working.get(item).copied();
        assert_ne!(other, Some(session), "one session works on {item} twice");
        // A killed session may begin after its successor, and must not hide the successor's claim.
        if other.is_none_or(|other| ledger.killed.contains(&other)) {
            ledger.working.insert(item.to_owned(), session);
        } else {
            assert!(ledger.killed.contains(&session), "two work on {item}");
        }
        WorkGuard(item.to_owned(), session, self)
    }
}

/// Somebody at work: gone with the work, however that ends.
struct WorkGuard<'b>(String, SessionId, &'b SharedLedger);

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        let mut ledger = self.2.lock();
        // Unless it is another one's by now.
        if ledger.working.get(&self.0) == Some(&self.1) {
            ledger.working.remove(&self.0);
        }
    }
}

/// The text of an item.
///
/// # Panics
/// When it is none.
#[must_use]
pub fn item_text(delivery: &Delivery) -> String {
    String::from_utf8(delivery.data().to_vec()).expect("a text")
}

/// Takes items and works on each for up to `max_work_time`, until the stream ends. Some are given back, some put back, and some acknowledged without
/// waiting for the answer.
///
/// # Panics
/// When a promise is broken, or the stream tells an error.
///
/// # Cancellation
/// The item is delivered again.
pub async fn run_consumer(
    mut consumer: QueueConsumer,
    ledger: SharedLedger,
    mut rng: fastrand::Rng,
    max_work_time: Duration,
) {
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery.expect("an item");
        let item = item_text(&delivery);
        let time = max_work_time.mul_f64(rng.f64());
        let session = delivery.watcher().expect("a claim").session_id();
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
                // Where it fails the item keeps its place.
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
                    Ok(()) => assert!(ledger.acked.insert(item.clone()), "{item} is done twice"),
                    Err(error) if error.is_lost() => {}
                    Err(_) => {
                        ledger.in_doubt.insert(item);
                    }
                }
            }
        }
    }
}
