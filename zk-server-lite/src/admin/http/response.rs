//! HTTP responses, and the budget for the memory that they hold until clients read them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::shutdown::ShuttingDown;

/// A response whose body may be streamed.
pub(super) type Response = hyper::Response<UnsyncBoxBody<Bytes, io::Error>>;

pub(super) const JSON: &str = "application/json";

/// The total size of the large responses that are waiting to be read.
const BUDGET_BYTES: u32 = 32 << 20;
/// Responses up to this size bypass the budget. The connection limit bounds their memory.
const SMALL_BYTES: usize = 128 << 10;

pub(super) fn full(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = status;
    (response.headers_mut()).insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Returns a small JSON response.
pub(super) fn json(status: StatusCode, value: &Value) -> Response {
    full(status, JSON, format!("{value:#}\n"))
}

pub(super) fn error(status: StatusCode, message: &str) -> Response {
    json(status, &json!({ "error": message }))
}

pub(super) fn shutting_down() -> Response {
    error(
        StatusCode::SERVICE_UNAVAILABLE,
        "the server is shutting down",
    )
}

/// Limits the memory of responses that have not been sent yet.
#[derive(Clone)]
pub(super) struct Budget(Arc<Semaphore>);

/// A body that returns its share of the budget when it is dropped.
struct Charged {
    body: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Budget {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES as usize)))
    }

    /// Returns a response with `body`, or status 503 if the budget is used up.
    ///
    /// A body that is larger than the whole budget is sent if it is the only large one.
    pub(super) fn respond(&self, content_type: &'static str, body: impl Into<Vec<u8>>) -> Response {
        let mut body = body.into();
        body.shrink_to_fit();
        if body.len() <= SMALL_BYTES {
            return full(StatusCode::OK, content_type, body);
        }
        let size = u32::try_from(body.len()).map_or(BUDGET_BYTES, |size| size.min(BUDGET_BYTES));
        match Arc::clone(&self.0).try_acquire_many_owned(size) {
            Ok(_permit) => {
                let body = Bytes::from_owner(Charged { body, _permit });
                full(StatusCode::OK, content_type, body)
            }
            Err(_) => error(
                StatusCode::SERVICE_UNAVAILABLE,
                "other clients have not read their responses yet; try again later",
            ),
        }
    }
}

/// A JSON object with the fields of a reply. The envelope adds `command`, and `error` if absent.
pub(super) type Fields = Result<Value, ShuttingDown>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_responses_block_only_other_large_responses() {
        let budget = Budget::new();
        let respond = |size| budget.respond(JSON, " ".repeat(size));
        let unread = respond(BUDGET_BYTES as usize + 1);
        assert_eq!(unread.status(), 200);
        assert_eq!(respond(SMALL_BYTES + 1).status(), 503);
        assert_eq!(respond(SMALL_BYTES).status(), 200);
        drop(unread);
        assert_eq!(respond(SMALL_BYTES + 1).status(), 200);
    }
}
