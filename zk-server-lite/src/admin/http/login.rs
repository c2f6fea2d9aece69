//! Authentication of the superuser.
//!
//! Apache ZooKeeper accepts any identity with all permissions on `/`. That proves nothing, because
//! any client can change the default ACL.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hyper::StatusCode;
use hyper::header::HeaderValue;
use tokio::time::Instant;
use zk_proto::Id;

use super::peer::Peer;
use crate::config::ServerConfig;
use crate::runtime::login_throttle::{Key, LoginThrottle};
use crate::state::tree::acl;
use crate::sync::Mutex;

/// The number of throttled logins that may wait, in addition to a port's other connections.
const MAX_WAITING: usize = 256;

#[derive(Default)]
pub(super) struct Logins {
    throttle: Mutex<LoginThrottle>,
    /// A FIFO queue for each throttled address. Each waiting login holds a reference.
    queues: Mutex<HashMap<Key, Arc<tokio::sync::Mutex<()>>>>,
}

impl Logins {
    /// Returns the superuser's identity if the `Authorization` header proves it.
    ///
    /// Even a certificate counts only together with the header, which a browser never adds itself.
    pub(super) async fn log_in(
        &self,
        config: &ServerConfig,
        peer: &Peer,
        header: Option<&HeaderValue>,
    ) -> Result<Id, (StatusCode, String)> {
        let header = header.map_or(&[][..], HeaderValue::as_bytes);
        if header == b"x509" || header.starts_with(b"x509 ") {
            let problem = match peer.tls.as_ref().and_then(|tls| tls.subject.clone()) {
                Some(subject)
                    if config.security.access.x509_super_user.as_ref() == Some(&subject) =>
                {
                    return Ok(Id::new("x509", subject));
                }
                Some(subject) => format!("{subject} is not X509AuthenticationProvider.superUser"),
                None => "no client certificate; set admin.needClientAuth=true".to_owned(),
            };
            return Err((StatusCode::FORBIDDEN, problem));
        }
        let Some(credentials) = header.strip_prefix(b"digest ") else {
            let problem = "send the superuser's `Authorization: digest USER:PASSWORD` or \
                           `Authorization: x509`";
            return Err((StatusCode::UNAUTHORIZED, problem.to_owned()));
        };
        let Some(digest) = config.super_digest.as_ref().filter(|_| config.digest_auth) else {
            let problem = "there is no superuser; set DigestAuthenticationProvider.superDigest";
            return Err((StatusCode::FORBIDDEN, problem.to_owned()));
        };
        let key = self.throttle.lock().key(peer.address.ip(), None);
        self.wait_for_turn(key, peer).await?;
        let id = acl::digest_identity(credentials);
        if digest.matches(id.id.as_bytes()) {
            return Ok(id);
        }
        self.throttle.lock().on_failure(key, Instant::now());
        let problem = "wrong user or password; this command needs the superuser";
        Err((StatusCode::FORBIDDEN, problem.to_owned()))
    }

    async fn wait_for_turn(&self, key: Key, peer: &Peer) -> Result<(), (StatusCode, String)> {
        let delay = || self.throttle.lock().delay(key, Instant::now());
        let queue = {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            if delay().is_zero() && !queues.contains_key(&key) {
                return Ok(());
            }
            let waiting = queues.values().map(|queue| Arc::strong_count(queue) - 1);
            if waiting.sum::<usize>() >= MAX_WAITING {
                let problem = "too many failed logins from this address; retry, or use another \
                               address or a client certificate";
                return Err((StatusCode::TOO_MANY_REQUESTS, problem.to_owned()));
            }
            Arc::clone(queues.entry(key).or_default())
        };
        // If this is canceled, the connection is gone.
        peer.flags.is_waiting.store(true, Ordering::Relaxed);
        let _turn = queue.lock().await;
        tokio::time::sleep(delay()).await;
        peer.flags.is_waiting.store(false, Ordering::Relaxed);
        Ok(())
    }
}
