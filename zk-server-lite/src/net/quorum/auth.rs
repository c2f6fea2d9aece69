//! Authentication of peers, on both the election and the quorum port (CVE-2018-8012).
//!
//! A connection starts with the TLS handshake, then the greeting on the election port, then the
//! SASL login. The member learns of a connection only after all three. With TLS or SASL, they run
//! on the `zk-peer-auth` thread, so that signatures and keytab reads cannot delay replication.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use zk_auth::sasl::{
    Acceptor, Initiator, Login, MAX_TOKEN_BYTES, Port, Principal, Service, Started, Users,
};
use zk_proto::jute::Encode as _;
use zk_proto::quorum::{AUTH_MAGIC, AuthPacket};

use super::streams::{PeerStream, Socket};
use super::tls::{self, PeerTls};
use crate::config::{EnsembleConfig, JAAS_KEY, QuorumSecurity, SecurityConfig, TlsMode};
use crate::net::{TLS_ALERT, TLS_HANDSHAKE_RECORD};

const IN_PROGRESS: i32 = 0;
const SUCCESS: i32 = 1;
const ERROR: i32 = -1;
/// GSSAPI needs three rounds, and DIGEST-MD5 two.
const MAX_ROUNDS: usize = 5;

/// The loaded stores and credentials for connections between members.
#[derive(Default)]
pub(crate) struct PeerAuth {
    config: QuorumSecurity,
    tls: Option<PeerTls>,
    acceptor: Option<Acceptor>,
    initiator: Option<Initiator>,
    /// The worker's runtime. Dropping the sender stops its thread.
    worker: Option<(Handle, oneshot::Sender<()>)>,
}

impl std::fmt::Debug for PeerAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config.fmt(f)
    }
}

