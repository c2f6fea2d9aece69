//! Tests of the health snapshot, metrics, spans and error sources through a session's life.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use testkit::fake::FakeServer;
use testkit::log::{Level, LogCapture};
use tokio::time::Instant;
use zk_client::{Client, Outcome, SessionState};

use crate::support::{connect, wait_disconnected};

/// Drops the connection and then expires the session, waiting for the client to recover each time.
async fn reconnect_then_expire(fake: &FakeServer, client: &Client) {
    for fault in [FakeServer::disconnect_all, FakeServer::expire_all] {
        let mut states = client.state_changes();
        fault(fake);
        states
            .wait_for(|state| !state.is_connected())
            .await
            .unwrap();
        states.wait_for(SessionState::is_connected).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn health_and_spans_report_reconnects_and_session_losses() {
    let (log, _guard) = LogCapture::start(Level::INFO);
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let health = client.health();
    assert!(health.healthy);
    assert_eq!(health.server, Some("in-memory".parse().unwrap()));
    assert_eq!((health.reconnects, health.last_disconnect), (0, None));

    reconnect_then_expire(&fake, &client).await;
    let health = client.health();
    assert!(health.healthy && health.last_disconnect.is_some());
    assert_eq!((health.reconnects, health.sessions_lost), (2, 1));
    let spans = log.lines_with("zk_reconnect");
    let has = |field| {
        spans
            .iter()
            .map(|span| span.contains(field))
            .collect::<Vec<_>>()
    };
    assert_eq!(has("reconnected=true"), [true, true], "{spans:?}");
    assert_eq!(has("session_lost=true"), [false, true], "{spans:?}");

    fake.set_accepting(false);
    fake.disconnect_all();
    wait_disconnected(&client).await;
    let health = client.health();
    assert_eq!((health.healthy, health.server), (false, None));
}

#[cfg(feature = "serde")]
#[tokio::test(start_paused = true)]
async fn health_serializes_as_documented() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let health = client.health();
    let expected = serde_json::json!({
        "healthy": true,
        "state": "connected",
        "session": client.session_id().to_string(),
        "read_only": false,
        "server": "in-memory:2181",
        "session_timeout_ms": client.session_timeout().as_millis(),
        "reconnects": 0,
        "sessions_lost": 0,
        "last_disconnect": null,
    });
    assert_eq!(serde_json::to_value(&health).unwrap(), expected);
    assert_eq!(health, serde_json::from_value(expected).unwrap());
}

#[cfg(feature = "metrics")]
#[tokio::test(start_paused = true)]
async fn metrics_report_requests_and_sessions_without_path_labels() {
    let metrics = testkit::metrics::MetricsCapture::default();
    let _guard = metrics.install();
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    for n in 0..20 {
        client.create(format!("/{n}"), "").await.unwrap();
        client.get_data(format!("/missing-{n}")).await.unwrap_err();
    }
    reconnect_then_expire(&fake, &client).await;
    let value = |name| metrics.value(&format!("zk_client_{name}"));
    let samples = |name| metrics.samples(&format!("zk_client_{name}"));
    assert_eq!(samples("request_duration_seconds{op=create}").len(), 20);
    assert_eq!(
        value("request_errors_total{op=get_data,error=NO_NODE}"),
        20.0
    );
    assert_eq!(
        (value("reconnects_total"), value("sessions_lost_total")),
        (2.0, 1.0)
    );
    assert_eq!(samples("reconnect_duration_seconds").len(), 2);
    assert_eq!(value("connected"), 1.0);
    assert_eq!(metrics.series("zk_client_request").len(), 3);

    fake.set_accepting(false);
    fake.disconnect_all();
    wait_disconnected(&client).await;
    assert_eq!(value("connected"), 0.0);
    let timeout = tokio::time::timeout(Duration::from_secs(2), client.exists("/"));
    timeout.await.unwrap_err();
    assert_eq!(samples("request_duration_seconds{op=exists}"), [2.0]);
    assert_eq!(value("request_errors_total{op=exists,error=CANCELED}"), 1.0);

    fake.set_accepting(true);
    client.exists("/").await.unwrap();
    assert_eq!(value("connected"), 1.0);
    client.close().await.unwrap();
    assert_eq!(value("connected"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn unreachable_error_has_the_io_error_as_source() {
    let builder = Client::builder("zk1").unwrap().connector(|_| async {
        Err::<tokio::io::DuplexStream, _>(io::ErrorKind::HostUnreachable.into())
    });
    let client = builder.clone().start().unwrap();
    let errors = [
        builder.connect().await.unwrap_err(),
        client.exists("/").await.unwrap_err(),
    ];
    for error in errors {
        let cause = error.source().unwrap().downcast_ref::<io::Error>();
        assert_eq!(cause.unwrap().kind(), io::ErrorKind::HostUnreachable);
    }
}

#[tokio::test(start_paused = true)]
async fn close_gives_up_after_three_seconds_in_an_outage() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    assert!(client.session_timeout() > Duration::from_secs(9));
    fake.set_accepting(false);
    fake.disconnect_all();
    wait_disconnected(&client).await;
    let start = Instant::now();
    assert_eq!(
        client.close().await.unwrap_err().outcome(),
        Outcome::Unknown
    );
    assert_eq!(start.elapsed(), Duration::from_secs(3));
}

/// The server listens only on IPv4, and `localhost` often resolves to `::1` first.
#[tokio::test]
async fn start_and_stop_log_no_warnings_if_the_ipv6_address_is_unused() {
    let (log, _guard) = LogCapture::start(Level::WARN);
    let fake = FakeServer::start().await;
    let port = fake.addr.port();
    for hosts in [
        format!("localhost:{port}"),
        format!("[::1]:{port},127.0.0.1:{port}"),
    ] {
        // The seed decides which host is tried first.
        for seed in 0..4 {
            let builder = Client::builder(&hosts).unwrap().seed(seed);
            let client = builder.connect().await.unwrap();
            client.exists("/").await.unwrap();
            assert_eq!(client.health().last_disconnect, None);
            client.close().await.unwrap();
        }
    }
    assert_eq!(log.text(), "");
}
