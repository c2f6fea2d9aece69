//! GSSAPI (RFC 4752) on the system's Kerberos library, for both sides.

use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use zk_gssapi::acquire_from;
use zk_gssapi::libgssapi::context::{ClientCtx, CtxFlags, SecurityContext as _, ServerCtx};
use zk_gssapi::libgssapi::credential::{Cred, CredUsage};
use zk_gssapi::libgssapi::error::Error;
use zk_gssapi::libgssapi::name::Name;
use zk_gssapi::libgssapi::oid::{GSS_MECH_KRB5, GSS_NT_HOSTBASED_SERVICE, GSS_NT_KRB5_PRINCIPAL};

use super::{
    ClientExchange, ClientMechanism, Kerberos, Principal, SaslError, ServerExchange,
    ServerMechanism, ServerStep, Service, Started,
};

/// The security layer "none", with a maximum message size of 0 (RFC 4752, section 3.3).
const NO_SECURITY_LAYER: [u8; 4] = [1, 0, 0, 0];

/// The library reports protocol error N of RFC 4120, section 7.5.9, as this value plus N.
const KRB5_ERROR_BASE: i32 = -1_765_328_384;
/// The errors with which a KDC rejects a client: unknown principal, revoked credentials, expired
/// key, failed preauthentication and a reply for another key.
const CLIENT_REJECTIONS: [i32; 5] = [6, 18, 23, 24, 31];
const UNKNOWN_SERVICE: i32 = 7;
const EXPIRED: i32 = 32;
/// The library's own errors `KRB5_CC_NOTFOUND` and `KRB5_FCC_NOFILE`.
const NO_TICKETS: [i32; 2] = [141, 195];

pub(super) fn default_realm() -> Option<String> {
    let name = Name::new(b"probe", Some(GSS_NT_KRB5_PRINCIPAL)).ok()?;
    let name = name.canonicalize(Some(GSS_MECH_KRB5)).ok()?.to_string();
    Principal::parse(&name)?.realm.map(str::to_owned)
}

