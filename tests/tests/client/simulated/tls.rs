//! Tests of sessions over TLS connections.

use std::sync::Arc;

use testkit::tls::{Certificates, TlsProxy};
use testkit::wait::with_timeout;
use zk_client::rustls::crypto::CryptoProvider;
use zk_client::{Client, ClientConfig, CreateMode, TlsConfig};

use super::embedded;

#[tokio::test]
async fn tls_session_survives_reconnects() {
    let certificates = Certificates::generate();
    let server = embedded();
    let upstream = server.proxy();
    let proxy = TlsProxy::start(&certificates, &certificates.server(), upstream.addr()).await;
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
            upstream.disconnect_all();
            let node = with_timeout(client.get_data(&path).send()).await.unwrap();
            assert_eq!(node.data.len(), 300_000);
        }
        assert_eq!(client.session_id(), session);
        client.close().await.unwrap();
    }
}

/// This is the only test in the binary that may install a default provider.
#[tokio::test]
async fn pem_files_work_with_and_without_an_installed_provider() {
    let certificates = Certificates::generate();
    let server = embedded();
    let proxy = TlsProxy::start(&certificates, &certificates.server(), server.addr()).await;
    let identity = certificates.client();
    let tls = TlsConfig::new(certificates.ca()).identity(&identity, &identity);
    let mut config = ClientConfig::new(proxy.addr().to_string());
    config.tls = Some(tls.clone());
    let client = with_timeout(config.connect()).await.unwrap();
    client.create("/a", "").await.unwrap();
    // rustls' own selection, which panics if both of its providers are compiled in, would have
    // installed one.
    assert!(CryptoProvider::get_default().is_none());

    // Other tests run in this process, so install a provider that behaves like the default one.
    let provider = CryptoProvider::clone(tls.load().unwrap().crypto_provider());
    provider.install_default().unwrap();
    let installed = CryptoProvider::get_default().unwrap();
    let loaded = tls.load().unwrap();
    assert!(Arc::ptr_eq(loaded.crypto_provider(), installed));
    let client = with_timeout(config.connect()).await.unwrap();
    client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn pem_files_reject_untrusted_servers() {
    let (certificates, other) = (Certificates::generate(), Certificates::generate());
    let server = embedded();
    let wrong_host = certificates.server_wrong_host();
    for (trusted, presented, expected) in [
        (certificates.ca(), wrong_host.clone(), "subjectAltName"),
        (
            other.ca(),
            certificates.server(),
            "no trusted CA has signed it",
        ),
        (wrong_host, certificates.server_forged(), "UnknownIssuer"),
    ] {
        let proxy = TlsProxy::start(&certificates, &presented, server.addr()).await;
        let builder = Client::builder(proxy.addr().to_string()).unwrap();
        let builder = builder.tls(TlsConfig::new(trusted).load().unwrap());
        let error = builder.open(&builder.hosts()[0]).await.err().unwrap();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn incomplete_or_mismatched_identity_is_rejected() {
    let certificates = Certificates::generate();
    let mut tls = TlsConfig::new(certificates.ca());
    tls.key_file = Some(certificates.server());
    let error = tls.load().unwrap_err();
    assert!(error.to_string().contains("has no certificate"), "{error}");
    tls.cert_file = Some(certificates.client());
    let error = tls.load().unwrap_err();
    assert!(error.to_string().contains("does not match"), "{error}");
}
