//! Log messages that explain why peers cannot reach or work with each other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::time::Instant;
use zk_proto::SessionId;
use zk_proto::quorum::{InitialMessage, ServerId};

use super::announced_address;
use crate::config::{EnsembleConfig, ServerConfig};
use crate::state::session::password;

/// How long a member is without a leader before it reports its peers' state.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The start of a comment that precedes the configuration text in the first notification on each
/// connection. Apache ZooKeeper parses that text as Java properties, so it skips the comment.
const SETTINGS_PREFIX: &str = "#zk-server ";

/// The state of each peer, which a member reports periodically while it has no leader.
#[derive(Debug, Default)]
pub(super) struct PeerReport {
    /// Why each disconnected peer is unreachable.
    pub(super) problems: BTreeMap<ServerId, String>,
    /// Why the last attempt to connect to a leader's quorum port failed, if it did.
    pub(super) leader_problem: Option<String>,
    pub(super) next_at: Option<Instant>,
}

impl PeerReport {
    pub(super) fn set_has_leader(&mut self, has_leader: bool) {
        self.next_at = (!has_leader).then(|| Instant::now() + FIRST_REPORT_DELAY);
    }

    pub(super) fn log_if_due(&mut self, config: &EnsembleConfig) {
        if self.next_at.is_none_or(|at| Instant::now() < at) {
            return;
        }
        self.next_at = Some(Instant::now() + REPORT_INTERVAL);
        let peers = config
            .membership
            .members()
            .filter(|peer| peer.id != config.local.id);
        let peers = peers.map(|peer| {
            let problem = self.problems.get(&peer.id);
            let state = problem.map_or("connected", String::as_str);
            format!("server.{} at {}: {state}", peer.id, peer.election_address())
        });
        let peers = peers.chain(self.leader_problem.take());
        tracing::warn!(
            sid = config.local.id.0,
            "not serving read-write clients until a quorum of voters has elected a leader and this \
             server has synced with it; {}",
            peers.collect::<Vec<_>>().join("; ")
        );
    }
}

/// Returns the misconfiguration that an inbound election port handshake points to, if any.
pub(super) fn check_handshake(
    config: &EnsembleConfig,
    handshake: &InitialMessage,
) -> Option<String> {
    let sid = handshake.sid;
    if sid == config.local.id {
        return Some(format!(
            "a server with this server's id {sid} connected; check that each host has a different \
             myid, and that no other server.N line points to this server"
        ));
    }
    let Some(peer) = config.member(sid) else {
        // With reconfiguration, every joiner connects before it is added.
        return (!config.membership.reconfig_enabled).then(|| format!(
            "server {sid} has no server.N line here, so it cannot vote; if it is a new member, add \
             the line and restart this server"
        ));
    };
    let (host, port) = announced_address(handshake)?;
    let mut others = config
        .membership
        .members()
        .filter(|other| other.id != peer.id);
    let problem = match others.find(|other| other.host == host && other.election_port == port) {
        Some(other) => format!("that is the address of server.{}", other.id),
        None if port == peer.election_port => return None,
        None if port == peer.quorum_port => "the quorum and election ports are swapped".to_owned(),
        None => "the ports differ".to_owned(),
    };
    Some(format!(
        "server {sid} announces the election address {}, but server.{sid} here has {}: \
         {problem}; unless a proxy is in between, give all members the same server.N lines",
        zk_zab::join_host(&host, port),
        peer.election_address()
    ))
}

/// Returns the comment that lists the settings that all members must share.
pub(crate) fn shared_settings(config: &ServerConfig, ensemble: &EnsembleConfig) -> Bytes {
    // No session has id 0, so this fingerprint reveals nothing about a real password.
    let [high, low, ..] = password::derive(ensemble.session_secret.as_ref(), SessionId(0));
    let text = format!(
        "{SETTINGS_PREFIX}tickTime={} extendedTypesEnabled={} \
         zkServerLite.sessionSecret(fingerprint)={high:02x}{low:02x} forceSync={} skipACL={} \
         enforceQuota={} jute.maxbuffer={} znode.container.maxNeverUsedIntervalMs={}\n",
        config.tick_ms,
        config.extended_types,
        if config.force_sync { "yes" } else { "no" },
        if config.skip_acl { "yes" } else { "no" },
        config.enforce_quota,
        config.jute_max_buffer,
        config.container_max_never_used.as_millis(),
    );
    text.into()
}

/// Removes a peer's [`shared_settings`] from `config`, and logs those that differ from `own`.
pub(super) fn check_settings(peer: ServerId, own: &[u8], config: &mut Bytes) {
    let end = config.iter().position(|byte| *byte == b'\n');
    let Some(end) = end.filter(|_| config.starts_with(SETTINGS_PREFIX.as_bytes())) else {
        return;
    };
    let (own, theirs) = (
        String::from_utf8_lossy(own),
        String::from_utf8_lossy(&config[..end]),
    );
    for (own, theirs) in own.split_whitespace().zip(theirs.split_whitespace()) {
        if own != theirs {
            tracing::warn!(
                peer_sid = peer.0,
                "server {peer} has {theirs:?}, but this server has {own:?}; give all members the \
                 same value"
            );
        }
    }
    config.advance(end + 1);
}
