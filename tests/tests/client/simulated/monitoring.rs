//! Tests of the health snapshot, metrics, spans and logs through a session's life.

use std::assert_matches;
use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::proxy::Proxy;
use tests::server::{Connect as _, TestServer};
use tests::session_fixture::{subscribe_state, wait_for_change};
use zk_client::{Client, ErrorCode, ErrorKind, OpCode, SessionState, zpath};

use super::{embedded, lose_reply, start, start_outage};
use crate::support::until;

/// Drops the connection and then expires the session, waiting for the client to recover each time.
async fn reconnect_then_expire(server: &TestServer, proxy: &Proxy, client: &Client) {
    let mut states = subscribe_state(client).await;
    proxy.disconnect_all();
    wait_for_change(&mut states, SessionState::is_connected).await;
    server.kill_session(client).await;
    wait_for_change(&mut states, SessionState::is_connected).await;
}

#[tokio::test(start_paused = true)]
async fn health_and_spans_report_reconnects_and_session_losses() {
    let (log, _guard) = LogCapture::start(Level::INFO);
    let (server, proxy, client) = start().await;
    let health = client.health();
    assert!(health.healthy);
    assert_eq!(health.server, Some("in-memory".parse().unwrap()));
    assert_eq!((health.reconnects, health.last_disconnect), (0, None));

    reconnect_then_expire(&server, &proxy, &client).await;
    let health = client.health();
    assert!(health.healthy && health.last_disconnect.is_some());
    assert_eq!((health.reconnects, health.sessions_lost), (2, 1));
    let spans = log.lines_with("zk_reconnect");
    let has = |field| Vec::from_iter(spans.iter().map(|span| span.contains(field)));
    assert_eq!(has("reconnected=true"), [true, true], "{spans:?}");
    assert_eq!(has("session_lost=true"), [false, true], "{spans:?}");

    start_outage(&proxy, &client).await;
    let health = client.health();
    assert_eq!((health.healthy, health.server), (false, None));
}

#[tokio::test(start_paused = true)]
async fn health_serializes_as_documented() {
    let (_server, _proxy, client) = start().await;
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

#[tokio::test(start_paused = true)]
async fn metrics_report_requests_and_sessions_without_path_labels() {
    let metrics = testkit::metrics::MetricsCapture::default();
    let _guard = metrics.install();
    let (server, proxy, client) = start().await;
    for n in 0..20 {
        client.create(format!("/{n}"), "").await.unwrap();
        client.get_data(format!("/missing-{n}")).await.unwrap_err();
    }
    reconnect_then_expire(&server, &proxy, &client).await;
    let value = |name| metrics.value(&format!("zk_client_{name}"));
    let samples = |name| metrics.samples(&format!("zk_client_{name}"));
    assert_eq!(samples("request_duration_seconds{op=create}").len(), 20);
    let no_node_errors = value("request_errors_total{op=get_data,error=NO_NODE}");
    assert_eq!(no_node_errors, 20.0);
    assert_eq!(value("reconnects_total"), 2.0);
    assert_eq!(value("sessions_lost_total"), 1.0);
    assert_eq!(samples("reconnect_duration_seconds").len(), 2);
    assert_eq!(value("connected"), 1.0);
    assert_eq!(metrics.series("zk_client_request").len(), 3);

    start_outage(&proxy, &client).await;
    assert_eq!(value("connected"), 0.0);
    let timeout = tokio::time::timeout(Duration::from_secs(2), client.exists("/"));
    timeout.await.unwrap_err();
    assert_eq!(samples("request_duration_seconds{op=exists}"), [2.0]);
    assert_eq!(value("request_errors_total{op=exists,error=CANCELED}"), 1.0);

    proxy.heal();
    client.exists("/").await.unwrap();
    assert_eq!(value("connected"), 1.0);
    client.close().await.unwrap();
    assert_eq!(value("connected"), 0.0);
}

#[tokio::test]
async fn fs_c15_request_logs_do_not_contain_secrets() {
    let server = embedded();
    let proxy = server.proxy();
    let (log, _guard) = LogCapture::start(Level::TRACE);
    let builder = proxy.builder(Duration::from_secs(60));
    let client = builder.auth("digest", "bob:hunter2").connect();
    let client = client.await.unwrap();
    client.add_auth("digest", "eve:hunter3").await.unwrap();
    client.create("/followed", "node-content").await.unwrap();
    lose_reply(&proxy, OpCode::SET_DATA);
    let result = client.set_data("/followed", "other-content").await;
    assert_matches!(result.unwrap_err().kind(), ErrorKind::ConnectionLost);
    client.get_data("/followed").await.unwrap();
    let session = format!("session_id={:?}", client.session_id());
    // Start a background delete that never succeeds.
    proxy.reject(OpCode::DELETE, ErrorCode::THROTTLED_OP);
    client.delete_in_background(zpath!("/followed"));
    until("a delete is sent", || {
        proxy.request_count(OpCode::DELETE) > 0
    })
    .await;
    client.close().await.unwrap();
    let abandoned = "client closed before a background delete finished";
    until("the delete is logged", || log.text().contains(abandoned)).await;

    let (text, requests) = (log.text(), log.lines_with("zk_request"));
    let created = requests.iter().find(|line| line.contains("CREATE2"));
    for field in ["path=\"/followed\"", &session, "xid=", "zxid="] {
        assert!(created.unwrap().contains(field), "no {field}: {created:?}");
    }
    for event in ["session suspended", "connection lost"] {
        assert!(text.contains(event), "{text}");
    }
    for secret in ["hunter", "content", "bob"] {
        assert!(!text.contains(secret), "log leaks {secret}: {text}");
    }
}
