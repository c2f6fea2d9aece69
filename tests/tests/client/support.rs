//! Helpers for connecting clients to the fake server.

use std::time::Duration;

use testkit::fake::FakeServer;
use testkit::proxy::Proxy;
use zk_client::retry::{BoundedExponentialBackoff, Retry};
use zk_client::{Client, ClientBuilder};

/// Returns a builder for a client that connects through an in-memory proxy. Unlike real sockets,
/// the proxy works with paused time.
pub(crate) fn builder_via(proxy: Proxy) -> ClientBuilder {
    let builder = Client::builder("in-memory").unwrap().seed(testkit::seed());
    builder.connector(move |_| {
        let proxy = proxy.clone();
        async move { Ok(proxy.connect().await) }
    })
}

/// Connects a client over an in-memory stream.
pub(crate) async fn connect(fake: &FakeServer) -> Client {
    builder_via(fake.proxy()).connect().await.unwrap()
}

/// Connects a client with a generous retry policy.
pub(crate) async fn connect_retrying(fake: &FakeServer) -> Client {
    let policy =
        BoundedExponentialBackoff::new(Duration::from_millis(1), Duration::from_millis(50), 100);
    connect(fake)
        .await
        .with_retry(Retry::new(policy).deadline(Duration::from_secs(20)))
}

/// Waits until the client is disconnected.
pub(crate) async fn wait_disconnected(client: &Client) {
    let mut states = client.state_changes();
    let lost = states.wait_for(|state| !state.is_connected()).await;
    lost.expect("the client should still be open");
}
