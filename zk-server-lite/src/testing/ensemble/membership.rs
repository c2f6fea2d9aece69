//! Membership changes of an in-process ensemble.

use zk_proto::quorum::ServerId;
use zk_proto::session::ReconfigRequest;
use zk_zab::{MemberConfig, Membership, ReconfigError, Role};

use super::{ZkEnsemble, find_leader, is_led_by};
use crate::server::StartError;
use crate::testing::memory_transport::server_id;

/// The error returned when a member cannot be added to or removed from a [`ZkEnsemble`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The ensemble was built without
    /// [`reconfig_enabled`](super::ZkEnsembleBuilder::reconfig_enabled).
    #[error("the ensemble is static; build it with `ZkEnsemble::builder().reconfig_enabled()`")]
    Disabled,
    /// The new member failed to start. The configuration has not changed.
    #[error("failed to start the new member: {0}")]
    Start(StartError),
    /// The leader rejected the change. The configuration has not changed.
    #[error("the leader rejected the membership change: {0}")]
    Rejected(ReconfigError),
}

impl From<StartError> for MembershipError {
    fn from(error: StartError) -> Self {
        Self::Start(error)
    }
}

impl From<ReconfigError> for MembershipError {
    fn from(error: ReconfigError) -> Self {
        Self::Rejected(error)
    }
}

impl ZkEnsemble {
    /// Starts a new member, adds it as a voter with a reconfiguration, and returns its index.
    ///
    /// Like [`wait_until_serving`](Self::wait_until_serving), this waits for every running member,
    /// both before and after the change. The new member is on the leader's side of any partition.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::ZkEnsemble;
    /// let mut ensemble = ZkEnsemble::builder().reconfig_enabled().start().await?;
    ///
    /// // Replace the leader.
    /// let leader = ensemble.wait_for_leader().await;
    /// assert_eq!(ensemble.add_member().await?, 3);
    /// ensemble.remove_member(leader).await?;
    /// assert_ne!(ensemble.wait_for_leader().await, leader);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns an error if reconfiguration is not enabled, the member fails to start, or too many
    /// voters are stopped.
    ///
    /// # Panics
    ///
    /// Panics if the ensemble has already had 255 members.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. If the future is dropped, the new member may run without being a voter.
    pub async fn add_member(&mut self) -> Result<usize, MembershipError> {
        self.add(false).await
    }

    /// Like [`add_member`](Self::add_member), but adds an observer.
    ///
    /// # Errors
    ///
    /// See [`add_member`](Self::add_member).
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. See [`add_member`](Self::add_member).
    pub async fn add_observer(&mut self) -> Result<usize, MembershipError> {
        self.add(true).await
    }

    /// Removes a member with a reconfiguration, and then [kills](Self::kill) it.
    ///
    /// The member may be the leader, and may be stopped, paused or partitioned. This waits for every
    /// other running member. They keep their indices.
    ///
    /// # Errors
    ///
    /// Returns an error if reconfiguration is not enabled, or if the remaining voters that are
    /// running would not be a quorum.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. If the future is dropped, the member may or may not have been removed.
    pub async fn remove_member(&mut self, member: usize) -> Result<(), MembershipError> {
        self.assert_member_exists(member);
        self.set_line(server_id(member), None).await?;
        self.members[member].is_listed = false;
        self.kill(member).await;
        Ok(())
    }

    async fn add(&mut self, is_observer: bool) -> Result<usize, MembershipError> {
        let (leader, _, membership) = self.wait_until_stable(None).await?;
        let index = self.members.len();
        let (line, port) = self.reserve(index, is_observer)?;
        self.transport.place_beside(index, leader);
        let is_new = !self.template.has_data(index);
        self.start_next(membership, port, is_new).await?;
        if let Err(error) = self.set_line(line.id, Some(&line)).await {
            self.members[index].is_listed = false;
            self.kill(index).await;
            return Err(error);
        }
        Ok(index)
    }

    /// Reconfigures the ensemble until server `id` has `line`. A leader change can lose an attempt.
    async fn set_line(
        &self,
        id: ServerId,
        line: Option<&MemberConfig>,
    ) -> Result<(), MembershipError> {
        let leaving = line.is_none().then_some(id);
        loop {
            let (leader, role, Membership { committed, .. }) =
                self.wait_until_stable(leaving).await?;
            if committed.member(id) == line {
                return Ok(());
            }
            let members = committed
                .members()
                .iter()
                .filter(|member| member.id != id)
                .chain(line);
            let members: Vec<_> = members
                .map(|member| format!("server.{}={member}", member.id))
                .collect();
            let members = members.join(",");
            let request = ReconfigRequest {
                new_members: members.as_str().into(),
                cur_config_id: committed.version().0,
                ..ReconfigRequest::default()
            };
            let shared = self.member(leader).ok_or(ReconfigError::NoQuorum)?.shared();
            let version = shared.with_engine(|engine, now| {
                engine.reconfigure(&request, now, shared.clock.wall_ms())
            });
            let version = version.unwrap_or(Err(ReconfigError::NoQuorum))?;
            let is_decided = |roles: &[Role]| {
                let committed = self.transport.membership(leader)?.committed.version();
                let is_deposed = roles[leader] != role || find_leader(roles) != Some(leader);
                (committed >= version || is_deposed).then_some(())
            };
            self.transport.wait_for(is_decided).await;
        }
    }

    /// Waits until all running members but `leaving` have the same leader and configuration.
    /// Returns the leader's index, role and membership.
    async fn wait_until_stable(
        &self,
        leaving: Option<ServerId>,
    ) -> Result<(usize, Role, Membership), MembershipError> {
        if !self.template.reconfig_enabled {
            return Err(MembershipError::Disabled);
        }
        let is_stable = |roles: &[Role]| {
            let leader = find_leader(roles)?;
            let (id, membership) = (server_id(leader), self.transport.membership(leader)?);
            let agrees = |index: usize| {
                is_led_by(roles, index, leader)
                    && self.transport.membership(index).as_ref() == Some(&membership)
            };
            let mut running = (0..self.len()).filter(|index| {
                self.member(*index).is_some() && Some(server_id(*index)) != leaving
            });
            let is_stable = membership.pending.is_none()
                && membership.committed.can_lead(id)
                && running.all(agrees);
            is_stable.then_some((leader, roles[leader], membership))
        };
        Ok(self.transport.wait_for(is_stable).await)
    }
}
