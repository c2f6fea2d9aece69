//! What can be held: whatever a guard holds, and what belongs to the session.

use std::time::Duration;

use zk_client::{Client, QuorumHeartbeat, SessionId, StateChanges};
use zk_recipes::{Guard, HoldState, HoldStateChanges, LossReason};

/// How long a release may take. What is not released by then goes with the session, at the end of the process.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Something that is held: a guard, or a node of the session.
pub(crate) trait Held {
    /// Each path with its token, in the order in which they were acquired; none if the work needs no token.
    fn tokens(&self) -> Vec<(String, u64)>;
    /// The session in which others wait for this.
    fn contender_session(&self) -> Option<SessionId> {
        None
    }
    /// For how much longer nobody else can have it, if no server answers any more.
    fn safe_for(&self) -> Duration;
    fn state(&self) -> HoldState;
    /// Waits for another state. Nothing is lost if this is dropped.
    async fn changed(&mut self);
    async fn release(self);
}

/// What a guard holds.
pub(crate) struct GuardHold {
    paths: Vec<String>,
    guard: Guard,
    changes: HoldStateChanges,
}

impl GuardHold {
    /// Of one guard for all these paths, in the order in which they were acquired.
    pub(crate) fn new(guard: Guard, paths: &[&str]) -> Self {
        Self {
            paths: paths.iter().map(|path| (*path).to_owned()).collect(),
            changes: guard.state_changes(),
            guard,
        }
    }
}

impl Held for GuardHold {
    fn tokens(&self) -> Vec<(String, u64)> {
        if let [path] = &self.paths[..] {
            // Several leases of one semaphore have one token for their user.
            return vec![(path.clone(), self.guard.fencing_token().get())];
        }
        let tokens = self.guard.fencing_tokens();
        assert_eq!(tokens.len(), self.paths.len(), "a token for each lock");
        let tokens = tokens.into_iter().map(|token| token.get());
        self.paths.iter().cloned().zip(tokens).collect()
    }

    fn contender_session(&self) -> Option<SessionId> {
        Some(self.guard.session_id())
    }

    fn safe_for(&self) -> Duration {
        self.guard.client().safe_for()
    }

    fn state(&self) -> HoldState {
        self.guard.state()
    }

    async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            // After the last state there is no news.
            std::future::pending().await
        }
    }

    async fn release(self) {
        // An error says that it goes with the session, which ends after this.
        drop(tokio::time::timeout(RELEASE_TIMEOUT, self.guard.release()).await);
    }
}

/// What is there for as long as the session: whoever ends it otherwise means it.
pub(crate) struct SessionHold {
    client: Client,
    changes: StateChanges,
    session_id: SessionId,
    tokens: Vec<(String, u64)>,
    _heartbeat: QuorumHeartbeat,
}

impl SessionHold {
    /// Waits until a quorum has confirmed the session, or it has ended.
    pub(crate) async fn new(
        client: &Client,
        session_id: SessionId,
        tokens: Vec<(String, u64)>,
    ) -> Self {
        let heartbeat = client.quorum_heartbeat();
        client.wait_until_safe(session_id).await;
        Self {
            _heartbeat: heartbeat,
            changes: client.state_changes(),
            client: client.clone(),
            session_id,
            tokens,
        }
    }
}

impl Held for SessionHold {
    fn tokens(&self) -> Vec<(String, u64)> {
        self.tokens.clone()
    }

    fn safe_for(&self) -> Duration {
        self.client.safe_for()
    }

    fn state(&self) -> HoldState {
        let state = self.client.state();
        match state.session_id() {
            Some(current) if current == self.session_id => match state.is_connected() {
                true => HoldState::Held,
                false => HoldState::Suspended,
            },
            _ => HoldState::Lost(LossReason::SessionEnded),
        }
    }

    async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            std::future::pending().await
        }
    }

    /// The end of the session does that.
    async fn release(self) {}
}
