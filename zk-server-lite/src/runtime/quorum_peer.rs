//! A member's place in its ensemble, and the dispatch of the engine's network commands.

use std::sync::Arc;

use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use zk_proto::quorum::ServerId;
use zk_zab::{Member, MemberConfig, Membership, RecoveredState, Role, Timeouts};

use super::inbox::{Inbox, Incoming, PortChanges};
use super::transport::PeerTransport;
use crate::Secret;
use crate::config::{ClientPort, resolve_host};
use crate::engine::Command;
use crate::state::Time;
use crate::sync::Mutex;

/// A server's identity, configuration and transport within an ensemble.
#[derive(Debug, Clone)]
pub(crate) struct QuorumPeer {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) id: ServerId,
    /// The configured membership. Stored reconfigurations take precedence.
    pub(crate) membership: Membership,
    pub(crate) timeouts: Timeouts,
    /// The session secret, shared by all members so that sessions can move between them.
    ///
    /// `None` if some members may be running Apache ZooKeeper.
    pub(crate) secret: Option<Secret>,
    /// Whether this is the first start of a member that a test has created.
    pub(crate) is_known_new: bool,
}

/// A running member's connection to its ensemble.
#[derive(Debug)]
pub(crate) struct QuorumIo {
    pub(crate) peer: QuorumPeer,
    pub(super) inbox: Arc<Inbox>,
    /// `false` on paused time, where the member also has no client port.
    has_threads: bool,
    pub(crate) is_serving: watch::Sender<bool>,
    pub(crate) membership: Mutex<Membership>,
    /// This server's line in the last configuration that listed it.
    line: Mutex<Option<MemberConfig>>,
    pub(crate) is_read_only: watch::Sender<bool>,
}

impl QuorumPeer {
    /// Starts the member's ZAB state machine.
    pub(crate) fn start_zab(
        &self,
        membership: Membership,
        mut recovered: RecoveredState,
        now: Time,
    ) -> Member {
        recovered.is_known_new = self.is_known_new;
        Member::start(
            now.since(Time::default()),
            self.id,
            membership,
            self.timeouts,
            recovered,
        )
    }

    /// Returns the 8-bit server id that is stored in the most significant byte of session ids.
    pub(crate) fn server_id(&self) -> u8 {
        // As in Apache ZooKeeper, larger ids are truncated to their low byte.
        self.id.0.to_le_bytes()[0]
    }

    /// Creates the runtime for the peer thread.
    pub(crate) fn build_runtime(&self) -> std::io::Result<Runtime> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        if self.transport.uses_sockets() {
            runtime.enable_io();
        }
        runtime.enable_time().build()
    }

    /// Joins the ensemble's network, whose tasks run on `runtime`.
    pub(crate) fn join(&self, runtime: &Handle, has_threads: bool) -> QuorumIo {
        QuorumIo {
            inbox: self.transport.join(runtime),
            has_threads,
            peer: self.clone(),
            is_serving: watch::Sender::new(false),
            membership: Mutex::new(self.membership.clone()),
            line: Mutex::new(self.membership.member(self.id).cloned()),
            is_read_only: watch::Sender::new(false),
        }
    }
}

impl QuorumIo {
    pub(crate) fn id(&self) -> ServerId {
        self.peer.id
    }

    /// Dispatches the engine's commands, other than disk jobs.
    ///
    /// The caller must hold the engine lock, so that commands are dispatched in order.
    pub(super) fn submit(&self, commands: &mut Vec<Command>, deadline: Option<Time>) {
        for state in commands.extract_if(.., |command| matches!(command, Command::Discard(_))) {
            // If no thread can be started, the state is dropped here.
            if self.has_threads {
                let _ = std::thread::Builder::new().spawn(move || drop(state));
            }
        }
        for command in &*commands {
            match command {
                Command::LogReason(reason, zxid) => {
                    tracing::info!(
                        sid = self.peer.id.0,
                        %zxid,
                        reason = reason.to_string(),
                        "entering LOOKING; starting leader election"
                    );
                }
                Command::RoleChanged(role) => self.log_role(*role),
                Command::SetMembership(membership) => self.set_membership(membership),
                _ => {}
            }
        }
        if !commands.is_empty() {
            self.peer.transport.execute(&mut commands.drain(..));
        }
        if let Some(deadline) = deadline {
            self.inbox.wake_at(deadline);
        }
    }

