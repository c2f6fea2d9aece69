//! The identity and transport of an ensemble member, from its `zoo.cfg`.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use zk_auth::tls::ClientAuth;
use zk_zab::Timeouts;

use super::StartError;
use crate::config::{ClientPorts, EnsembleConfig, ServerConfig, TlsMode, without_redundant_zone};
use crate::net::quorum::{PeerAuth, TcpTransport, TransportConfig, shared_settings};
use crate::runtime::quorum_peer::QuorumPeer;

/// Transactions from the leader are always accepted up to this size, even if the local
/// `jute.maxbuffer` is smaller.
const MIN_PEER_TXN_LIMIT_BYTES: usize = 64 << 20;

/// Creates a peer that communicates with the other members over TCP, and warns about risky
/// settings.
pub(super) fn tcp_peer(
    server: &ServerConfig,
    config: &EnsembleConfig,
) -> Result<QuorumPeer, StartError> {
    let invalid = |reason: String| {
        StartError::system("join the ensemble")(io::Error::new(io::ErrorKind::InvalidInput, reason))
    };
    if server.data_dir.is_none() {
        let reason = "an ensemble member needs a data directory to persist its epochs and zxids; \
            set dataDir";
        return Err(invalid(reason.to_owned()));
    }
    let quorum = &config.membership.committed;
    let voters = quorum.voters().count();
    // A joiner lists one voter more than the ensemble has.
    let may_be_joiner = config.membership.reconfig_enabled && quorum.version().0 == 0;
    if voters.is_multiple_of(2) && !quorum.is_hierarchical() && !may_be_joiner {
        tracing::warn!(
            "{voters} voters tolerate no more failures than one voter fewer; use an odd number"
        );
    }
    if i64::from(server.min_timeout_ms()) < 2 * i64::from(server.tick_ms) {
        tracing::warn!(
            min_session_timeout_ms = server.min_timeout_ms(),
            tick_ms = server.tick_ms,
            "minSessionTimeout is less than two ticks; with a timeout this short, a partitioned \
             client may still be using a lock after another client has acquired it"
        );
    }
    if config.membership.reconfig_enabled
        && let Some(member) =
            (config.membership.members()).find(|member| member.has_wildcard_host())
    {
        tracing::warn!(
            "server.{} has a wildcard host, which reconfigEnabled=true sends to the other members; \
             unless they all run on one machine, use the real host and quorumListenOnAllIPs=true",
            member.id
        );
    }
    if config.local.secure_client_address.is_some() && ClientPorts::of(server).secure.is_none() {
        tracing::warn!(
            "server.{} has a secure client address, on which this server does not listen; set \
             ssl.keyStore.location and ssl.trustStore.location",
            config.local.id
        );
    }
    if config.session_secret.is_none() {
        tracing::warn!(
            "zkServerLite.sessionSecret is not set, so any client can derive a session's password \
             from its id and hijack the session. Unless a member runs Apache ZooKeeper, set the same \
             secret (at least 16 characters) on every member. Doing so ends existing sessions"
        );
    }
    let peers = &server.security.quorum;
    let requires_certificate =
        peers.accept_tls == TlsMode::Required && peers.tls.client_auth == ClientAuth::Need;
    if !requires_certificate
        && !peers.require_sasl
        && (peers.accept_tls != TlsMode::Off || peers.sasl_users.is_some())
    {
        tracing::warn!(
            "the election and quorum ports still admit unauthenticated peers; finish the upgrade \
             with portUnification=false and ssl.quorum.clientAuth=need, or with \
             quorum.auth.serverRequireSasl=true"
        );
    }
    let transport_config = TransportConfig {
        ensemble: config.clone(),
        auth: Arc::new(PeerAuth::load(&server.security).map_err(StartError::Security)?),
        settings: shared_settings(server, config),
        // Allow transactions above the local limit, because other members may be configured with a
        // higher one.
        max_txn_bytes: (server.max_txn_bytes().saturating_mul(2)).max(MIN_PEER_TXN_LIMIT_BYTES),
    };
    Ok(QuorumPeer {
        transport: Arc::new(TcpTransport::new(transport_config)),
        id: config.local.id,
        membership: config.membership.clone(),
        timeouts: Timeouts {
            tick_time: Duration::from_millis(server.tick_ms.into()),
            init_limit: config.init_limit,
            sync_limit: config.sync_limit,
            peer_timeout: Some(config.peer_timeout),
            max_epoch_wait: config.max_epoch_wait,
        },
        secret: config.session_secret.clone(),
        is_known_new: false,
    })
}

/// Resolves every member's host and warns about addresses that cannot work. This can block for
/// long.
pub(super) fn check_addresses(config: &EnsembleConfig) {
    let (mut own_loopback, mut has_remote_peer) = (None, false);
    for member in config.membership.members() {
        let (id, host) = (member.id, &*member.host);
        let ips: Vec<IpAddr> = match (without_redundant_zone(host), 0).to_socket_addrs() {
            Ok(addresses) => addresses.map(|address| address.ip()).collect(),
            Err(error) => {
                tracing::warn!(%error, "the host {host} of server.{id} does not resolve yet");
                continue;
            }
        };
        match (id == config.local.id, ips.iter().any(IpAddr::is_loopback)) {
            (true, true) => own_loopback = Some(host),
            (false, false) => has_remote_peer = true,
            _ => {}
        }
    }
    if let Some(host) = own_loopback.filter(|_| has_remote_peer && !config.listen_on_all_ips) {
        tracing::warn!(
            "this server's host {host} resolves to a loopback address, which its peers cannot \
             reach; correct /etc/hosts or set quorumListenOnAllIPs=true"
        );
    }
}
