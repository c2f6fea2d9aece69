//! The log lines of one hold.
//!
//! The monitoring task, each piece of work and the release can all notice the same loss. They all
//! report it here, and only the first one logs a warning.

use std::fmt::Write as _;
use std::panic::Location;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::SessionId;

use super::fencing_token::FencingToken;
use crate::error::LossReason;
use crate::sync::Mutex;

const UNCONFIRMED: &str = "no quorum confirmed the session in time";

/// The place in the user's code that spawned a task. Each such task owns a reference.
pub(crate) type CallSite = Arc<&'static Location<'static>>;

#[derive(Debug)]
pub(crate) struct HoldLog {
    client: Client,
    session: SessionId,
    /// The runtime that acquired the hold. Its guards can be used on any thread.
    runtime: Option<Handle>,
    /// Set once the application has the hold. Until then, a loss has no consequence.
    subject: OnceLock<Subject>,
    reported: Mutex<Reported>,
    call_sites: Mutex<Vec<CallSite>>,
}

/// What a hold is to the application.
#[derive(Debug)]
pub(crate) struct Subject {
    /// The noun for messages, such as "leadership".
    pub(crate) name: &'static str,
    pub(crate) path: String,
    /// The participant's id in an election.
    pub(crate) id: Option<String>,
    pub(crate) token: FencingToken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reported {
    Nothing,
    MayBeLost,
    Lost,
}

impl HoldLog {
    pub(super) fn new(client: &Client, session: SessionId) -> Self {
        Self {
            client: client.clone(),
            session,
            runtime: Handle::try_current().ok(),
            subject: OnceLock::new(),
            reported: Mutex::new(Reported::Nothing),
            call_sites: Mutex::default(),
        }
    }

    /// Starts logging losses.
    pub(crate) fn start(&self, subject: Subject) {
        self.subject.get_or_init(|| subject);
    }

    /// Logs the loss unless the application caused it.
    pub(crate) fn on_lost(&self, loss: LossReason) {
        match loss {
            LossReason::SessionEnded => self.log(Reported::Lost, &self.explain(&loss.to_string())),
            LossReason::NodeDeleted | LossReason::AuthFailed => {
                self.log(Reported::Lost, &loss.to_string());
            }
            LossReason::WorkCanceled => self.on_abandoned(),
            _ => {}
        }
    }

    pub(crate) fn has_logged_loss(&self) -> bool {
        *self.reported.lock() == Reported::Lost
    }

    /// Logs that the safety deadline has passed. The hold may still recover.
    pub(crate) fn on_deadline(&self) {
        self.log(Reported::MayBeLost, &self.explain(UNCONFIRMED));
    }

    /// Logs that the hold is being given up because of the safety deadline.
    pub(crate) fn on_abandoned(&self) {
        self.log(Reported::Lost, &self.explain(UNCONFIRMED));
    }

    /// Logs that a quorum has confirmed the session again, after which a loss is a new event.
    pub(super) fn on_confirmed(&self) {
        let mut reported = self.reported.lock();
        if let (Reported::MayBeLost, Some(subject)) = (*reported, self.subject.get()) {
            *reported = Reported::Nothing;
            drop(reported);
            let Subject {
                name,
                path,
                id,
                token,
            } = subject;
            tracing::info!(%path, id, %token, "the session has recovered and kept {name}");
        }
    }

    fn explain(&self, reason: &str) -> String {
        match self.client.explain_loss(self.session) {
            Some(cause) => format!("{reason}: {cause}"),
            None => reason.to_owned(),
        }
    }

    fn log(&self, event: Reported, reason: &str) {
        let Some(Subject {
            name,
            path,
            id,
            token,
        }) = self.subject.get()
        else {
            return;
        };
        let mut reported = self.reported.lock();
        if *reported >= event {
            return;
        }
        let is_first = std::mem::replace(&mut *reported, event) == Reported::Nothing;
        drop(reported);
        let message = match event {
            Reported::Lost => format!("lost {name}"),
            _ => format!("may have lost {name}"),
        };
        let session_id = self.session;
        let server = self.client.last_server().map(tracing::field::display);
        if is_first {
            tracing::warn!(%path, id, %token, %session_id, server, %reason, "{message}");
        } else {
            tracing::info!(%path, id, %token, %session_id, server, %reason, "{message}");
        }
    }

    /// Records that a task keeps the hold, until the result is dropped.
    pub(super) fn on_spawn(&self, location: &'static Location<'static>) -> CallSite {
        let mut sites = self.call_sites.lock();
        let known = sites.iter().find(|site| ***site == location).cloned();
        known.unwrap_or_else(|| {
            let site = Arc::new(location);
            sites.push(Arc::clone(&site));
            site
        })
    }

    /// Starts a task that checks later whether the hold has outlived its work.
    pub(crate) fn spawn_check(&self, check: BoxFuture<'static, ()>) {
        if let Some(runtime) = &self.runtime {
            runtime.spawn(check);
        }
    }

    /// Warns that the hold has outlived its `with_lock`, and says what keeps it.
    pub(crate) fn on_outlived_section(&self) {
        let Some(Subject {
            name, path, token, ..
        }) = self.subject.get()
        else {
            return;
        };
        let mut reason = self.describe_tasks();
        reason += if reason.is_empty() {
            "a clone of its guard or a nested guard keeps it; drop that to release it"
        } else {
            "unless that is intended, await or abort each GuardTask before returning"
        };
        tracing::warn!(%path, %token, %reason, "{name} is still held after with_lock has ended");
    }

    /// Warns that the hold has outlived its term, and says what keeps it.
    pub(super) fn on_outlived_term(&self) {
        let Some(Subject {
            name,
            path,
            id,
            token,
        }) = self.subject.get()
        else {
            return;
        };
        let mut reason = self.describe_tasks();
        reason += if reason.is_empty() {
            "a clone of its guard keeps it, such as one in a job's result; drop that to let a \
             successor start"
        } else {
            "a successor waits for blocking work, so return from it once safe_for is zero"
        };
        tracing::warn!(%path, id, %token, %reason, "{name} is still held after the term has ended");
    }

    /// Returns a clause for each place that has spawned a task that still keeps the hold.
    fn describe_tasks(&self) -> String {
        let mut clauses = String::new();
        for site in &*self.call_sites.lock() {
            // Writing to a `String` cannot fail.
            let _ = match Arc::strong_count(site) - 1 {
                0 => Ok(()),
                1 => write!(clauses, "a task spawned at {site} keeps it; "),
                tasks => write!(clauses, "{tasks} tasks spawned at {site} keep it; "),
            };
        }
        clauses
    }
}
