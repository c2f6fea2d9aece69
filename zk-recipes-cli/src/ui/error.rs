//! The errors that the console's API returns.

use std::fmt::Display;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use zk_client::{ErrorCode, ErrorKind};

use crate::failure::REPLY_TOO_LARGE_MESSAGE;

/// A failed API request.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: impl Display) -> Self {
        let message = message.to_string();
        Self { status, message }
    }
}

impl From<zk_client::Error> for ApiError {
    fn from(error: zk_client::Error) -> Self {
        // The client's messages for these errors suggest calls to the SDK.
        let path = error.path().unwrap_or_default();
        let known = |status, message| Self::new(status, format!("{path}: {message}"));
        let status = match error.kind() {
            ErrorKind::Server(ErrorCode::NO_NODE) => {
                return known(
                    StatusCode::NOT_FOUND,
                    "the node or its parent does not exist (NoNode)",
                );
            }
            ErrorKind::Server(ErrorCode::BAD_VERSION) => {
                let message = "not changed, because another client has modified the node \
                               (BadVersion); review its current data and try again";
                return known(StatusCode::CONFLICT, message);
            }
            ErrorKind::Server(ErrorCode::NOT_EMPTY) => {
                let message = "not deleted, because it has children (NotEmpty); delete them first";
                return known(StatusCode::CONFLICT, message);
            }
            ErrorKind::Server(ErrorCode::NO_AUTH) => {
                let message = "permission denied (NoAuth); restart `zk ui` with other credentials";
                return known(StatusCode::FORBIDDEN, message);
            }
            ErrorKind::ReplyTooLarge { .. } => {
                return known(StatusCode::BAD_GATEWAY, REPLY_TOO_LARGE_MESSAGE);
            }
            _ if error.is_transient() => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Server(_) => StatusCode::CONFLICT,
            ErrorKind::BadPath(_) | ErrorKind::RequestTooLarge { .. } => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.message }))).into_response()
    }
}
