//! TLS handshakes and SASL logins on the client ports.
//!
//! The poller keeps doing all socket I/O. Steps that sign, verify or read files run on the
//! `zk-auth` thread, so that they cannot delay established connections. A connection has at most
//! one step queued, and is not read until that step has finished.

use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tokio::time::Instant;
use zk_auth::sasl::{Acceptor, Port, SaslError, ServerExchange, ServerStep};
use zk_proto::OpCode;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{AuthPacket, RequestHeader, SaslRequest};

use super::principals::PrincipalMapper;
use crate::config::{JAAS_KEY, SecurityConfig};
use crate::runtime::conn_handle::ConnHandle;
use crate::runtime::disconnect_reason::DisconnectReason;
use crate::runtime::handshake::{HandshakeStep, Progress};
use crate::runtime::login_throttle::LoginThrottle;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;
use crate::runtime::tls::{TlsAcceptor, TlsSession};
use crate::sync::Mutex;

/// How long a TLS handshake must have taken before a new one may evict it.
const STALLED_HANDSHAKE_AGE: Duration = Duration::from_secs(1);

/// How long a throttled login waits. Even the shortest default session outlasts it.
pub(super) const LOGIN_DELAY: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

/// The loaded stores and credentials of the client ports.
#[derive(Debug)]
pub(crate) struct Authenticator {
    tls: Option<TlsAcceptor>,
    sasl: Option<(Acceptor, PrincipalMapper)>,
    jobs: mpsc::Sender<Job>,
    throttle: Mutex<LoginThrottle>,
}

/// The queue of the `zk-auth` thread.
#[derive(Debug)]
pub(crate) struct AuthWorker(mpsc::Receiver<Job>);

impl AuthWorker {
    /// Runs jobs until the poller exits.
    pub(crate) fn run(self) {
        self.0.into_iter().for_each(|job| job());
    }
}

impl Authenticator {
    /// Reads the stores and keytabs. Also returns the worker, if any step needs one.
    pub(crate) fn load(config: &SecurityConfig) -> Result<(Self, Option<AuthWorker>), String> {
        let tls = if config.has_client_tls() {
            Some(TlsAcceptor::load(config)?)
        } else if config.may_gain_secure_port {
            // No port needs the stores yet, so a mistake in them does not prevent startup.
            TlsAcceptor::load(config)
                .inspect_err(|error| tracing::warn!("{error}; a secure client port could not open"))
                .ok()
        } else {
            None
        };
        let sasl = config.sasl_users.as_ref().map(|users| {
            let acceptor = Acceptor::new(users, Port::Client);
            let acceptor = acceptor.map_err(|error| config.blame(JAAS_KEY, error))?;
            Ok::<_, String>((acceptor, PrincipalMapper::new(config)?))
        });
        let sasl = sasl.transpose()?;
        let (jobs, queue) = mpsc::channel();
        let needs_worker = tls.is_some() || sasl.as_ref().is_some_and(|(sasl, _)| sasl.may_block());
        Ok((
            Self {
                tls,
                sasl,
                jobs,
                throttle: Mutex::default(),
            },
            needs_worker.then_some(AuthWorker(queue)),
        ))
    }

    pub(super) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns `false` if `frame` is a login that has to wait because of earlier failures.
    ///
    /// The delay is fixed, so that an attacker cannot make other clients time out. `has_waited`
    /// means that it has passed.
    pub(super) fn admit(&self, ip: IpAddr, frame: &Bytes, has_waited: bool) -> bool {
        let mut reader = Reader::new(frame, "Request");
        let digest = match RequestHeader::decode(&mut reader).map(|header| header.op) {
            // Only the second round of DIGEST-MD5 has a password.
            Ok(OpCode::SASL) => match (&self.sasl, SaslRequest::decode(&mut reader)) {
                (Some((sasl, _)), Ok(request))
                    if !sasl.may_block() && !request.token.as_bytes().is_empty() =>
                {
                    None
                }
                _ => return true,
            },
            Ok(OpCode::AUTH) => match AuthPacket::decode(&mut reader) {
                Ok(packet) if packet.scheme.or_empty() == "digest" => Some(packet.auth),
                _ => return true,
            },
            _ => return true,
        };
        let credentials = digest.as_ref().map(|digest| digest.as_bytes());
        let user = credentials.and_then(|text| text.split(|byte| *byte == b':').next());
        let (mut throttle, now) = (self.throttle.lock(), Instant::now());
        let key = throttle.key(ip, user);
        let is_admitted = has_waited || throttle.delay(key, now).is_zero();
        if let Some(credentials) = credentials.filter(|_| is_admitted) {
            throttle.on_digest_login(key, credentials, now);
        }
        is_admitted
    }