    /// Records a membership change, and makes the client ports follow this server's line.
    fn set_membership(&self, membership: &Membership) {
        self.membership.lock().clone_from(membership);
        let Some(line) = membership.member(self.peer.id).cloned() else {
            return;
        };
        let previous = self.line.lock().replace(line.clone());
        let has_changed = |port: &ClientPort| {
            port.address_in(&line) != previous.as_ref().and_then(|old| port.address_in(old))
        };
        let changed: Vec<_> = ClientPort::BOTH.into_iter().filter(has_changed).collect();
        // A line without client addresses leaves the ports as they are.
        if changed.is_empty() || !line.has_client_address() || !self.has_threads {
            return;
        }
        let inbox = Arc::clone(&self.inbox);
        // The lookup can block, and the caller holds the engine lock.
        let lookup = std::thread::Builder::new()
            .spawn(move || inbox.push(Incoming::PortChanges(resolve_ports(&line, &changed))));
        if let Err(error) = lookup {
            tracing::error!(%error, "failed to resolve the new client address; restart this server");
        }
    }

    /// Publishes whether the member serves clients, and logs each change.
    pub(super) fn set_serving(&self, is_serving: bool) {
        if *self.is_serving.borrow() != is_serving {
            let change = if is_serving { "started" } else { "stopped" };
            tracing::info!(sid = self.peer.id.0, "{change} serving clients");
            self.is_serving.send_replace(is_serving);
        }
    }

    /// Publishes whether the member is in read-only mode, and logs each change.
    pub(super) fn set_read_only(&self, is_read_only: bool) {
        if *self.is_read_only.borrow() != is_read_only {
            let change = if is_read_only { "entering" } else { "leaving" };
            tracing::info!(sid = self.peer.id.0, "{change} read-only mode");
            self.is_read_only.send_replace(is_read_only);
        }
    }

    fn log_role(&self, role: Role) {
        let sid = self.peer.id.0;
        match role {
            // This transition is logged with its reason when `Command::LogReason` is handled.
            Role::Looking => {}
            Role::Leading(epoch) => {
                tracing::info!(
                    sid,
                    epoch = epoch.0,
                    "entering LEADING; a quorum acknowledged NEWLEADER"
                );
            }
            Role::Following { epoch, leader } => {
                let is_observer = self.membership.lock().is_observer(self.peer.id);
                let state = if is_observer {
                    "OBSERVING"
                } else {
                    "FOLLOWING"
                };
                tracing::info!(
                    sid,
                    epoch = epoch.0,
                    leader_sid = leader.0,
                    "entering {state}; received UPTODATE"
                );
                if self.membership.lock().member(self.peer.id).is_none() {
                    tracing::info!(sid, "this server has no vote until a reconfig adds it");
                }
            }
        }
    }

    /// Leaves the ensemble and signals the peer thread to exit.
    pub(crate) fn leave(&self) {
        self.peer.transport.leave();
        self.inbox.close();
    }
}

/// Looks up the addresses of `ports` in `line`, and omits those that do not resolve. This can block.
fn resolve_ports(line: &MemberConfig, ports: &[ClientPort]) -> PortChanges {
    let mut changes = PortChanges::new();
    for &port in ports {
        let Some((host, number)) = port.address_in(line) else {
            changes.insert(port, None);
            continue;
        };
        if let Some(address) = resolve_host(host, *number) {
            changes.insert(port, Some(address));
        } else {
            tracing::error!(host, "the new host of the {port} does not resolve");
        }
    }
    changes
}
