//! Output formatting for the state of a work queue or a double barrier.

use serde_json::{Value, json};

use super::View;
use crate::inspect::occupancy::{BarrierState, Occupancy, OwnedNodes, QueueState, Round};

/// The state of the queue or the double barrier at `path`.
#[derive(Debug)]
pub(crate) struct OccupancyReport<'a> {
    pub(crate) path: &'a str,
    pub(crate) occupancy: Occupancy,
}

impl View for OccupancyReport<'_> {
    fn text(&self) -> Vec<u8> {
        let state = match &self.occupancy {
            Occupancy::Queue(queue) => queue_text(queue),
            Occupancy::DoubleBarrier(barrier) => barrier_text(barrier),
        };
        format!("{}: {state}", self.path).into_bytes()
    }

    fn json(&self) -> Value {
        match &self.occupancy {
            Occupancy::Queue(queue) => json!({
                "path": self.path,
                "kind": "queue",
                "length": queue.length,
                "other_children": queue.strays,
                "lock_path": queue.lock_path,
                "claim_count": queue.claims.as_ref().map(|claims| claims.count),
                "claims": queue.claims.as_ref().map(rows_json),
            }),
            Occupancy::DoubleBarrier(barrier) => json!({
                "path": self.path,
                "kind": "double barrier",
                "is_open": barrier.round.is_open(),
                "member_count": barrier.members.count,
                "members": rows_json(&barrier.members),
            }),
        }
    }
}

fn queue_text(queue: &QueueState) -> String {
    let length = count(queue.length, "item", "items");
    let lock_path = &queue.lock_path;
    let mut text = match &queue.claims {
        Some(claims) => format!(
            "queue, {length}, {} claimed under {lock_path}\n{}",
            claims.count,
            rows_text(claims)
        ),
        None => format!(
            "queue, {length}\n  claims unknown: {lock_path} is missing or unreadable; consumers \
             may not have started, or may use another lock path or none\n"
        ),
    };
    if queue.strays > 0 {
        let strays = count(
            queue.strays,
            "child that is not an item",
            "children that are not items",
        );
        text += &format!("  ignored: {strays}\n");
    }
    text
}

fn barrier_text(barrier: &BarrierState) -> String {
    let members = count(barrier.members.count, "member", "members");
    let (round, note) = match barrier.round {
        Round::Open => ("the round is open", ""),
        Round::NotOpen => (
            "the round is not open",
            "  a group whose ids are UUIDs looks the same\n",
        ),
        Round::Unknown => (
            "the round may be over",
            "  `ready` exists, but no readable member has entered\n",
        ),
    };
    let rows = rows_text(&barrier.members);
    format!("double barrier, {members}, {round}\n{rows}{note}")
}

fn count(number: usize, singular: &str, plural: &str) -> String {
    let noun = if number == 1 { singular } else { plural };
    format!("{number} {noun}")
}

fn rows_text(nodes: &OwnedNodes) -> String {
    let mut text = String::new();
    for node in &nodes.rows {
        let age = super::timestamp::whole_seconds(node.age);
        text += &format!(
            "  {}, age {age}, session {}, data {:?}\n",
            node.name.escape_debug(),
            node.session,
            node.label
        );
    }
    let omitted = nodes.count - nodes.rows.len();
    if omitted > 0 {
        text += &format!("  and {omitted} more, which are gone, unreadable or too many to show\n");
    }
    text
}

fn rows_json(nodes: &OwnedNodes) -> Value {
    let rows = nodes.rows.iter().map(|node| {
        json!({
            "node": node.name,
            "session": node.session.to_string(),
            "age_seconds": node.age.as_secs(),
            "label": node.label,
        })
    });
    rows.collect()
}