    /// Runs `step` on the worker, then wakes the poller.
    fn offload(
        &self,
        handle: &Arc<ConnHandle>,
        step: impl FnOnce() -> Step + Send + 'static,
    ) -> oneshot::Receiver<Step> {
        let ((step_tx, step_rx), handle) = (oneshot::channel(), Arc::downgrade(handle));
        // Sending fails only if the worker has panicked, which stops the server.
        let _ = self.jobs.send(Box::new(move || {
            if !step_tx.is_closed()
                && step_tx.send(step()).is_ok()
                && let Some(handle) = handle.upgrade()
            {
                handle.wake_poller();
            }
        }));
        step_rx
    }
}

/// The result of a step on the worker.
enum Step {
    Tls(HandshakeStep<TlsSession>),
    Sasl(Box<dyn ServerExchange>, Result<ServerStep, SaslError>),
}

/// A connection's unfinished TLS handshake or SASL login.
#[derive(Default)]
pub(super) struct AuthState {
    tls: Option<TlsHandshake>,
    exchange: Option<Box<dyn ServerExchange>>,
    running: Option<oneshot::Receiver<Step>>,
}

struct TlsHandshake {
    started_at: Instant,
    session: Option<TlsSession>,
    has_hello: bool,
    /// The bytes that have not been passed to the worker yet.
    input: Vec<u8>,
}

/// The `Debug` output omits tokens and keys.
impl std::fmt::Debug for AuthState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthState").finish_non_exhaustive()
    }
}

/// What the connection should do after [`AuthState::advance`].
pub(super) enum AuthProgress {
    /// Wait for the worker.
    Busy,
    /// Continue reading and submitting requests.
    Ready,
    /// Process the data that arrived with the end of the TLS handshake.
    Established { plaintext: BytesMut, is_eof: bool },
    /// Remove the connection.
    Failed,
}

impl AuthState {
    pub(super) fn is_idle(&self) -> bool {
        self.tls.is_none() && self.exchange.is_none() && self.running.is_none()
    }