type StoreOption = (&'static CStr, CString);

fn option(key: &'static CStr, value: impl Into<Vec<u8>>) -> Result<StoreOption, SaslError> {
    let invalid = |_| SaslError::Rejected("a Kerberos setting contains a NUL byte".to_owned());
    Ok((key, CString::new(value).map_err(invalid)?))
}

/// Checks the keytab, which the library would only report as "no credentials".
fn keytab_option(key: &'static CStr, keytab: &Path) -> Result<StoreOption, SaslError> {
    let contents = std::fs::read(keytab).map(crate::Secret::from);
    let problem = match contents {
        Ok(contents) if contents.expose().starts_with(&[5]) => {
            return option(
                key,
                [b"FILE:", keytab.as_os_str().as_encoded_bytes()].concat(),
            );
        }
        Ok(_) => "not a keytab".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(SaslError::Rejected(format!(
        "failed to read the keytab {}: {problem}; check its path and permissions",
        keytab.display()
    )))
}

/// Returns the library's message without its generic prefix and without control characters.
fn describe(error: &Error) -> String {
    let text = error.to_string().replace(char::is_control, " ");
    match text
        .strip_suffix(')')
        .and_then(|text| text.split_once(" ("))
    {
        Some((summary, "Success" | "Unknown error")) => summary.to_owned(),
        Some((_, cause)) => cause.to_owned(),
        None => text,
    }
}

/// Returns the Kerberos error code, relative to [`KRB5_ERROR_BASE`].
fn error_code(error: &Error) -> i32 {
    error.minor.cast_signed().wrapping_sub(KRB5_ERROR_BASE)
}

#[derive(Debug)]
pub(super) struct Client {
    principal: Option<String>,
    keytab: Option<PathBuf>,
    /// The keytab or ticket cache, unless it is the default cache.
    store: Option<StoreOption>,
    /// The number of private caches that were abandoned because their tickets had expired.
    generation: AtomicU64,
    service: Service,
}

impl Client {
    pub(super) fn new(kerberos: &Kerberos, service: Service) -> Result<Self, SaslError> {
        let store = match (&kerberos.keytab, &kerberos.ticket_cache) {
            (Some(keytab), _) => Some(keytab_option(c"client_keytab", keytab)?),
            (None, Some(cache)) => Some(option(c"ccache", cache.as_str())?),
            (None, None) => None,
        };
        Ok(Self {
            principal: kerberos.principal.clone(),
            keytab: kerberos.keytab.clone(),
            store,
            generation: AtomicU64::new(0),
            service,
        })
    }

    fn request_ticket(&self, target: &str, generation: u64) -> Result<Started, Error> {
        let kind = match self.service {
            Service::HostBased(_) => GSS_NT_HOSTBASED_SERVICE,
            Service::Principal(_) => GSS_NT_KRB5_PRINCIPAL,
        };
        let target = Name::new(target.as_bytes(), Some(kind))?;
        // A private cache leaves the user's own tickets alone. The library never frees it, so
        // clients with the same credentials share one.
        let cache = self.keytab.as_ref().map(|keytab| {
            let name = format!("MEMORY:zk:{generation}:{:?}:{keytab:?}", self.principal);
            let name = CString::new(name).expect("Debug escapes NUL bytes");
            (c"ccache", name)
        });
        let store: Vec<_> = self.store.iter().cloned().chain(cache).collect();
        // Acquiring on every login makes the library renew the tickets from the keytab, or pick up
        // a refreshed ticket cache. Tickets that are still valid work without the KDC.
        let cred = acquire_from(self.principal.as_deref(), CredUsage::Initiate, &store)?;
        let flags = CtxFlags::GSS_C_MUTUAL_FLAG | CtxFlags::GSS_C_INTEG_FLAG;
        let mut context = ClientCtx::new(Some(cred), target, flags, Some(GSS_MECH_KRB5));
        let token = context.step(None, None)?.map(|token| token.to_vec());
        let exchange = Initiating {
            context,
            has_chosen_layer: false,
        };
        Ok((Box::new(exchange), token.unwrap_or_default()))
    }

    fn explain(&self, target: &str, error: &Error) -> SaslError {
        // GSSAPI's `service@host` is the principal `service/host`.
        let target = match self.service {
            Service::HostBased(_) => target.replacen('@', "/", 1),
            Service::Principal(_) => target.to_owned(),
        };
        let failure = |cause: &str, remedy: &str| {
            format!("failed to get a Kerberos ticket for {target}: {cause}; {remedy}")
        };
        let cause = describe(error);
        match (error_code(error), &self.keytab) {
            (code, _) if CLIENT_REJECTIONS.contains(&code) => SaslError::Rejected(failure(
                &cause,
                "check that the principal exists and that the keytab has its current key",
            )),
            (UNKNOWN_SERVICE, _) => SaslError::Unavailable(failure(
                &cause,
                "connect to the host name in the server's principal, or set that principal",
            )),
            // Without a key, the library reports only that the private cache is empty.
            (code, Some(keytab)) if NO_TICKETS.contains(&code) => {
                // A keytab that has become unreadable may be in the middle of being replaced.
                if let Err(error) = keytab_option(c"client_keytab", keytab) {
                    return SaslError::Unavailable(error.to_string());
                }
                let principal = self.principal.as_deref().unwrap_or("any principal");
                let cause = format!("{} has no key for {principal}", keytab.display());
                SaslError::Rejected(failure(&cause, "check the principal with `klist -k`"))
            }
            (_, Some(_)) => SaslError::Unavailable(failure(&cause, "check krb5.conf and the KDC")),
            (_, None) => SaslError::Unavailable(failure(
                &cause,
                "run kinit, and check krb5.conf and the KDC",
            )),
        }
    }
}

impl ClientMechanism for Client {
    fn start(&self, host: &str) -> Result<Started, SaslError> {
        let target = match &self.service {
            Service::HostBased(name) => format!("{name}@{host}"),
            Service::Principal(name) => Principal::with_host(name, host),
        };
        let generation = self.generation.load(Ordering::Relaxed);
        let mut result = self.request_ticket(&target, generation);
        // When a renewal fails, the library reports only that the old tickets have expired. With an
        // empty cache it reports the cause, which distinguishes an outage from a revoked key.
        if self.keytab.is_some() && matches!(&result, Err(error) if error_code(error) == EXPIRED) {
            self.generation.fetch_max(generation + 1, Ordering::Relaxed);
            result = self.request_ticket(&target, generation + 1);
        }
        result.map_err(|error| self.explain(&target, &error))
    }
}

#[derive(Debug)]
struct Initiating {
    context: ClientCtx,
    has_chosen_layer: bool,
}

impl ClientExchange for Initiating {
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, SaslError> {
        if self.has_chosen_layer {
            return Ok(None);
        }
        let token = token.ok_or_else(SaslError::no_login)?;
        let failed = |error| {
            SaslError::Unavailable(format!(
                "the server did not prove its Kerberos identity: {}; check that it uses Kerberos \
                 and has the expected principal",
                describe(&error)
            ))
        };
        if !self.context.is_complete() {
            // Apache's DIGEST-MD5 server ignores the first token and sends its challenge.
            if token.starts_with(b"realm=") {
                return Err(SaslError::Unavailable(
                    "the server uses DIGEST-MD5, but this client uses Kerberos; configure the same \
                     mechanism on both sides"
                        .to_owned(),
                ));
            }
            let next = self.context.step(Some(token), None).map_err(failed)?;
            return Ok(Some(next.map(|next| next.to_vec()).unwrap_or_default()));
        }
        let offer = self.context.unwrap(token).map_err(failed)?;
        if !matches!(*offer, [layers, _, _, _] if layers & NO_SECURITY_LAYER[0] != 0) {
            let reason = "the server requires a SASL security layer, which ZooKeeper does not use";
            return Err(SaslError::Unavailable(reason.to_owned()));
        }
        self.has_chosen_layer = true;
        let choice = self.context.wrap(false, &NO_SECURITY_LAYER);
        Ok(Some(choice.map_err(failed)?.to_vec()))
    }
}

#[derive(Debug)]
pub(super) struct Server(Cred);

impl Server {
    pub(super) fn new(kerberos: &Kerberos) -> Result<Self, SaslError> {
        let keytab = kerberos.keytab.as_deref();
        let store = keytab.map(|keytab| keytab_option(c"keytab", keytab));
        let store = store.transpose()?;
        let cred = acquire_from(
            kerberos.principal.as_deref(),
            CredUsage::Accept,
            store.as_slice(),
        );
        cred.map(Self).map_err(|error| {
            SaslError::Rejected(format!(
                "failed to load the Kerberos service key: {}; check the principal with `klist -k`",
                describe(&error)
            ))
        })
    }
}

impl ServerMechanism for Server {
    fn start(self: Arc<Self>) -> Box<dyn ServerExchange> {
        Box::new(Accepting {
            context: ServerCtx::new(Some(self.0.clone())),
            state: State::AwaitTicket,
        })
    }
}

#[derive(Debug)]
struct Accepting {
    context: ServerCtx,
    state: State,
}

#[derive(Debug)]
enum State {
    AwaitTicket,
    /// The client requested mutual authentication, and acknowledges the reply with an empty token.
    AwaitAck,
    AwaitChoice,
    Finished,
}

impl ServerExchange for Accepting {
    fn step(&mut self, token: &[u8]) -> Result<ServerStep, SaslError> {
        let failed = |error| {
            SaslError::Rejected(format!(
                "invalid Kerberos token: {}; check the service principal, the keytab and the \
                 clocks",
                describe(&error)
            ))
        };
        let rejected = |reason: &str| Err(SaslError::Rejected(reason.to_owned()));
        let reply = match std::mem::replace(&mut self.state, State::Finished) {
            State::AwaitTicket if token.is_empty() => {
                return rejected(
                    "the peer uses DIGEST-MD5, but this server uses Kerberos; configure the same \
                     mechanism on both sides",
                );
            }
            State::AwaitTicket => self.context.step(token, None).map_err(failed)?,
            State::AwaitAck => None,
            State::AwaitChoice => {
                let principal = self.context.source_name().map_err(failed)?.to_string();
                return match &*self.context.unwrap(token).map_err(failed)? {
                    [1, _, _, _, id @ ..] if id.is_empty() || id == principal.as_bytes() => {
                        Ok(ServerStep {
                            token: None,
                            identity: Some(principal),
                        })
                    }
                    [1, _, _, _, id @ ..] => Err(SaslError::foreign_authzid(&principal, id)),
                    _ => rejected("the peer chose a SASL security layer; set its qop to auth"),
                };
            }
            State::Finished => return Err(SaslError::finished()),
        };
        if !self.context.is_complete() {
            return rejected("the peer's GSSAPI mechanism is not Kerberos 5");
        }
        let token;
        (self.state, token) = match reply.filter(|reply| !reply.is_empty()) {
            Some(reply) => (State::AwaitAck, reply),
            None => {
                let offer = self.context.wrap(false, &NO_SECURITY_LAYER);
                (State::AwaitChoice, offer.map_err(failed)?)
            }
        };
        Ok(ServerStep {
            token: Some(token.to_vec()),
            identity: None,
        })
    }
}
