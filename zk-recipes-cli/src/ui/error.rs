//! The errors that the console's API returns, in words for an operator.

use std::fmt::Display;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use zk_client::__private::ErrorExt as _;
use zk_client::{Error, ErrorCode, ErrorKind, OpCode};

use crate::failure::{Failure, REPLY_TOO_LARGE_MESSAGE};

/// The status of a write to a node that is no longer the one that the user saw.
pub(super) const NODE_CHANGED: StatusCode = StatusCode::PRECONDITION_FAILED;

/// A failed API request.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    message: String,
    /// Whether a write may have taken effect all the same.
    is_outcome_unknown: bool,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            status,
            message: message.to_string(),
            is_outcome_unknown: false,
        }
    }

    pub(super) fn with_unknown_outcome(mut self) -> Self {
        self.is_outcome_unknown = true;
        self
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            ErrorKind::Server(ErrorCode::NO_NODE) => StatusCode::NOT_FOUND,
            ErrorKind::Server(ErrorCode::BAD_VERSION) => NODE_CHANGED,
            ErrorKind::Server(ErrorCode::NO_AUTH) => StatusCode::FORBIDDEN,
            _ if error.is_temporary() => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Server(_) => StatusCode::CONFLICT,
            ErrorKind::BadPath(_) | ErrorKind::RequestTooLarge { .. } => StatusCode::BAD_REQUEST,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, describe(&error))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = json!({ "error": self.message, "is_outcome_unknown": self.is_outcome_unknown });
        (self.status, Json(body)).into_response()
    }
}

/// Describes `error` without the client's advice, which names methods of the SDK.
pub(super) fn describe(error: &Error) -> String {
    let cause = match error.kind() {
        ErrorKind::Server(code) => describe_code(*code, error.op()),
        ErrorKind::ConnectionLost | ErrorKind::Unreachable(_) | ErrorKind::SessionExpired => {
            "the connection to ZooKeeper was lost".to_owned()
        }
        ErrorKind::AuthFailed => "the server rejected the credentials (AuthFailed)".to_owned(),
        ErrorKind::RequestTooLarge { .. } | ErrorKind::RequestClosesConnection { .. } => {
            "the data exceeds the server's size limit (jute.maxbuffer)".to_owned()
        }
        ErrorKind::ReplyTooLarge { .. } => REPLY_TOO_LARGE_MESSAGE.to_owned(),
        _ => return Failure::from(error.clone()).message().to_owned(),
    };
    match error.path() {
        Some(path) => format!("{path}: {cause}"),
        None => cause,
    }
}

fn describe_code(code: ErrorCode, op: OpCode) -> String {
    let is_create = matches!(op, OpCode::CREATE | OpCode::CREATE2);
    let text = match code {
        ErrorCode::NO_NODE if is_create => "the parent node does not exist (NoNode)",
        ErrorCode::NO_NODE => "the node does not exist (NoNode)",
        ErrorCode::NODE_EXISTS => {
            "the node already exists (NodeExists); choose another name, or edit that node"
        }
        ErrorCode::BAD_VERSION => "the node has changed since you opened it (BadVersion)",
        ErrorCode::NOT_EMPTY => "the node has children (NotEmpty); delete them first",
        ErrorCode::NO_CHILDREN_FOR_EPHEMERALS => {
            "an ephemeral node cannot have children (NoChildrenForEphemerals)"
        }
        ErrorCode::NO_AUTH => "permission denied (NoAuth); restart `zk ui` with other credentials",
        ErrorCode::QUOTA_EXCEEDED => "the write would exceed a quota (QuotaExceeded)",
        ErrorCode::NOT_READ_ONLY => "the server has no quorum, so it is read-only (NotReadOnly)",
        _ => return format!("the server reported the error {code}"),
    };
    text.to_owned()
}