    pub(super) fn is_in_tls_handshake(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns whether a TLS handshake is waiting for the client rather than the worker, and is
    /// either old or still lacks a complete `ClientHello`.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        let is_stalled = |tls: &TlsHandshake| {
            now - tls.started_at >= STALLED_HANDSHAKE_AGE
                || (!tls.has_hello && tls.input.is_empty())
        };
        self.running.is_none() && self.tls.as_ref().is_some_and(is_stalled)
    }

    /// Stores bytes of the TLS handshake for the next call to [`advance`](Self::advance).
    pub(super) fn on_tls_input(&mut self, input: &[u8]) {
        let handshake = self.tls.get_or_insert_with(|| TlsHandshake {
            started_at: Instant::now(),
            session: None,
            has_hello: false,
            input: Vec::new(),
        });
        handshake.input.extend_from_slice(input);
    }

    /// Evaluates a SASL token, at once unless that may block.
    pub(super) fn on_sasl_token(
        &mut self,
        shared: &Shared,
        auth: &Authenticator,
        handle: &Arc<ConnHandle>,
        token: Bytes,
    ) -> Result<(), ShuttingDown> {
        let (acceptor, _) = (auth.sasl.as_ref()).expect("the engine yields tokens only with SASL");
        let mut exchange = self.exchange.take().unwrap_or_else(|| acceptor.start());
        let step = move || {
            let result = exchange.step(&token);
            Step::Sasl(exchange, result)
        };
        if acceptor.may_block() {
            self.running = Some(auth.offload(handle, step));
        } else {
            drop(self.on_step(shared, auth, handle, step())?);
        }
        Ok(())
    }

    /// Applies the result of a finished step, or starts the next one.
    pub(super) fn advance(
        &mut self,
        shared: &Shared,
        auth: &Authenticator,
        handle: &Arc<ConnHandle>,
    ) -> Result<AuthProgress, ShuttingDown> {
        if let Some(running) = &mut self.running {
            let Ok(step) = running.try_recv() else {
                return Ok(AuthProgress::Busy);
            };
            self.running = None;
            return self.on_step(shared, auth, handle, step);
        }
        let Some(tls) = self.tls.as_mut().filter(|tls| !tls.input.is_empty()) else {
            return Ok(AuthProgress::Ready);
        };
        let acceptor = auth.tls.clone().expect("only TLS ports start a handshake");
        let (session, input) = (tls.session.take(), std::mem::take(&mut tls.input));
        let peer = handle.peer().ip();
        let step = move || Step::Tls(acceptor.advance(session, &input, peer));
        self.running = Some(auth.offload(handle, step));
        Ok(AuthProgress::Busy)
    }

    fn on_step(
        &mut self,
        shared: &Shared,
        auth: &Authenticator,
        handle: &Arc<ConnHandle>,
        step: Step,
    ) -> Result<AuthProgress, ShuttingDown> {
        match step {
            Step::Tls(Ok(Progress::Continue { session, flight })) => {
                if let Some(tls) = &mut self.tls {
                    tls.session = Some(session);
                    tls.has_hello |= !flight.is_empty();
                }
                handle.push(flight);
                handle.flush();
            }
            Step::Tls(Ok(Progress::Established {
                session,
                subject,
                plaintext,
                is_eof,
            })) => {
                self.tls = None;
                handle.start_tls(session);
                if let Some(subject) = subject {
                    shared.with_engine(|engine, _| {
                        engine.on_client_certificate(handle.id, subject)
                    })?;
                }
                return Ok(AuthProgress::Established { plaintext, is_eof });
            }
            Step::Tls(Err(failure)) => {
                let reason = match (failure.certificate_problem, failure.reason) {
                    (Some(kind), reason) => DisconnectReason::CertificateRejected { kind, reason },
                    (None, reason) => DisconnectReason::TlsFailed(reason),
                };
                shared.log_disconnect(handle.peer(), Default::default(), reason);
                if failure.certificate_problem.is_some() {
                    shared.lock()?.engine.on_login_failed(handle.id);
                }
                handle.push(failure.alert);
                handle.flush();
                return Ok(AuthProgress::Failed);
            }
            Step::Sasl(exchange, result) => {
                if let Err(error) = &result {
                    log_failed_login(shared, handle, error);
                    let mut throttle = auth.throttle.lock();
                    let key = throttle.key(handle.peer().ip(), None);
                    throttle.on_failure(key, Instant::now());
                }
                let mut step = result.ok();
                match (
                    step.as_mut().and_then(|step| step.identity.as_mut()),
                    &auth.sasl,
                ) {
                    (Some(identity), Some((_, mapper))) => mapper.shorten(identity),
                    // A failed exchange is kept too, so that a connection gets only one guess.
                    _ => self.exchange = Some(exchange),
                }
                shared.with_engine(|engine, now| {
                    engine.on_sasl_step(handle.id, step, now, shared.clock.wall_ms())
                })?;
            }
        }
        Ok(AuthProgress::Ready)
    }
}

fn log_failed_login(shared: &Shared, handle: &ConnHandle, error: &SaslError) {
    if (shared.log_limiter).should_log("failed SASL login", shared.clock.now()) {
        tracing::warn!(peer = %handle.peer(), "SASL login failed: {error}");
    }
}
