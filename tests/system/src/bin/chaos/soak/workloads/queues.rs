//! Queue workloads, which check that no item is lost or delivered again after its removal.

use std::collections::VecDeque;
use std::time::Duration;

use zk_recipes::DistributedQueue;
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueConsumer,
    SimpleDistributedQueue,
};

use super::{Checked, Scope, check, item, parse_round};

/// The number of removed items that a consumer remembers.
const HISTORY_ITEMS: usize = 64;

struct Consumer {
    deliveries: QueueConsumer,
    removed: VecDeque<u64>,
}

impl Consumer {
    fn new(deliveries: QueueConsumer) -> Self {
        Self {
            deliveries,
            removed: VecDeque::new(),
        }
    }

    /// Removes items up to that of `round`. Earlier items remain from interrupted rounds.
    async fn drain(&mut self, round: u64, is_poison: impl Fn(u64) -> bool) -> Checked {
        loop {
            let delivery = item(self.deliveries.next().await)?;
            let number = parse_round(delivery.data())?;
            check!(number <= round, "item {number} was never put");
            check!(
                !self.removed.contains(&number),
                "item {number} was delivered after its removal"
            );
            match is_poison(number) {
                true => delivery.dead_letter().await?,
                false => delivery.ack().await?,
            }
            self.removed.truncate(HISTORY_ITEMS - 1);
            self.removed.push_front(number);
            if number == round {
                return Ok(());
            }
        }
    }
}

pub(super) async fn queue(scope: &Scope<'_>) -> Checked {
    let dead_path = scope.child("dead");
    let [producer, source] = scope.pair(|client, _| {
        DistributedQueue::builder(client, scope.child("items"))
            .dead_letter_path(&dead_path)
            .build()
    })?;
    let mut consumer = Consumer::new(source.consume());
    let mut dead_letters =
        Consumer::new(DistributedQueue::new(scope.direct, &dead_path)?.consume());
    let is_poison = |number: u64| number.is_multiple_of(2);
    scope
        .repeat(async |round| {
            producer.put(round.to_string()).await?;
            consumer.drain(round, is_poison).await?;
            if is_poison(round) {
                dead_letters.drain(round, |_| false).await?;
            }
            Ok(())
        })
        .await
}

pub(super) async fn ordered_queues(scope: &Scope<'_>) -> Checked {
    let priority =
        scope.pair(|client, _| DistributedPriorityQueue::new(client, scope.child("priority")))?;
    let delay = scope.pair(|client, _| DistributedDelayQueue::new(client, scope.child("delay")))?;
    let id = scope.pair(|client, _| DistributedIdQueue::new(client, scope.child("id")))?;
    let mut consumers =
        [priority[1].consume(), delay[1].consume(), id[1].consume()].map(Consumer::new);
    scope
        .repeat(async |round| {
            let (text, kind) = (round.to_string(), fastrand::usize(..consumers.len()));
            match kind {
                0 => priority[0].put(text, 7).await?,
                1 => delay[0].put(text, Duration::from_millis(10)).await?,
                _ => id[0].put(text.clone(), &text).await?,
            };
            consumers[kind].drain(round, |_| false).await
        })
        .await
}

pub(super) async fn simple_queue(scope: &Scope<'_>) -> Checked {
    let [producer, consumer] =
        scope.pair(|client, path| SimpleDistributedQueue::new(client, path))?;
    let mut last = 0;
    scope
        .repeat(async |round| {
            producer.put(round.to_string()).await?;
            while last < round {
                let number = parse_round(&consumer.take().await?)?;
                check!(
                    last < number && number <= round,
                    "took item {number} after {last} in round {round}"
                );
                last = number;
            }
            Ok(())
        })
        .await
}
