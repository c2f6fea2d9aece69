//! Records metrics through the `metrics` crate.
//!
//! Every label value is a constant, so the number of series does not depend on paths or sessions.

use std::sync::OnceLock;
use std::time::Duration;

use metrics::{
    Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram,
    gauge, histogram,
};
use tokio::time::Instant;
use zk_proto::OpCode;

use crate::error::{Error, ErrorKind};

const REQUEST_DURATION: &str = "zk_client_request_duration_seconds";
const REQUEST_ERRORS: &str = "zk_client_request_errors_total";
const CONNECTED: &str = "zk_client_connected";
const RECONNECTS: &str = "zk_client_reconnects_total";
const RECONNECT_DURATION: &str = "zk_client_reconnect_duration_seconds";
const SESSIONS_LOST: &str = "zk_client_sessions_lost_total";

/// The values of the `op` label, in the order of [`op_index`].
const OPS: [&str; 13] = [
    "create",
    "delete",
    "exists",
    "get_data",
    "set_data",
    "get_children",
    "get_acl",
    "set_acl",
    "multi",
    "multi_read",
    "sync",
    "watch",
    "other",
];

fn op_index(op: OpCode) -> usize {
    match op {
        OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL => 0,
        OpCode::DELETE => 1,
        OpCode::EXISTS => 2,
        OpCode::GET_DATA => 3,
        OpCode::SET_DATA => 4,
        OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 => 5,
        OpCode::GET_ACL => 6,
        OpCode::SET_ACL => 7,
        OpCode::MULTI => 8,
        OpCode::MULTI_READ => 9,
        OpCode::SYNC => 10,
        OpCode::ADD_WATCH => 11,
        _ => 12,
    }
}

fn error_label(error: &Error) -> &'static str {
    match error.kind() {
        ErrorKind::Server(code) => code.name().unwrap_or("OTHER"),
        ErrorKind::ConnectionLost => "CONNECTION_LOSS",
        ErrorKind::Unreachable(_) => "UNREACHABLE",
        ErrorKind::SessionExpired => "SESSION_EXPIRED",
        ErrorKind::AuthFailed => "AUTH_FAILED",
        ErrorKind::Closed => "CLOSED",
        ErrorKind::RequestTooLarge { .. }
        | ErrorKind::ReplyTooLarge { .. }
        | ErrorKind::TooManyEphemerals { .. } => "TOO_LARGE",
        _ => "OTHER",
    }
}

/// One client's handles. They are cached to keep registry lookups off the request path.
#[derive(Debug)]
pub(crate) struct Metrics {
    /// Registered on first use, so that unused operations export no series.
    request_durations: [OnceLock<Histogram>; OPS.len()],
    connected: Gauge,
    reconnects: Counter,
    reconnect_duration: Histogram,
    sessions_lost: Counter,
}

impl Metrics {
    pub(crate) fn new() -> Self {
        describe_histogram!(
            REQUEST_DURATION,
            Unit::Seconds,
            "Duration of request attempts"
        );
        describe_counter!(REQUEST_ERRORS, Unit::Count, "Request attempts that failed");
        describe_gauge!(
            CONNECTED,
            Unit::Count,
            "Clients that are connected to a server"
        );
        describe_counter!(
            RECONNECTS,
            Unit::Count,
            "Connections after a client's first"
        );
        describe_histogram!(RECONNECT_DURATION, Unit::Seconds, "Time spent disconnected");
        describe_counter!(SESSIONS_LOST, Unit::Count, "Sessions that expired");
        Self {
            request_durations: Default::default(),
            connected: gauge!(CONNECTED),
            reconnects: counter!(RECONNECTS),
            reconnect_duration: histogram!(RECONNECT_DURATION),
            sessions_lost: counter!(SESSIONS_LOST),
        }
    }

    pub(crate) fn connection_changed(&self, is_connected: bool) {
        if is_connected {
            self.connected.increment(1);
        } else {
            self.connected.decrement(1);
        }
    }

    pub(crate) fn reconnected(&self, after: Duration) {
        self.reconnects.increment(1);
        self.reconnect_duration.record(after);
    }

    pub(crate) fn session_lost(&self) {
        self.sessions_lost.increment(1);
    }

    pub(crate) fn request_timer(&self, op: OpCode) -> RequestTimer<'_> {
        RequestTimer {
            metrics: self,
            op: op_index(op),
            started_at: Some(Instant::now()),
        }
    }
}

/// Measures one attempt of a request.
pub(crate) struct RequestTimer<'a> {
    metrics: &'a Metrics,
    op: usize,
    /// `None` once the attempt is recorded.
    started_at: Option<Instant>,
}

impl RequestTimer<'_> {
    pub(crate) fn finish(&mut self, error: Option<&Error>) {
        self.record(error.map(error_label));
    }

    fn record(&mut self, error: Option<&'static str>) {
        let Some(started_at) = self.started_at.take() else {
            return;
        };
        let op = OPS[self.op];
        self.metrics.request_durations[self.op]
            .get_or_init(|| histogram!(REQUEST_DURATION, "op" => op))
            .record(started_at.elapsed());
        if let Some(error) = error {
            counter!(REQUEST_ERRORS, "op" => op, "error" => error).increment(1);
        }
    }
}

/// Records an abandoned attempt. Otherwise, timeouts would hide the slowest requests.
impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        self.record(Some("CANCELED"));
    }
}
