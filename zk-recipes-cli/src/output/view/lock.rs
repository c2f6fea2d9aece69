//! Output formatting for lock holders, leaders and waiters.

use std::time::Duration;

use serde_json::{Value, json};
use zk_recipes::guard::{FencingToken, LossReason};
use zk_recipes::inspect::{Contenders, Participant};

use super::{View, escape_line, with_bytes};
use crate::inspect::coverage::Coverage;
use crate::inspect::deadlock::{Cycle, Party};
use crate::inspect::layout::{CLAIMS_SUFFIX, is_queue_item};
use crate::inspect::{DeadlockCheck, participant_label};

/// The maximum number of waits shown per cycle.
const MAX_WAITS: usize = 1_000;

/// Stands for a value that the server hides from a client that may not read the node.
const UNKNOWN: &str = "unknown";

/// The message printed when a resource is acquired.
#[derive(Debug)]
pub(crate) struct Acquired<'a> {
    pub(crate) path: &'a str,
    pub(crate) token: FencingToken,
}

impl View for Acquired<'_> {
    fn text(&self) -> Vec<u8> {
        format!("acquired {} token={}\n", self.path, self.token).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "event": "acquired", "path": self.path, "token": self.token.get() })
    }
}

/// The current leader of an election.
#[derive(Debug)]
pub(crate) struct Leader<'a> {
    pub(crate) path: &'a str,
    pub(crate) id: &'a [u8],
    /// `None` if the server hides the node, and so the id too.
    pub(crate) token: Option<FencingToken>,
}

impl View for Leader<'_> {
    fn text(&self) -> Vec<u8> {
        let Self { path, id, token } = self;
        let Some(token) = token else {
            return format!("leader {path} id={UNKNOWN} token={UNKNOWN} (NoAuth)\n").into_bytes();
        };
        format!("leader {path} id={} token={token}\n", escape_line(id)).into_bytes()
    }

    fn json(&self) -> Value {
        let token = self.token.map(FencingToken::get);
        let mut value = json!({ "event": "leader", "path": self.path, "token": token });
        if token.is_some() {
            return with_bytes(value, "id", self.id);
        }
        value["id"] = Value::Null;
        value
    }
}

/// The message printed when a held resource is lost.
#[derive(Debug)]
pub(crate) struct Lost<'a> {
    pub(crate) path: &'a str,
    /// The cause of the loss, or `None` if no server responded in time.
    pub(crate) reason: Option<LossReason>,
}

impl View for Lost<'_> {
    fn text(&self) -> Vec<u8> {
        format!("lost {} reason={}\n", self.path, reason_label(self.reason)).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "event": "lost", "path": self.path, "reason": reason_label(self.reason) })
    }
}

/// A status line that shows which lock holder `zk` is waiting for.
#[derive(Debug)]
pub(crate) struct WaitingForHolder<'a> {
    pub(crate) path: &'a str,
    pub(crate) holder: &'a Participant,
    /// The number of participants ahead of this client in the queue, not counting `holder`.
    pub(crate) others_ahead: usize,
}

impl View for WaitingForHolder<'_> {
    fn text(&self) -> Vec<u8> {
        let path = self.path;
        let holder = if self.holder.has_metadata() {
            format!("{:?}, session {}", self.holder.id(), self.holder.session)
        } else {
            "a client whose node is unreadable (NoAuth)".to_owned()
        };
        let others = match self.others_ahead {
            0 => String::new(),
            1 => "; 1 other client is ahead".to_owned(),
            more => format!("; {more} other clients are ahead"),
        };
        format!("waiting for {path}, held by {holder}{others}\n").into_bytes()
    }

    fn json(&self) -> Value {
        let holder = participant_json(self.holder);
        json!({ "event": "waits", "path": self.path, "holder": holder, "others_first": self.others_ahead })
    }
}

/// A status line that shows how many members of a double barrier have arrived, including this
/// process.
#[derive(Debug)]
pub(crate) struct WaitingForMembers<'a> {
    pub(crate) path: &'a str,
    pub(crate) present: usize,
    pub(crate) members: u32,
}

impl View for WaitingForMembers<'_> {
    fn text(&self) -> Vec<u8> {
        let Self {
            path,
            present,
            members,
        } = self;
        format!("waiting at {path}: {present} of {members} members have arrived\n").into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "event": "waits", "path": self.path, "here": self.present, "members": self.members })
    }
}

/// The holders and waiters of a lock, printed one per line.
#[derive(Debug)]
pub(crate) struct Participants<'a>(pub(crate) &'a Contenders);

