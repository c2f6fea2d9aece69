//! Timed requests, which show whether the console's server responds.
//!
//! The client takes a silent server for connected until two thirds of the session timeout have
//! passed. A server replies in order, so a request of any view that is stuck also delays the probe.

use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use zk_client::{Client, Error};

use super::load::REFRESH_INTERVAL;

/// The wait for a reply after which the page marks its data as stale. With one interval until the
/// next probe and one until the page's next poll, that happens within five seconds.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// The times of the latest requests. One that failed is `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RoundTrips {
    pub(super) read: Option<Duration>,
    /// A sync goes through the leader, so it also reveals a member that is cut off from it.
    pub(super) sync: Option<Duration>,
}

#[derive(Default)]
struct State {
    /// When the request that awaits its reply was sent.
    sent_at: Option<Instant>,
    round_trips: RoundTrips,
}

/// Sends one request at a time, for as long as any tab asks for the result.
#[derive(Default)]
pub(super) struct Probe {
    demand: Notify,
    state: watch::Sender<State>,
}

impl Probe {
    /// Requests another probe, and returns the latest times, or `None` if a reply is overdue.
    pub(super) fn get(&self) -> Option<RoundTrips> {
        self.demand.notify_one();
        let state = self.state.borrow();
        let is_overdue = (state.sent_at).is_some_and(|time| time.elapsed() >= MAX_SILENCE);
        (!is_overdue).then_some(state.round_trips)
    }

    pub(super) async fn run(&self, client: &Client) -> ! {
        loop {
            self.demand.notified().await;
            let mut round_trips = RoundTrips::default();
            if client.state().is_connected() {
                round_trips.read = self.time(client.exists("/").send()).await;
            }
            if client.state().is_connected() {
                round_trips.sync = self.time(client.sync("/")).await;
            }
            self.state.send_replace(State {
                sent_at: None,
                round_trips,
            });
            sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn time<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Option<Duration> {
        let start = Instant::now();
        self.state.send_modify(|state| state.sent_at = Some(start));
        request.await.ok().map(|_| start.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reply_is_overdue_after_two_seconds() {
        let probe = Probe::default();
        assert_eq!(probe.time::<()>(pending()).now_or_never(), None);
        advance(Duration::from_millis(1_999)).await;
        assert_eq!(probe.get(), Some(RoundTrips::default()));
        advance(Duration::from_millis(1)).await;
        assert_eq!(probe.get(), None);
    }
}
