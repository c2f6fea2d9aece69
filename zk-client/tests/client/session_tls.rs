//! Tests of sessions over TLS connections.

use testkit::fake::FakeServer;
use testkit::tls::{Certificates, TlsProxy};
use testkit::wait::with_timeout;
use zk_client::{Client, CreateMode};

#[tokio::test]
async fn tls_session_survives_reconnects() {
    let certificates = Certificates::generate();
    let fake = FakeServer::start().await;
    let proxy = TlsProxy::start(&certificates, &certificates.server(), fake.addr).await;
    // The certificate covers both the host name and the IP address.
    for host in ["localhost", "127.0.0.1"] {
        let client = Client::builder(format!("{host}:{}", proxy.addr().port())).unwrap();
        let client = client.tls(certificates.client_config()).connect();
        let client = with_timeout(client).await.unwrap();
        let session = client.session_id();
        let path = format!("/{host}");
        let create = client.create(&path, vec![b'x'; 300_000]);
        create.mode(CreateMode::Ephemeral).await.unwrap();
        for _ in 0..3 {
            fake.disconnect_all();
            let node = with_timeout(client.get_data(&path).send()).await.unwrap();
            assert_eq!(node.data.len(), 300_000);
        }
        assert_eq!(client.session_id(), session);
        client.close().await.unwrap();
    }
}
