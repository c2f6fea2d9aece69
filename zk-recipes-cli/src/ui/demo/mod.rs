//! The embedded ensemble of `zk ui --demo`, and the faults that the user can inject into it.

mod workload;

use std::fmt::Display;

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use zk_server_lite::{Whitelist, ZkEnsemble};

use super::error::ApiError;
use crate::failure::Failure;
use workload::Workload;

const MEMBERS: usize = 3;

/// A fault or a repair. Members are numbered from 0, in the order of the connect string.
#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(super) enum Action {
    Kill { member: usize },
    Restart { member: usize },
    Expire { session: String },
}

pub(super) struct Demo {
    workload: Workload,
    ensemble: Mutex<ZkEnsemble>,
    connect_string: String,
}

impl Demo {
    pub(super) async fn start() -> Result<Self, Failure> {
        let builder = ZkEnsemble::builder().fast_failover().members(MEMBERS);
        let builder = builder.configure(|config| config.four_letter_words = Whitelist::All);
        let ensemble = builder.start().await;
        let ensemble = ensemble
            .map_err(|error| Failure::new(format!("failed to start the demo ensemble: {error}")))?;
        let connect_string = ensemble.connect_string();
        Ok(Self {
            workload: Workload::start(&connect_string).await?,
            ensemble: Mutex::new(ensemble),
            connect_string,
        })
    }

    pub(super) fn connect_string(&self) -> &str {
        &self.connect_string
    }

    pub(super) fn status(&self) -> Value {
        let apps = self.workload.apps().iter().map(|app| {
            let health = app.client.health();
            json!({
                "name": app.name,
                "session": health.state.session_id().map(|session| session.to_string()),
                "server": health.server.map(|server| server.to_string()),
                "recent_error": app.recent_error(),
            })
        });
        json!({ "apps": apps.collect::<Value>() })
    }

    pub(super) async fn apply(&self, action: Action) -> Result<(), ApiError> {
        let mut ensemble = self.ensemble.lock().await;
        match action {
            Action::Kill { member } | Action::Restart { member } if member >= MEMBERS => {
                return Err(conflict(format!("there is no member {member}")));
            }
            Action::Kill { member } => ensemble.kill(member).await,
            Action::Restart { member } => ensemble.restart(member).await.map_err(conflict)?,
            Action::Expire { session } => {
                let leader = ensemble.leader().and_then(|index| ensemble.member(index));
                let leader = leader.ok_or_else(|| {
                    conflict("sessions cannot expire without a quorum; restart a member")
                })?;
                let mut ids = (self.workload.apps().iter()).map(|app| app.client.session_id());
                let id = ids.find(|id| id.to_string() == session);
                if !id.is_some_and(|id| leader.expire_session(id)) {
                    return Err(conflict(format!("no application has session {session}")));
                }
            }
        }
        Ok(())
    }
}

fn conflict(message: impl Display) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, message)
}
