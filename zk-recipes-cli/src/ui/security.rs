//! Access control for the console, which acts with the user's ZooKeeper credentials.
//!
//! * The token keeps out other local users. It is sent in a header rather than a cookie, because
//!   browsers send a cookie to every port of a host.
//! * The Host check defeats DNS rebinding, and the Origin check rejects other sites.
//! * The content security policy keeps node names and data from ever running as script.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ctutils::CtEq as _;

use super::error::ApiError;
use crate::failure::Failure;

const RESPONSE_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// A random secret that is valid until the process exits.
#[derive(Clone)]
pub(super) struct Token(Arc<str>);

impl Token {
    pub(super) fn generate() -> Result<Self, Failure> {
        let mut bytes = [0; 24];
        getrandom::fill(&mut bytes)
            .map_err(|error| Failure::new(format!("failed to generate a token: {error}")))?;
        Ok(Self(URL_SAFE_NO_PAD.encode(bytes).into()))
    }

    pub(super) fn expose(&self) -> &str {
        &self.0
    }
}

/// Rejects requests that lack the token.
pub(super) async fn require_token(
    State(token): State<Token>,
    request: Request,
    next: Next,
) -> Response {
    let sent = request.headers().get(header::AUTHORIZATION);
    let sent = sent.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    if sent.is_some_and(|sent| sent.ct_eq(token.0.as_bytes()).to_bool()) {
        return next.run(request).await;
    }
    let message = "missing or invalid token; open the link that `zk ui` printed";
    ApiError::new(StatusCode::UNAUTHORIZED, message).into_response()
}

/// Rejects requests for other hosts or from other origins, and adds the security headers.
pub(super) async fn require_same_origin(request: Request, next: Next) -> Response {
    let mut response = if is_same_origin(request.headers()) {
        next.run(request).await
    } else {
        let message = "unexpected Host or Origin; open the link that `zk ui` printed";
        ApiError::new(StatusCode::FORBIDDEN, message).into_response()
    };
    for (name, value) in RESPONSE_HEADERS {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

fn is_same_origin(headers: &HeaderMap) -> bool {
    let Some(Ok(host)) = headers.get(header::HOST).map(HeaderValue::to_str) else {
        return false;
    };
    // Any port is accepted, because an SSH tunnel may use a different one.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    let origin = headers.get(header::ORIGIN);
    ["127.0.0.1", "localhost", "[::1]"].contains(&name)
        && origin.is_none_or(|origin| *origin == format!("http://{host}"))
}