impl Participants<'_> {
    fn all(&self) -> impl Iterator<Item = &Participant> {
        let queues = self.0.by_recipe.iter();
        queues.flat_map(|(_, participants)| participants)
    }
}

impl View for Participants<'_> {
    fn text(&self) -> Vec<u8> {
        self.all()
            .map(participant_row)
            .collect::<String>()
            .into_bytes()
    }

    fn json(&self) -> Value {
        self.all().map(participant_json).collect()
    }
}

/// A human-readable description of a lock's holders and waiters.
#[derive(Debug)]
pub(crate) struct Explanation {
    pub(crate) contenders: Contenders,
    /// The number of children that were removed from `contenders` to keep the output short.
    pub(crate) omitted: usize,
    /// Whether the lock's node is missing.
    pub(crate) is_missing: bool,
    /// Whether the node exists and has no children, as a barrier does while it is set.
    pub(crate) is_childless: bool,
    /// `None` if the tree was not scanned for deadlocks.
    pub(crate) check: Option<DeadlockCheck>,
}

impl View for Explanation {
    fn text(&self) -> Vec<u8> {
        let contenders = &self.contenders;
        let has_only_foreign_nodes = contenders.by_recipe.is_empty()
            && !contenders.foreign_children.is_empty()
            && !contenders.is_changing;
        let path = &contenders.path;
        if self.is_childless {
            return format!(
                "{path}: the node exists and has no children\n  a barrier here is set, a lock is \
                 free, and a queue is empty\n"
            )
            .into_bytes();
        }
        let has_claims = contenders
            .foreign_children
            .iter()
            .any(|name| is_queue_item(name));
        if has_only_foreign_nodes
            && has_claims
            && let Some(queue) = path.as_str().strip_suffix(CLAIMS_SUFFIX)
        {
            return format!("{path}: the claims of a queue; use `explain {queue}`\n").into_bytes();
        }
        let hint = if has_only_foreign_nodes {
            format!(
                "  if the children are locks, explain one of them; for a group, use \
                 `group {path} members`\n"
            )
        } else if self.is_missing {
            "  the node does not exist\n".to_owned()
        } else {
            String::new()
        };
        let omitted = match self.omitted {
            0 => String::new(),
            count => format!("  and {count} more; use `participants` or `ls` to list them\n"),
        };
        format!("{contenders}\n{omitted}{hint}").into_bytes()
    }

    fn json(&self) -> Value {
        let contenders = &self.contenders;
        let queue = |(kind, participants): &(_, Vec<Participant>)| {
            let participants: Value = participants.iter().map(participant_json).collect();
            json!({ "kind": format!("{kind}"), "participants": participants })
        };
        let all: Value = contenders.by_recipe.iter().map(queue).collect();
        let mut value = json!({
            "path": contenders.path.as_str(),
            "exists": !self.is_missing,
            "queues": all,
            "strangers": contenders.foreign_children,
            "omitted": self.omitted,
            "is_changing": contenders.is_changing,
        });
        if let (Some(fields), Some(Value::Object(check))) =
            (value.as_object_mut(), self.check.as_ref().map(View::json))
        {
            fields.extend(check);
        }
        value
    }
}

impl View for DeadlockCheck {
    fn text(&self) -> Vec<u8> {
        let party = |party: &Party| {
            if party.label.is_empty() {
                party.session.to_string()
            } else {
                format!(
                    "{} ({})",
                    party.session,
                    escape_line(party.label.as_bytes())
                )
            }
        };
        let mut text = String::new();
        for cycle in &self.cycles {
            text += if cycle.is_uncertain {
                "uncertain cycle: harmless if these are kazoo Elections or separate threads\n"
            } else {
                "possible deadlock: these sessions wait for each other's locks\n"
            };
            for wait in cycle.waits.iter().take(MAX_WAITS) {
                let (waiter, holder) = (party(&wait.waiter), party(&wait.holder));
                let lock = escape_line(wait.lock.as_bytes());
                text += &format!("  {waiter} waits for {lock}, held by {holder}\n");
            }
            if cycle.waits.len() > MAX_WAITS {
                text += &format!("  and {} more\n", cycle.waits.len() - MAX_WAITS);
            }
        }
        if self.cycles.iter().any(|cycle| !cycle.is_uncertain) {
            return text.into_bytes();
        }
        let Coverage {
            nodes,
            ref denied,
            too_large,
            is_finished,
        } = self.coverage;
        text += &if !self.coverage.is_complete() {
            format!("deadlock check incomplete after {nodes} nodes; the result is unknown\n")
        } else if self.cycles.is_empty() {
            format!(
                "no deadlock between sessions in all {nodes} nodes\n  not checked: a session that \
                 waits for its own mutex, or a process with several sessions (nested `zk lock`)\n"
            )
        } else {
            format!("no other cycle in all {nodes} nodes\n")
        };
        if let Some(chroot) = &self.chroot {
            text += &format!("  not checked: the locks outside the chroot {chroot}\n");
        }
        if !is_finished {
            text += "  ran out of time; raise --scan-timeout\n";
        }
        let unreadable = denied.count();
        if unreadable > 0 {
            text += &format!("  skipped {unreadable} unreadable (NoAuth); use --auth\n");
        }
        for path in denied.first_paths() {
            text += &format!("    {}\n", escape_line(path.as_bytes()));
        }
        let unnamed = unreadable - denied.first_paths().len();
        if unnamed > 0 {
            text += &format!("    and {unnamed} more\n");
        }
        if too_large > 0 {
            text +=
                &format!("  skipped {too_large} too large; raising ZK_MAX_REPLY_BYTES may help\n");
        }
        text.into_bytes()
    }

