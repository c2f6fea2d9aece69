//! The report that the recipes view shows, and the limit on its size.

use serde::Serialize;
use serde_json::{Value, json};
use zk_recipes::discovery::ServiceInstance;
use zk_recipes::inspect::Participant;

use super::MAX_PATH_BYTES;
use crate::inspect::coverage::Coverage;
use crate::inspect::deadlock::{Cycle, Party};
use crate::inspect::occupancy::OwnedNode;
use crate::inspect::{child_path, is_reader, label, participant_label};
use crate::output::view::SummaryRow;
use crate::ui::load::millis;

/// The maximum number of waits that are shown per cycle.
const MAX_WAITS: usize = 50;
/// The number of rows that the recipes share equally, so that a large one cannot starve the others.
const RESERVED_ROWS: usize = 3_000;
/// The most rows that are reserved for one recipe, which is as many as a card shows.
const MAX_RESERVED_ROWS: usize = 50;
/// The size of the further rows, which the filter needs. The recipes that are read first get them.
const SPARE_BYTES: usize = 2 << 20;

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) recipes: Vec<Recipe>,
    pub(super) deadlocks: Vec<Value>,
    pub(super) uncertain_cycles: Vec<Value>,
    /// The locks whose waiters cannot proceed because of one of the `deadlocks`.
    pub(super) blocked_paths: Vec<String>,
    pub(super) scan: Value,
    pub(super) error: Option<String>,
    /// Identifies the connection that the report was read on.
    pub(super) reconnects: u64,
}

#[derive(Serialize)]
pub(super) struct Recipe {
    pub(super) path: String,
    /// An object with the `kind`, and the fields of that kind.
    #[serde(flatten)]
    pub(super) fields: Value,
    pub(super) rows: Vec<Row>,
}

/// A line of a recipe's card. As a [`Value`], it would take several times the memory.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Row {
    Node {
        path: String,
        label: String,
        /// `None` if the server hides it, like the age.
        session: Option<String>,
        age_ms: Option<u64>,
        #[serde(flatten)]
        state: NodeState,
    },
    Summary(SummaryRow),
}

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum NodeState {
    Contender {
        holds: bool,
        /// Whether it is a reader or a writer, if the lock has both kinds.
        role: Option<&'static str>,
        ambiguity: Option<String>,
    },
    Instance {
        state: &'static str,
    },
    Member {},
}

impl Row {
    pub(super) fn contender(participant: &Participant, is_shared: bool) -> Self {
        let is_known = participant.has_metadata();
        let role = if is_reader(participant) {
            "reader"
        } else {
            "writer"
        };
        Self::Node {
            path: link(participant.path.as_str()),
            label: participant_label(participant),
            session: is_known.then(|| participant.session.to_string()),
            age_ms: is_known.then(|| millis(participant.age)),
            state: NodeState::Contender {
                holds: participant.is_holder(),
                role: is_shared.then_some(role),
                ambiguity: participant.ambiguity.map(|ambiguity| ambiguity.to_string()),
            },
        }
    }

    pub(super) fn member(barrier: &str, node: OwnedNode) -> Self {
        Self::child(barrier, node, NodeState::Member {})
    }

    pub(super) fn instance(service: &str, mut node: OwnedNode, data: &[u8]) -> Self {
        let Ok(instance) = serde_json::from_slice::<ServiceInstance>(data) else {
            return Self::child(service, node, NodeState::Instance { state: "invalid" });
        };
        let authority = instance.ssl_authority().or_else(|| instance.authority());
        let address = authority.or(instance.address).unwrap_or_default();
        node.label = label(address.as_bytes());
        let state = if instance.enabled {
            "enabled"
        } else {
            "disabled"
        };
        Self::child(service, node, NodeState::Instance { state })
    }

    fn child(parent: &str, node: OwnedNode, state: NodeState) -> Self {
        Self::Node {
            path: link(&child_path(parent, &node.name)),
            label: node.label,
            session: Some(node.session.to_string()),
            age_ms: Some(millis(node.age)),
            state,
        }
    }
}

/// Returns the path that a row links to, which is the parent if the name is very long.
fn link(path: &str) -> String {
    match path.rsplit_once('/') {
        Some((parent, _)) if path.len() > MAX_PATH_BYTES => parent.to_owned(),
        _ => path.to_owned(),
    }
}

/// The room for rows that is left in a report.
pub(super) struct RowBudget {
    reserved_rows: usize,
    spare_bytes: usize,
}

impl RowBudget {
    pub(super) fn new(recipes: usize) -> Self {
        Self {
            reserved_rows: (RESERVED_ROWS / recipes.max(1)).clamp(1, MAX_RESERVED_ROWS),
            spare_bytes: SPARE_BYTES,
        }
    }

    /// Appends `row` to the `rows` of one recipe. Returns `false` if there is no room for it.
    pub(super) fn push(&mut self, rows: &mut Vec<Row>, row: Row) -> bool {
        if rows.len() >= self.reserved_rows {
            if self.spare_bytes == 0 {
                return false;
            }
            let json = serde_json::to_vec(&row).expect("a row has only string keys");
            self.spare_bytes = self.spare_bytes.saturating_sub(json.len());
        }
        rows.push(row);
        true
    }

    /// Returns the first of the rows of one recipe, as far as there is room.
    pub(super) fn take(&mut self, all: impl IntoIterator<Item = Row>) -> Vec<Row> {
        let mut rows = Vec::new();
        for row in all {
            if !self.push(&mut rows, row) {
                break;
            }
        }
        rows
    }
}

pub(super) fn cycle_json(cycle: &Cycle) -> Value {
    let party = |party: &Party| {
        let session = party.session.to_string();
        json!({ "session": session, "label": *party.label })
    };
    let waits = cycle.waits.iter().take(MAX_WAITS).map(|wait| {
        json!({ "lock": *wait.lock, "waiter": party(&wait.waiter), "holder": party(&wait.holder) })
    });
    json!({ "waits": waits.collect::<Value>(), "count": cycle.waits.len() })
}

pub(crate) fn coverage_json(coverage: &Coverage) -> Value {
    json!({
        "nodes": coverage.nodes,
        "denied": coverage.denied.count(),
        "denied_paths": coverage.denied.first_paths(),
        "too_large": coverage.too_large,
        "is_finished": coverage.is_finished,
        "is_complete": coverage.is_complete(),
    })
}

#[cfg(test)]
mod tests {
    use std::iter;
    use std::time::Duration;

    use zk_client::SessionId;

    use super::*;

    #[test]
    fn large_recipe_uses_the_spare_room_and_leaves_the_reserved_rows() {
        let member = || {
            let node = OwnedNode {
                name: "member".to_owned(),
                session: SessionId(1),
                age: Duration::ZERO,
                label: "x".repeat(200),
            };
            Row::member("/barrier", node)
        };
        let mut budget = RowBudget::new(100);
        let first = budget.take(iter::repeat_with(member)).len();
        assert!((5_000..10_000).contains(&first), "{first}");
        assert_eq!(budget.take(iter::repeat_with(member)).len(), 30);
    }
}
