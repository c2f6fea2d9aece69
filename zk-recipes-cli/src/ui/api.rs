//! The console's JSON API. It serves only the embedded front end and is not a stable interface.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use futures_util::stream;
use serde_json::{Value, json};
use zk_client::SessionState;

use super::error::ApiError;
use super::load::{Feed, Reply};
use super::security::{self, Token};
use super::write::Write;
use super::{Console, assets, demo, tree};

type Shared = State<Arc<Console>>;

pub(super) fn router(console: Arc<Console>, token: Token) -> Router {
    let api = Router::new()
        .route("/status", get(status))
        .route("/recipes", get(recipes))
        .route("/ensemble", get(ensemble))
        .route("/node", get(node))
        .route("/contender", get(contender))
        .route("/children", get(children))
        .route("/search", get(search))
        .route("/write", post(write))
        .route("/demo", post(control_demo))
        .layer(middleware::from_fn_with_state(
            token,
            security::require_token,
        ))
        .with_state(console);
    assets::router()
        .nest("/api", api)
        .layer(middleware::from_fn(security::require_same_origin))
}

/// Reports the console's own state, without waiting for the ensemble.
async fn status(State(console): Shared) -> Json<Value> {
    let health = console.client.health();
    let is_silent = console.probe.get().is_none();
    let state = match health.state {
        SessionState::Connected { .. } if is_silent => "unresponsive",
        SessionState::Connected {
            read_only: true, ..
        } => "read-only",
        SessionState::Connected { .. } => "connected",
        SessionState::Connecting => "connecting",
        SessionState::AuthFailed => "auth-failed",
        _ => "disconnected",
    };
    Json(json!({
        "state": state,
        "server": health.server.map(|server| server.to_string()),
        "last_disconnect": health.last_disconnect,
        "reconnects": health.reconnects,
        "servers": console.servers,
        "allow_writes": console.allow_writes,
        "demo": console.demo.as_ref().map(demo::Demo::status),
    }))
}

async fn recipes(State(console): Shared) -> Response {
    report(&console.recipes).await
}

async fn ensemble(State(console): Shared) -> Response {
    report(&console.ensemble).await
}

async fn report(feed: &Feed) -> Response {
    let pieces = stream::iter(feed.get().await.map(Ok::<_, !>));
    json_response(Body::from_stream(pieces))
}

fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn node(State(console): Shared, Query(query): Query<tree::Selection>) -> Response {
    read(&console, console.tree.node(&console.client, query)).await
}

async fn contender(State(console): Shared, Query(query): Query<tree::Selection>) -> Response {
    read(&console, console.tree.contender(&console.client, query)).await
}

async fn children(State(console): Shared, Query(query): Query<tree::Selection>) -> Response {
    read(&console, console.tree.children(&console.client, query)).await
}

async fn search(State(console): Shared, Query(query): Query<tree::Selection>) -> Response {
    read(&console, console.tree.search(&console.client, query)).await
}

async fn read(console: &Console, reply: impl Future<Output = Reply>) -> Response {
    if let Err(error) = require_connection(console) {
        return error.into_response();
    }
    match reply.await {
        Ok(text) => json_response(text.into()),
        Err(error) => error.into_response(),
    }
}

async fn write(
    State(console): Shared,
    write: Result<Json<Write>, JsonRejection>,
) -> Result<StatusCode, ApiError> {
    if !console.allow_writes {
        let message = "the console is read-only; restart `zk ui` with --allow-writes";
        return Err(ApiError::new(StatusCode::FORBIDDEN, message));
    }
    let Json(write) = write.map_err(|rejection| match rejection.status() {
        status @ StatusCode::PAYLOAD_TOO_LARGE => ApiError::new(status, "the data is too large"),
        status => ApiError::new(status, rejection.body_text()),
    })?;
    require_connection(&console)?;
    let result = write.apply(&console.client).await;
    // After a conflict, too, the user needs to see the current state.
    console.tree.invalidate();
    result.map(|()| StatusCode::NO_CONTENT)
}

async fn control_demo(
    State(console): Shared,
    Json(action): Json<demo::Action>,
) -> Result<StatusCode, ApiError> {
    // The handler is dropped if the browser disconnects, but a kill or restart must complete.
    let task = tokio::spawn(async move {
        let Some(demo) = &console.demo else {
            let message = "servers and sessions can be controlled only in `zk ui --demo`";
            return Err(ApiError::new(StatusCode::FORBIDDEN, message));
        };
        demo.apply(action).await
    });
    let result = task.await;
    result.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))??;
    Ok(StatusCode::NO_CONTENT)
}

/// Fails at once while disconnected, so that requests do not queue up in the client.
fn require_connection(console: &Console) -> Result<(), ApiError> {
    if console.client.state().is_connected() {
        return Ok(());
    }
    let message = "not connected to ZooKeeper; the request was not sent";
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message))
}