    fn json(&self) -> Value {
        let cycles = |is_uncertain| {
            let cycles = self
                .cycles
                .iter()
                .filter(|cycle| cycle.is_uncertain == is_uncertain);
            let cycles: Vec<_> = cycles.map(cycle_json).collect();
            // An empty list would claim that there are none.
            Some(cycles).filter(|cycles| !cycles.is_empty() || self.coverage.is_complete())
        };
        json!({
            "deadlocks": cycles(false),
            "uncertain_cycles": cycles(true),
            "scan_complete": self.coverage.is_complete(),
            "scan_root": self.chroot.as_deref().unwrap_or("/"),
            "scanned_nodes": self.coverage.nodes,
        })
    }
}

fn cycle_json(cycle: &Cycle) -> Value {
    let waits = cycle.waits.iter().take(MAX_WAITS).map(|wait| {
        let (waiter, holder) = (wait.waiter.session, wait.holder.session);
        json!({ "lock": *wait.lock, "waiter": waiter.to_string(), "holder": holder.to_string() })
    });
    waits.collect()
}

/// Returns the single-word label for a loss reason. Scripts match on these labels, so they must not
/// change.
fn reason_label(reason: Option<LossReason>) -> &'static str {
    match reason {
        None => "no-answer",
        Some(LossReason::SessionEnded) => "session-ended",
        Some(LossReason::NodeDeleted) => "node-deleted",
        Some(LossReason::ClientClosed | LossReason::AuthFailed) => "client-closed",
        Some(_) => "unknown",
    }
}

/// Formats a participant's state, node name, data, session ID and age as tab-separated fields.
fn participant_row(participant: &Participant) -> String {
    let state = if participant.is_holder() {
        "holds"
    } else {
        "waits"
    };
    let session = if participant.has_metadata() {
        participant.session.to_string()
    } else {
        UNKNOWN.to_owned()
    };
    let age = match participant.age {
        _ if !participant.has_metadata() => UNKNOWN.to_owned(),
        age if age < Duration::from_secs(1) => format!("{}ms", age.as_millis()),
        age => format!("{}s", age.as_secs()),
    };
    format!(
        "{state}\t{}\t{}\t{session}\t{age}\n",
        participant.path.name().unwrap_or_default(),
        if participant.data.is_empty() {
            participant_label(participant)
        } else {
            escape_line(&participant.data)
        },
    )
}

fn participant_json(participant: &Participant) -> Value {
    let age = u64::try_from(participant.age.as_millis()).unwrap_or(u64::MAX);
    let mut value = json!({
        "path": participant.path.as_str(),
        "position": participant.position,
        "holds": participant.is_holder(),
        "waits_for": participant.waits_for.as_ref().map(|path| path.as_str()),
        "session": participant.session.to_string(),
        "age_seconds": Duration::from_millis(age).as_secs_f64(),
        "token": participant.fencing_token.get(),
        "ambiguity": participant.ambiguity.map(|ambiguity| ambiguity.to_string()),
        "data_length": participant.data_length,
    });
    if participant.has_metadata() {
        return with_bytes(value, "data", &participant.data);
    }
    for unknown in ["session", "age_seconds", "token", "data_length", "data"] {
        value[unknown] = Value::Null;
    }
    value
}