impl PeerAuth {
    /// Reads the stores and keytabs, and starts the worker if there are any.
    pub(crate) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let config = security.quorum.clone();
        let has_tls = config.connect_with_tls || config.accept_tls != TlsMode::Off;
        let tls = has_tls.then(|| PeerTls::load(security)).transpose()?;
        let service = Service::Principal(config.service_principal.clone());
        let acceptor = (config.sasl_users.as_ref()).map(|users| Acceptor::new(users, Port::Quorum));
        let initiator =
            (config.sasl_login.as_ref()).map(|login| Initiator::new(login, Port::Quorum, service));
        let blame = |error| security.blame(JAAS_KEY, error);
        let (acceptor, initiator) = (acceptor.transpose(), initiator.transpose());
        let (acceptor, initiator) = (acceptor.map_err(blame)?, initiator.map_err(blame)?);
        if config.require_sasl && acceptor.is_none() {
            return Err(security.blame("quorum.auth.serverRequireSasl", "no users are configured"));
        }
        if has_tls || acceptor.is_some() {
            tracing::info!(
                connect_with_tls = config.connect_with_tls,
                accept_tls = ?config.accept_tls,
                log_in_with_sasl = initiator.is_some(),
                require_sasl = config.require_sasl,
                "securing the connections between members"
            );
        }
        let worker = (has_tls || acceptor.is_some() || initiator.is_some()).then(spawn_worker);
        let worker = worker.transpose();
        Ok(Self {
            worker: worker.map_err(|error| format!("failed to spawn a server thread: {error}"))?,
            config,
            tls,
            acceptor,
            initiator,
        })
    }

    /// Returns whether inbound connections may use TLS or SASL.
    pub(super) fn is_enabled(&self) -> bool {
        self.worker.is_some()
    }

    /// Runs `handshake` on the worker, if there is one. Dropping the future cancels it.
    pub(super) async fn offload<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let Some((worker, _)) = &self.worker else {
            return handshake.await;
        };
        let (mut result_tx, result_rx) = oneshot::channel();
        worker.spawn(async move {
            tokio::select! {
                biased;
                () = result_tx.closed() => {}
                result = handshake => drop(result_tx.send(result)),
            }
        });
        result_rx
            .await
            .map_err(|_| io::Error::other("the handshake panicked"))?
    }

    /// Secures an outbound connection to `host`, and sends `greeting` before the login.
    pub(super) async fn initiate(
        self: Arc<Self>,
        stream: TcpStream,
        host: String,
        greeting: BytesMut,
    ) -> io::Result<PeerStream> {
        let address = stream.peer_addr()?;
        // The ticket comes first. If this attempt were canceled while it waits for the KDC after
        // the greeting, the peer would report a member that does not log in.
        let login = match &self.initiator {
            Some(initiator) => Some(start_login(initiator, &host).await?),
            None => None,
        };
        let socket = match self.tls.as_ref().filter(|_| self.config.connect_with_tls) {
            Some(tls) => Socket::Tls(tls.connect(stream, &host).await?),
            None => Socket::Plain(stream),
        };
        let mut stream = PeerStream::new(socket, address, true);
        stream.io().write_all(&greeting).await?;
        stream.io().flush().await?;
        if let Some(login) = login {
            log_in(login, &mut stream).await.map_err(|error| {
                io::Error::other(tls::describe(&error, true).unwrap_or_else(
                    || match error.kind() {
                        io::ErrorKind::Other => error.to_string(),
                        _ => format!(
                            "the SASL login failed: {error}; check that the peer has \
                         quorum.auth.enableSasl=true and the same sslQuorum setting"
                        ),
                    },
                ))
            })?;
        }
        Ok(stream)
    }

    /// Performs the TLS handshake of an inbound connection, if it starts with one.
    pub(super) async fn accept_tls(
        &self,
        mut stream: TcpStream,
        ensemble: &EnsembleConfig,
    ) -> io::Result<PeerStream> {
        let (address, mut first) = (stream.peer_addr()?, [0]);
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_tls = first == [TLS_HANDSHAKE_RECORD];
        let socket = match (&self.tls, self.config.accept_tls) {
            (Some(tls), TlsMode::Optional | TlsMode::Required) if is_tls => {
                Socket::Tls(tls.accept(stream, ensemble).await?)
            }
            _ if is_tls => {
                return Err(rejected(
                    "the peer uses TLS, but this server does not; set portUnification=true on all \
                     members before sslQuorum=true",
                ));
            }
            (_, TlsMode::Required) => {
                // The rejection is reported whether or not the alert arrives.
                let _ = stream.write_all(&TLS_ALERT).await;
                return Err(rejected(
                    "the peer uses plaintext, but this server requires TLS; set sslQuorum=true on \
                     the peer, or portUnification=true here during the upgrade",
                ));
            }
            _ => Socket::Plain(stream),
        };
        Ok(PeerStream::new(socket, address, false))
    }

    /// Accepts the SASL login of an inbound connection, if it starts with one.
    pub(super) async fn accept_login(
        &self,
        stream: &mut PeerStream,
        ensemble: &EnsembleConfig,
    ) -> io::Result<()> {
        let Some(acceptor) = &self.acceptor else {
            return Ok(());
        };
        // A peer that does not log in may also close the connection or stay silent.
        let magic = stream.skip_prefix(&const { AUTH_MAGIC.to_be_bytes() });
        match tokio::time::timeout(ensemble.connect_timeout / 2, magic).await {
            Ok(Ok(true)) => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
            _ if self.config.require_sasl => {
                // This lets the peer log the cause. It is rejected whether or not it receives it.
                let _ = send(stream, ERROR, Some(Vec::new())).await;
                return Err(rejected(
                    "the peer did not log in with SASL; set quorum.auth.learnerRequireSasl=true on \
                     all members before quorum.auth.serverRequireSasl=true",
                ));
            }
            _ => return Ok(()),
        }
        let mut exchange = acceptor.start();
        loop {
            let (_, token) = receive_after_magic(stream).await?;
            let step = exchange.step(&token.unwrap_or_default());
            let step = step.map_err(|error| error.to_string()).and_then(|step| {
                let identity = step.identity.as_deref();
                identity.map_or(Ok(()), |name| authorize(&self.config, name, ensemble))?;
                Ok(step)
            });
            match step {
                Ok(step) if step.identity.is_some() => {
                    return send(stream, SUCCESS, step.token).await;
                }
                Ok(step) => send(stream, IN_PROGRESS, step.token).await?,
                Err(reason) => {
                    // The rejection is reported whether or not the peer receives it.
                    let _ = send(stream, ERROR, Some(Vec::new())).await;
                    return Err(rejected(format!("SASL login failed: {reason}")));
                }
            }
            expect_magic(stream).await?;
        }
    }
}

fn spawn_worker() -> io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()?;
    let (handle, (stop_tx, stop_rx)) = (runtime.handle().clone(), oneshot::channel());
    let thread = std::thread::Builder::new().name("zk-peer-auth".to_owned());
    thread.spawn(move || {
        let _ = runtime.block_on(stop_rx);
        runtime.shutdown_background();
    })?;
    Ok((handle, stop_tx))
}

fn rejected(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason.into())
}

/// Returns what to log about a failed connection, unless it merely closed or timed out.
pub(super) fn rejection_reason(error: &io::Error, is_outbound: bool) -> Option<String> {
    let is_rejection = error.kind() == io::ErrorKind::PermissionDenied;
    tls::describe(error, is_outbound).or_else(|| is_rejection.then(|| error.to_string()))
}

