//! `Recorder`: where a simulated world says what happens. What members write is checked at once. If somebody wants to read it, everything is told in
//! words, too; otherwise no word is made.

use zk_proto::quorum::QuorumMessage;
use zk_server_lite::pipeline::{Command, PeerEvent};
use zk_server_lite::time::Time;
use zk_zab::{Role, Write};

use super::checks::{DiskState, ExpiryChecker, LogChecker};
use super::trace;

/// What a world says of itself.
#[derive(Debug)]
pub struct Recorder {
    /// What members write.
    pub logs: LogChecker,
    /// Of which clients leaders have heard.
    pub expiry: ExpiryChecker,
    /// The first thing that did not hold.
    violation: Option<String>,
    lines: Option<Vec<String>>,
}

impl Recorder {
    /// Of members of whom the first ones vote. They have not started.
    #[must_use]
    pub fn new(members: usize, voters: usize) -> Self {
        Self {
            logs: LogChecker::new(members, voters),
            expiry: ExpiryChecker::default(),
            violation: None,
            lines: None,
        }
    }

    /// Everything is told from now on.
    pub fn enable_trace(&mut self) {
        self.lines.get_or_insert_default();
    }

    /// Whether everything is told.
    #[must_use]
    pub fn is_tracing(&self) -> bool {
        self.lines.is_some()
    }

    /// What was told.
    pub fn take_trace(&mut self) -> Vec<String> {
        self.lines.take().unwrap_or_default()
    }

    /// What members did and must not have done.
    ///
    /// # Errors
    /// The first of it.
    pub fn take_violation(&mut self) -> Result<(), String> {
        self.violation.take().map_or(Ok(()), Err)
    }

    fn record_result<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result
            .map_err(|error| self.violation.get_or_insert(error).len())
            .ok()
    }

    /// Something happens that is worth a line.
    pub fn trace(&mut self, now: Time, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            let ms = now.since(Time::default()).as_secs_f64() * 1000.0;
            lines.push(format!("{ms:>10.3} ms  {}", line()));
        }
    }

    /// A member starts, and has this on its disk.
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

    /// A member has another disk, which is empty.
    pub fn on_wipe(&mut self, now: Time, member: usize) {
        self.trace(now, || format!("member {member} has lost its disk"));
        self.logs.on_wipe(member);
    }

    /// A member wants this to be done, which concerns the other one.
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

    /// This comes to a member. It is taken if it came on a connection that is still there.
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
                                "member {member} has {} on disk",
                                trace::format_zxid(after.last_zxid)
                            ),
                            false => {
                                format!("member {member} has on disk {}", trace::disk_state(after))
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
