//! Node names that indicate whether a contender can safely be moved to the back of a queue.
//!
//! A waiting contender is *movable* if it rejoins the queue when another client deletes its node.
//! Its node name follows Curator's format, `_c_<uuid>-latch-<number>`, but uses a version 8
//! (custom) UUID. Java Curator and other clients use random version 4 UUIDs, so their nodes are
//! never mistaken for movable ones.
//!
//! This module performs no I/O.

use uuid::{Builder, Uuid};
use zk_client::protected;

/// Returns a fresh UUID for a node name: version 8 if `movable` is set, and version 4 otherwise.
pub(crate) fn new_id(movable: bool) -> Uuid {
    let random = protected::random_id();
    if movable {
        Builder::from_custom_bytes(random.into_bytes()).into_uuid()
    } else {
        random
    }
}

/// Returns whether the node `name` belongs to a contender that rejoins the queue if its node is
/// deleted.
pub(crate) fn is_movable(name: &str) -> bool {
    protected::id(name).is_some_and(|id| id.get_version_num() == 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn movable_flag_round_trips_through_node_name() {
        for _ in 0..100 {
            for movable in [true, false] {
                let name = format!("_c_{}-latch-0000000007", new_id(movable));
                assert_eq!(is_movable(&name), movable, "{name}");
            }
        }
    }

    #[test]
    fn is_movable_returns_false_without_v8_uuid() {
        for name in [
            // A name created by Curator.
            "_c_870f69b4-1c1e-4d0e-8a4b-0d9f7a3f8e11-latch-0000000001",
            // Manually created and malformed names.
            "latch-0000000001",
            "_c_",
            "_c_870f69b4-1c1e-8d0e-8a4b",
            "870f69b4-1c1e-8d0e-8a4b-0d9f7a3f8e11-latch-0000000001",
            "_c_ééééééééééééééééééééééééééé-latch-0000000001",
        ] {
            assert!(!is_movable(name), "{name}");
        }
        let ours = "_c_870f69b4-1c1e-8d0e-8a4b-0d9f7a3f8e11-latch-0000000001";
        assert!(is_movable(ours));
    }
}