/// Explains a frame that is really the start of a TLS alert or of a SASL packet.
pub(super) fn explain_invalid_frame(bytes: &[u8]) -> Option<io::Error> {
    if bytes.starts_with(&TLS_ALERT[..2]) {
        Some(rejected("the peer requires TLS; set sslQuorum=true here"))
    } else if bytes.starts_with(&[&AUTH_MAGIC.to_be_bytes()[..], &ERROR.to_be_bytes()].concat()) {
        Some(rejected(
            "the peer requires a SASL login; set quorum.auth.enableSasl=true and \
             quorum.auth.learnerRequireSasl=true here",
        ))
    } else if bytes.starts_with(&AUTH_MAGIC.to_be_bytes()[..4]) {
        Some(rejected(
            "the peer logs in with SASL, but this server does not accept it; set \
             quorum.auth.enableSasl=true on all members before quorum.auth.learnerRequireSasl=true",
        ))
    } else {
        None
    }
}

/// Checks that a Kerberos principal belongs to a member.
///
/// Any user of the realm can get a ticket for the members' service. A member's principal must name
/// a configured host (CVE-2023-44981), and have the name and realm of one of this server's own.
fn authorize(config: &QuorumSecurity, name: &str, ensemble: &EnsembleConfig) -> Result<(), String> {
    let Some(Users::Kerberos(acceptor)) = &config.sasl_users else {
        return Ok(());
    };
    let learner = match &config.sasl_login {
        Some(Login::Kerberos(learner)) => learner.principal.as_deref(),
        _ => None,
    };
    let own = [
        learner,
        acceptor.principal.as_deref(),
        Some(&config.service_principal),
    ];
    let mut own = own.into_iter().flatten().filter_map(Principal::parse);
    // The built-in service principal has no realm, and must not admit the default realm by itself.
    let realm = own
        .clone()
        .find_map(|own| own.realm.map(str::to_owned))
        .or_else(default_realm);
    let is_member = |host: &str| {
        let mut members = ensemble.membership.members();
        members.any(|member| member.host.eq_ignore_ascii_case(host))
    };
    let problem = match Principal::parse(name) {
        Some(peer) if !peer.host.is_some_and(is_member) => {
            "does not name the host of a server.N line"
        }
        Some(peer)
            if own.any(|own| {
                own.name == peer.name && own.realm.or(realm.as_deref()) == peer.realm
            }) =>
        {
            return Ok(());
        }
        _ => "differs from this server's principals in its service name or realm",
    };
    Err(format!(
        "the principal {name:?} {problem}; give each member a principal NAME/HOST@REALM"
    ))
}

fn default_realm() -> Option<String> {
    cfg_select! {
        feature = "kerberos" => zk_auth::sasl::Rules::default_realm(),
        _ => None,
    }
}

async fn start_login(initiator: &Initiator, host: &str) -> io::Result<Started> {
    let (started_tx, started_rx) = oneshot::channel();
    initiator.start(host, |started| drop(started_tx.send(started)));
    let started = started_rx.await.map_err(io::Error::other)?;
    started.map_err(io::Error::other)
}

async fn log_in((mut exchange, mut token): Started, stream: &mut PeerStream) -> io::Result<()> {
    for _ in 0..MAX_ROUNDS {
        send(stream, IN_PROGRESS, Some(token)).await?;
        expect_magic(stream).await?;
        let (status, reply) = receive_after_magic(stream).await?;
        if status == ERROR {
            return Err(io::Error::other(
                "the peer rejected the SASL login; compare the QuorumLearner section here with its \
                 QuorumServer section, and see its log",
            ));
        }
        // The status alone proves nothing: the mechanism must have authenticated the peer too.
        match (
            status,
            exchange.step(reply.as_deref()).map_err(io::Error::other)?,
        ) {
            (IN_PROGRESS, Some(next)) => token = next,
            (SUCCESS, None) => return Ok(()),
            _ => break,
        }
    }
    Err(io::Error::other(
        "the peer ended the SASL login without proving its identity",
    ))
}

async fn send(stream: &mut PeerStream, status: i32, token: Option<Vec<u8>>) -> io::Result<()> {
    let (magic, token, mut out) = (AUTH_MAGIC, token.map(Bytes::from), BytesMut::new());
    AuthPacket {
        magic,
        status,
        token,
    }
    .encode(&mut out);
    stream.io().write_all(&out).await?;
    stream.io().flush().await
}

async fn expect_magic(stream: &mut PeerStream) -> io::Result<()> {
    if stream
        .skip_prefix(&const { AUTH_MAGIC.to_be_bytes() })
        .await?
    {
        Ok(())
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "expected a SASL packet",
        ))
    }
}

/// Reads the status and token of an [`AuthPacket`], and nothing beyond it.
async fn receive_after_magic(stream: &mut PeerStream) -> io::Result<(i32, Option<Vec<u8>>)> {
    let (status, len) = (stream.io().read_i32().await?, stream.io().read_i32().await?);
    let mut token = match usize::try_from(len) {
        Err(_) => return Ok((status, None)),
        Ok(len) if len <= MAX_TOKEN_BYTES => vec![0; len],
        Ok(len) => {
            return Err(rejected(format!(
                "the peer's SASL token of {len} bytes is too large"
            )));
        }
    };
    stream.io().read_exact(&mut token).await?;
    Ok((status, Some(token)))
}
