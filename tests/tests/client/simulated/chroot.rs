//! Tests of the warning that `connect` logs if the chroot does not exist.

use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::proxy::Proxy;
use tokio::time::Instant;
use zk_client::{ClientBuilder, ErrorCode, OpCode};

use super::{builder_with_hosts, connect, direct, lose_requests, sent, simulated, wait_usable};

const CHROOT: &str = "/app";

fn chrooted(proxy: &Proxy) -> ClientBuilder {
    builder_with_hosts(proxy, &format!("in-memory{CHROOT}"))
}

#[tokio::test(start_paused = true)]
async fn connect_warns_once_if_chroot_is_missing() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let (_server, proxy) = simulated();
    let client = chrooted(&proxy).connect().await.unwrap();
    assert_eq!(sent(&proxy), [OpCode::EXISTS]);
    let warnings = log.lines_with("the chroot \"/app\" does not exist");
    assert_eq!(warnings.len(), 1, "{}", log.text());

    proxy.disconnect_all();
    wait_usable(&client).await;
    assert_eq!(log.lines_with("chroot"), warnings);
}

#[tokio::test(start_paused = true)]
async fn connect_logs_nothing_if_chroot_exists() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let (server, proxy) = simulated();
    direct(&server).await.create(CHROOT, "").await.unwrap();
    let _client = chrooted(&proxy).connect().await.unwrap();
    assert_eq!(sent(&proxy), [OpCode::EXISTS]);
    assert_eq!(log.text(), "");
}

#[tokio::test(start_paused = true)]
async fn connect_without_chroot_sends_no_request() {
    let (_server, proxy) = simulated();
    let _client = connect(&proxy).await;
    assert_eq!(sent(&proxy), []);
}

#[tokio::test(start_paused = true)]
async fn connect_succeeds_without_warning_if_chroot_check_fails() {
    let faults: [fn(&Proxy); 2] = [
        |proxy| proxy.reject(OpCode::EXISTS, ErrorCode::NO_AUTH),
        |proxy| lose_requests(proxy, OpCode::EXISTS, 1),
    ];
    for inject in faults {
        let (log, _guard) = LogCapture::start(Level::WARN);
        let (_server, proxy) = simulated();
        inject(&proxy);
        let _client = chrooted(&proxy).connect().await.unwrap();
        assert_eq!(sent(&proxy), [OpCode::EXISTS]);
        assert_eq!(log.text(), "");
    }
}

#[tokio::test(start_paused = true)]
async fn chroot_check_gets_only_remainder_of_connection_timeout() {
    const LATENCY: Duration = Duration::from_secs(1);
    /// Enough for the handshake, but not for a second round trip.
    const TIMEOUT: Duration = Duration::from_secs(3);

    let (log, _guard) = LogCapture::start(Level::WARN);
    let (_server, proxy) = simulated();
    proxy.latency(LATENCY);
    let start = Instant::now();
    let builder = chrooted(&proxy).connection_timeout(TIMEOUT);
    let client = builder.connect().await.unwrap();
    assert_eq!(start.elapsed(), TIMEOUT);
    wait_usable(&client).await;
    assert_eq!(log.text(), "");
}
