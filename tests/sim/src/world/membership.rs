//! The configuration of each member, which differs between members during a rollout or a
//! reconfiguration.

use zk_proto::session::ReconfigRequest;
use zk_zab::{Membership, QuorumConfig};

use super::{Host, MemberIndex, World};

/// The `server.N` lines of one member. The voters have the lowest indices, followed by the
/// observers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) voters: usize,
    pub(crate) observers: usize,
}

impl Layout {
    pub(crate) fn len(self) -> usize {
        self.voters + self.observers
    }

    /// Returns the role in the line of `member`, or `None` if it has no line.
    pub(crate) fn role(self, member: usize) -> Option<&'static str> {
        let role = if member < self.voters {
            "participant"
        } else {
            "observer"
        };
        (member < self.len()).then_some(role)
    }

    pub(crate) fn quorum_config(self) -> QuorumConfig {
        let roles = (0..).map_while(|member| self.role(member));
        let lines: Vec<_> = roles
            .enumerate()
            .map(|(member, role)| server_line(member, role, 0))
            .collect();
        lines.join("\n").parse().expect("the lines are valid")
    }
}

/// Returns the line of `member`. The simulated network ignores ports, but the protocol does not.
pub(crate) fn server_line(member: usize, role: &str, port_offset: u16) -> String {
    let (id, port) = (member + 1, 2888 + port_offset);
    format!("server.{id}=zk{id}:{port}:3888:{role};2181")
}

impl World {
    /// Adds a host with an empty disk. It does not start until it is [configured](Self::configure).
    pub(crate) fn add_host(&mut self) {
        self.hosts.push(Host::new(self.hosts.len(), None));
        self.recorder.logs.add_member();
    }

    /// Sets the configuration for the next start of `member`. With `None`, it never starts again.
    pub(crate) fn configure(&mut self, member: usize, config: Option<Layout>) {
        self.recorder.trace(self.now, || {
            format!("member {member} is configured with {config:?}")
        });
        self.hosts[member].config = config.map(|layout| layout.quorum_config().into());
    }

    /// Starts a new host that lists the first `voters` members and itself, as a joiner does.
    pub(crate) fn start_joiner(&mut self, voters: usize) {
        let member = self.hosts.len();
        self.add_host();
        let lines = (0..voters)
            .chain([member])
            .map(|member| server_line(member, "participant", 0) + "\n");
        let config: QuorumConfig = lines
            .collect::<String>()
            .parse()
            .expect("the lines are valid");
        self.hosts[member].config = Some(config.into());
        self.start(member);
    }

    /// Returns the membership that `member` had when it last ran.
    pub(crate) fn membership(&self, member: usize) -> Option<&Membership> {
        self.hosts[member].membership.as_ref()
    }

    /// Returns whether one of two members would connect to the other's election port.
    pub(super) fn are_peers(&self, one: MemberIndex, other: MemberIndex) -> bool {
        let lists = |a: usize, b: usize| {
            self.membership(a)
                .is_some_and(|it| it.member(self.hosts[b].id).is_some())
        };
        !self.reconfig_enabled || lists(one, other) || lists(other, one)
    }

    pub(super) fn on_membership(&mut self, member: MemberIndex, membership: Membership) {
        let others = (0..self.members()).filter(|other| !self.are_peers(member, *other));
        let others: Vec<_> = others.collect();
        self.hosts[member].membership = Some(membership);
        for other in others {
            self.connect_election(member, other);
        }
    }

    /// Submits a reconfiguration to `leader`, and returns whether it was proposed.
    pub(crate) fn reconfigure(&mut self, leader: usize, request: &ReconfigRequest<'_>) -> bool {
        let (now, wall_ms) = (self.now, self.wall_ms());
        let host = &mut self.hosts[leader];
        let Some(running) = host.running.as_mut().filter(|_| host.paused_until <= now) else {
            return false;
        };
        let result = running.engine.reconfigure(request, now, wall_ms);
        (self.recorder).trace(now, || {
            format!("member {leader} receives {request:?}: {result:?}")
        });
        self.drain(leader);
        result.is_ok()
    }

    /// Returns whether `member` is meant to be running.
    pub(crate) fn is_configured(&self, member: usize) -> bool {
        self.hosts[member].config.is_some()
    }
}
