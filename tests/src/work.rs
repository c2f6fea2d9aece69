//! Work on the items of a queue, and a book of it that shows when a promise is broken: nobody works on an item beside somebody else whose
//! session lives, no item is done twice, and none is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use zk_client::SessionId;
use zk_recipes::{Delivery, QueueConsumer};

/// What became of each item. Each has another text.
#[derive(Debug, Default)]
pub struct Book {
    /// With the session that has the item.
    working: BTreeMap<String, SessionId>,
    /// Sessions that were ended behind the back of their clients, who may work on for a moment.
    ended: BTreeSet<SessionId>,
    /// The answer to the acknowledgement is on its way.
    ending: BTreeSet<String>,
    /// Acknowledged.
    pub done: BTreeSet<String>,
    /// Acknowledged by somebody whose session ended before the answer came, or who did not wait for it: done, or delivered again.
    pub unsure: BTreeSet<String>,
}

impl Book {
    /// Whether somebody has done this item, if it is not in the queue any more.
    #[must_use]
    pub fn was_done(&self, item: &str) -> bool {
        [&self.done, &self.unsure, &self.ending]
            .iter()
            .any(|items| items.contains(item))
    }
}

/// A book that everybody at work writes into.
#[derive(Clone, Debug, Default)]
pub struct SharedBook(Arc<Mutex<Book>>);

impl SharedBook {
    /// The book as it is now.
    pub fn read(&self) -> MutexGuard<'_, Book> {
        // After a panic elsewhere the test fails anyway.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This session is about to be ended, and its client may not hear of it before others have its items.
    pub fn will_end(&self, session: SessionId) {
        self.read().ended.insert(session);
    }

    fn begin(&self, item: &str, session: SessionId) -> AtWork<'_> {
        let mut book = self.read();
        // Whoever does not know yet that the session was ended may have got the item before.
        assert!(
            !book.done.contains(item) || book.ended.contains(&session),
            "{item} comes again after it was acknowledged"
        );
        let other = book.working.get(item).copied();
        assert_ne!(other, Some(session), "one session works on {item} twice");
        // A killed session may begin after its successor, and must not hide the successor's claim.
        if other.is_none_or(|other| book.ended.contains(&other)) {
            book.working.insert(item.to_owned(), session);
        } else {
            assert!(book.ended.contains(&session), "two work on {item}");
        }
        AtWork(item.to_owned(), session, self)
    }
}

/// Somebody at work: gone with the work, however that ends.
struct AtWork<'b>(String, SessionId, &'b SharedBook);

impl Drop for AtWork<'_> {
    fn drop(&mut self) {
        let mut book = self.2.read();
        // Unless it is another one's by now.
        if book.working.get(&self.0) == Some(&self.1) {
            book.working.remove(&self.0);
        }
    }
}

/// The text of an item.
///
/// # Panics
/// When it is none.
#[must_use]
pub fn text(delivery: &Delivery) -> String {
    String::from_utf8(delivery.data().to_vec()).expect("a text")
}

/// Takes items and works on each for up to `longest`, until the stream ends. Some are given back, some put back, and some acknowledged without
/// waiting for the answer.
///
/// # Panics
/// When a promise is broken, or the stream tells an error.
///
/// # Cancellation
/// The item is delivered again.
pub async fn work(
    mut consumer: QueueConsumer,
    book: SharedBook,
    mut random: fastrand::Rng,
    longest: Duration,
) {
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery.expect("an item");
        let item = text(&delivery);
        let time = longest.mul_f64(random.f64());
        let session = delivery.watcher().expect("a claim").session_id();
        let work = async {
            let _at_work = book.begin(&item, session);
            tokio::time::sleep(time).await;
        };
        if delivery.run(work).await.is_err() {
            continue;
        }
        match random.u8(..12) {
            0 => drop(delivery),
            1 => {
                // Where it fails the item keeps its place.
                let _ = delivery.requeue().await;
            }
            2 => {
                book.read().unsure.insert(item);
                testkit::cancel::drop_after(delivery.ack(), random.usize(..4)).await;
            }
            _ => {
                book.read().ending.insert(item.clone());
                let acknowledged = delivery.ack().await;
                let mut book = book.read();
                book.ending.remove(&item);
                match acknowledged {
                    Ok(()) => assert!(book.done.insert(item.clone()), "{item} is done twice"),
                    Err(error) if error.is_lost() => {}
                    Err(_) => {
                        book.unsure.insert(item);
                    }
                }
            }
        }
    }
}
