//! Tests of writes that commit after the client has concluded that they were lost.
//!
//! That can happen on Apache ZooKeeper, but not on our server, so the proxy emulates it with
//! [`RequestFate::Late`].

mod barriers;
mod nodes;
mod queues;
mod values;

use std::time::Duration;

use testkit::proxy::{HEARTBEAT, Proxy, RequestFate};
use tests::recipe_support::{TICK, child_names, create, ok, simulate, wait_disconnected};
use tests::server::TestServer;
use tokio::time::{sleep, timeout};
use zk_client::{Client, OpCode};
use zk_recipes::InterProcessMutex;

const PATH: &str = "/recipe";
/// The parent of the commit markers of a queue or a barrier at [`PATH`].
const MARKERS: &str = "/recipe-commits";

const SESSION: Duration = Duration::from_secs(10);
/// How long the client waits for a late write, unless the session timeout is longer.
const DELAY: Duration = Duration::from_secs(30);
/// Long enough for a reconnect and the cleanup after it.
const SETTLE: Duration = Duration::from_secs(2);

struct Fixture {
    server: TestServer,
    proxy: Proxy,
    client: Client,
    /// A client that does not use the proxy.
    other: Client,
}

impl Fixture {
    async fn start() -> Self {
        Self::with_session_timeout(SESSION).await
    }

    async fn with_session_timeout(session: Duration) -> Self {
        let (server, proxy, client) = simulate(session / 10, session).await;
        assert_eq!(client.session_timeout(), session);
        create(&client, PATH, "").await;
        Self {
            other: server.client(session).await,
            server,
            proxy,
            client,
        }
    }

    fn mutex(&self) -> InterProcessMutex {
        InterProcessMutex::new(&self.client, PATH).unwrap()
    }

    /// Makes the `nth` request with opcode `op` late.
    fn hold(&self, op: OpCode, nth: usize) {
        self.proxy.disconnect_at_request(op, nth, RequestFate::Late);
    }

    /// Lets background work finish, and then applies the late request.
    async fn commit_late(&self) {
        sleep(SETTLE).await;
        self.proxy.release_late_request();
        ok(self.client.set_data("/", "")).await;
    }

    /// Runs `call`, and applies its late request between the check of its outcome and its retry.
    async fn commit_late_before_retry<F: Future>(&self, call: F) -> F::Output {
        let release = async {
            self.proxy.before_request(HEARTBEAT, 1, async {}).await;
            self.proxy.release_late_request();
        };
        tokio::join!(biased; release, call).1
    }

    /// Runs `call`, whose transaction commits late, just before its retry. The session then ends
    /// before the call has seen that.
    async fn commit_late_then_expire<F: Future>(&self, call: F) -> F::Output {
        self.hold(OpCode::MULTI, 1);
        let expire = self.server.kill_session(&self.client);
        let faults = async {
            self.proxy.before_request(HEARTBEAT, 1, async {}).await;
            self.proxy.release_late_request();
            self.proxy.before_request(HEARTBEAT, 1, expire).await;
        };
        tokio::join!(biased; faults, call).1
    }

    /// Runs `call`, whose first transaction has `fate`. The client stays disconnected while
    /// `meanwhile` runs.
    async fn lose_transaction<F: Future>(
        &self,
        fate: RequestFate,
        call: F,
        meanwhile: impl Future,
    ) -> F::Output {
        self.proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        self.proxy.refuse(true);
        let outage = async {
            wait_disconnected(&self.proxy).await;
            meanwhile.await;
            self.proxy.refuse(false);
        };
        tokio::join!(biased; call, outage).0
    }

    /// Polls `call` until it has sent the `nth` request with opcode `op`.
    async fn poll_until_request(&self, call: impl Future, op: OpCode, nth: usize) {
        tokio::select! {
            biased;
            () = self.proxy.before_request(op, nth, async {}) => {}
            _ = call => panic!("the call should still be running"),
        }
    }

    /// Cancels an acquire whose create is late, while the client is disconnected.
    async fn cancel_acquire(&self) {
        self.hold(OpCode::CREATE2, 1);
        self.proxy.refuse(true);
        assert!(timeout(TICK, self.mutex().acquire()).await.is_err());
        self.proxy.heal();
    }

    /// Cancels `call` after its transaction has become late.
    async fn cancel_late_call(&self, call: impl Future) {
        self.hold(OpCode::MULTI, 1);
        self.proxy.refuse(true);
        assert!(timeout(TICK, call).await.is_err());
        self.proxy.heal();
        sleep(SETTLE).await;
    }

    /// Runs `call` after [`cancel_late_call`](Self::cancel_late_call), and makes it late too. If
    /// its retry fails, both late transactions are applied before it can move to another marker.
    async fn commit_both_late_if_retry_fails<F: Future>(&self, call: F) -> F::Output {
        self.hold(OpCode::MULTI, 1);
        let release = async {
            self.proxy.before_request(OpCode::MULTI, 2, async {}).await;
            self.proxy.release_late_request();
            self.proxy.before_request(HEARTBEAT, 1, async {}).await;
            self.proxy.release_late_request();
            std::future::pending().await
        };
        let output = tokio::select! {
            biased;
            never = release => never,
            output = call => output,
        };
        self.proxy.heal();
        output
    }

    async fn child_count(&self, path: &str) -> usize {
        child_names(&self.client, path).await.len()
    }
}
