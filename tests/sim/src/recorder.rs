//! Event recording for the simulation.
//!
//! The members' writes are checked as they happen. Trace lines are formatted only when tracing is
//! enabled.

use zk_proto::quorum::QuorumMessage;
use zk_server_lite::engine::{Command, PeerEvent};
use zk_server_lite::state::Time;
use zk_zab::{Role, Write};

use super::checks::{DiskState, ExpiryChecker, LogChecker};
use super::trace;

/// Receives simulation events and passes them to the checkers. Also records a trace if tracing is
/// enabled.
#[derive(Debug)]
pub struct Recorder {
    /// The checker for the members' disk writes.
    pub logs: LogChecker,
    /// The checker for premature session expiry.
    pub expiry: ExpiryChecker,
    /// The first invariant violation.
    violation: Option<String>,
    lines: Option<Vec<String>>,
}

impl Recorder {
    /// Creates a recorder for an ensemble of `members` members, none of which has started yet. The
    /// first `voters` members are voters, and the rest are observers.
    #[must_use]
    pub fn new(members: usize, voters: usize) -> Self {
        Self {
            logs: LogChecker::new(members, voters),
            expiry: ExpiryChecker::default(),
            violation: None,
            lines: None,
        }
    }

    /// Starts collecting trace lines.
    pub fn enable_trace(&mut self) {
        self.lines.get_or_insert_default();
    }

    /// Returns whether tracing is enabled.
    #[must_use]
    pub fn is_tracing(&self) -> bool {
        self.lines.is_some()
    }

    /// Returns the collected trace lines and disables tracing.
    pub fn take_trace(&mut self) -> Vec<String> {
        self.lines.take().unwrap_or_default()
    }

    /// Takes the recorded invariant violation, if any.
    ///
    /// # Errors
    ///
    /// Returns the first violation since the previous call.
    pub fn take_violation(&mut self) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)
    }

    pub(super) fn record_result<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result
            .map_err(|error| self.violation.get_or_insert(error).len())
            .ok()
    }

    /// Appends a line to the trace. `line` is called only if tracing is enabled.
    pub fn trace(&mut self, now: Time, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            let ms = now.since(Time::default()).as_secs_f64() * 1000.0;
            lines.push(format!("{ms:>10.3} ms  {}", line()));
        }
    }

    /// Records that `member` started. `recovered` is the state that it loaded from disk.
    pub fn on_start(&mut self, now: Time, member: usize, recovered: DiskState) {
        self.trace(now, || {
            format!(
                "member {member} starts with {}",
                trace::disk_state(recovered)
            )
        });
        let result = self.logs.on_start(member, recovered);
        self.record_result(result);
    }

    /// Records that the disk of `member` was replaced with an empty one.
    pub fn on_wipe(&mut self, now: Time, member: usize) {
        self.trace(now, || format!("member {member} loses its disk"));
        self.logs.on_wipe(member);
    }

    /// Records a command issued by `member`. `to` is the peer that the command is addressed to, if
    /// known.
    pub fn on_command(&mut self, now: Time, member: usize, to: Option<usize>, command: &Command) {
        if self.is_tracing()
            && let Some(line) = trace::command(member, to, command)
        {
            self.trace(now, || line);
        }
        match command {
            Command::Write(ticket, write) => {
                let result = self.logs.on_write(member, *ticket, write);
                if self.record_result(result) == Some(true)
                    && let Write::Append(txn) = write
                {
                    let result = self.expiry.on_proposal(member, &txn.bytes, now);
                    self.record_result(result);
                }
            }
            Command::RoleChanged(role) => {
                if matches!(role, Role::Leading(_)) {
                    self.expiry.on_leading(member, now);
                }
                let result = self.logs.on_role(member, *role);
                self.record_result(result);
            }
            _ => {}
        }
    }

    /// Records an event delivered to `member`.
    ///
    /// A message counts as session activity only if the connection that carried it is still open.
    pub fn on_event(&mut self, now: Time, member: usize, is_conn_open: bool, event: &PeerEvent) {
        match event {
            PeerEvent::Persisted(ticket) => {
                let before = self.logs.durable_state(member);
                self.logs.on_persisted(member, *ticket);
                let after = self.logs.durable_state(member);
                if before != after {
                    self.trace(now, || {
                        let appended_only = DiskState {
                            last_zxid: after.last_zxid,
                            ..before
                        };
                        match appended_only == after {
                            true => format!(
                                "member {member} persisted {}",
                                trace::format_zxid(after.last_zxid)
                            ),
                            false => {
                                format!("member {member} persisted {}", trace::disk_state(after))
                            }
                        }
                    });
                }
            }
            PeerEvent::Message(_, QuorumMessage::Pong(_, sessions)) if is_conn_open => {
                for session in sessions {
                    self.expiry.on_touch(member, session.id, now);
                }
            }
            PeerEvent::Message(_, QuorumMessage::Revalidate(session)) if is_conn_open => {
                self.expiry.on_touch(member, session.id, now);
            }
            _ => {}
        }
    }
}
