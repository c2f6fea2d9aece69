//! Who can be moved to the end of a queue: whoever queues again when the node is deleted with which it waits. The node's name says so.
//!
//! Pure. The names are those that Curator makes, `_c_<uuid>-latch-<number>`, but the UUID is of version 8, whose bits are the program's
//! own. Java programs, and whoever else does not know this, write random UUIDs, which are of version 4. So nobody is taken for movable
//! who is not.

use uuid::{Builder, Uuid};
use zk_client::protected;

/// The UUID for the name of one node of somebody who is movable, or is not.
pub(crate) fn new_id(movable: bool) -> Uuid {
    let random = protected::random_id();
    if movable {
        Builder::from_custom_bytes(random.into_bytes()).into_uuid()
    } else {
        random
    }
}

/// Whether the one who made the node of this name is movable.
pub(crate) fn is_movable(name: &str) -> bool {
    protected::id(name).is_some_and(|id| id.get_version_num() == 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_encodes_movability() {
        for _ in 0..100 {
            for movable in [true, false] {
                let name = format!("_c_{}-latch-0000000007", new_id(movable));
                assert_eq!(is_movable(&name), movable, "{name}");
            }
        }
    }

    #[test]
    fn name_without_v8_uuid_is_not_movable() {
        for name in [
            // Curator's.
            "_c_870f69b4-1c1e-4d0e-8a4b-0d9f7a3f8e11-latch-0000000001",
            // Made by hand, and with half a name.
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
