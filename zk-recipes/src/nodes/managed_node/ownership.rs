//! Decides what to do about the node that exists at the path. This module performs no I/O.

use std::time::Duration;

use zk_client::{SessionId, Stat};

/// The kind of a [`ManagedNode`](super::ManagedNode), which determines when the node is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    /// Deleted when the session ends, or when the handle is closed or dropped.
    Ephemeral,
    /// Deleted when the handle is closed or dropped.
    Persistent,
    /// Deleted when the handle is [closed](super::ManagedNode::close), but not when it is dropped.
    #[cfg_attr(
        not(feature = "discovery"),
        expect(dead_code, reason = "only service discovery creates permanent nodes")
    )]
    Permanent,
    /// Kept alive while the handle exists. After the handle is closed or dropped, or the process
    /// exits, the node expires when this TTL elapses.
    Ttl(Duration),
}

/// The next action to take, based on the node that currently exists at the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Keep,
    /// Delete and re-create the node in one transaction.
    Replace,
    /// Wait for the existing node to be deleted, because it belongs to another client.
    Yield,
    /// Wait for the existing node to be deleted. It is a different kind of node, so replacing it
    /// could destroy data.
    Conflict,
}

/// The state used to decide whether an existing node was created by this client.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The ids of this client's sessions that may own the existing node.
    pub(super) sessions: Vec<SessionId>,
    /// Whether another client's node may be replaced. This ends once our node has been created.
    take_over: bool,
}

impl Ownership {
    pub(super) fn new(take_over: bool) -> Self {
        Self {
            sessions: Vec::new(),
            take_over,
        }
    }

    pub(super) fn decide(
        &self,
        kind: NodeKind,
        session: SessionId,
        found: Option<&Stat>,
    ) -> Action {
        let Some(owner) = found.map(|stat| stat.ephemeral_owner) else {
            return Action::Create;
        };
        match (kind, owner) {
            (NodeKind::Ephemeral, SessionId(0)) => Action::Conflict,
            (NodeKind::Ephemeral, owner) if owner == session => Action::Keep,
            (NodeKind::Ephemeral, owner) if self.take_over || self.sessions.contains(&owner) => {
                Action::Replace
            }
            (NodeKind::Ephemeral, _) => Action::Yield,
            (_, SessionId(0)) => Action::Keep,
            _ => Action::Conflict,
        }
    }

    /// Records that a create is about to be sent in `session`.
    pub(super) fn record_attempt(&mut self, session: SessionId) {
        if !self.sessions.contains(&session) {
            self.sessions.push(session);
        }
    }

    /// Records that the node exists in `session`, and forgets all earlier sessions.
    pub(super) fn confirm(&mut self, session: SessionId) {
        self.sessions = vec![session];
        self.take_over = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_SESSION: SessionId = SessionId(1);
    const CURRENT_SESSION: SessionId = SessionId(2);
    const OTHER_SESSION: SessionId = SessionId(3);

    fn stat_owned_by(owner: SessionId) -> Option<Stat> {
        Some(Stat {
            ephemeral_owner: owner,
            ..Stat::default()
        })
    }

    #[test]
    fn node_owned_by_another_client_is_replaced_only_on_request_at_startup() {
        let mut ownership = Ownership::default();
        let decide = |ownership: &Ownership, owner| {
            ownership.decide(
                NodeKind::Ephemeral,
                CURRENT_SESSION,
                stat_owned_by(owner).as_ref(),
            )
        };
        assert_eq!(
            ownership.decide(NodeKind::Ephemeral, CURRENT_SESSION, None),
            Action::Create
        );
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Yield);
        ownership.take_over = true;
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        ownership.record_attempt(OLD_SESSION);
        ownership.confirm(OLD_SESSION);
        assert_eq!(decide(&ownership, CURRENT_SESSION), Action::Keep);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Yield);
        // If a session ends before its create is acknowledged, the next session still recognizes
        // the node.
        ownership.record_attempt(OTHER_SESSION);
        assert_eq!(decide(&ownership, OTHER_SESSION), Action::Replace);
        assert_eq!(decide(&ownership, OLD_SESSION), Action::Replace);
    }

    #[test]
    fn existing_node_of_different_kind_causes_conflict() {
        let (no_owner, ownership) = (SessionId(0), Ownership::default());
        for (kind, owner, expected) in [
            (NodeKind::Ephemeral, no_owner, Action::Conflict),
            (NodeKind::Persistent, no_owner, Action::Keep),
            (NodeKind::Persistent, OTHER_SESSION, Action::Conflict),
            (
                NodeKind::Ttl(Duration::from_secs(1)),
                no_owner,
                Action::Keep,
            ),
            (
                NodeKind::Ttl(Duration::from_secs(1)),
                CURRENT_SESSION,
                Action::Conflict,
            ),
        ] {
            let action = ownership.decide(kind, CURRENT_SESSION, stat_owned_by(owner).as_ref());
            assert_eq!(action, expected, "{kind:?} {owner}");
        }
    }
}
