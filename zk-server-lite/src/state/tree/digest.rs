//! The version 2 tree digest, which servers compare to detect divergence (disk-formats, 4).
//!
//! A node's digest is the CRC-32 of its path, data and stat. The tree digest is the sum of all node
//! digests. Sessions, ACLs and everything under `/zookeeper/` are excluded.

use crc32fast::Hasher;

use super::node::StatFields;

/// The size of the stack buffer used for hashing small nodes.
///
/// The path, data and stat are copied into this buffer first, because CRC-32 is much faster on one
/// contiguous input than on several short ones.
const INLINE_BUFFER_BYTES: usize = 256;

/// The size in bytes of a stat as encoded for the digest.
const STAT_LEN: usize = 60;

/// Returns `true` if the node at `path` contributes to the digest.
pub(crate) fn is_included(path: &str) -> bool {
    !path.starts_with("/zookeeper/")
}

/// Computes a node's digest. The root may be passed as `""` or `"/"` and is hashed as `""`.
pub(crate) fn node_digest(path: &str, data: Option<&[u8]>, stat: &StatFields) -> u32 {
    let path = if path == "/" { "" } else { path };
    if !is_included(path) {
        return 0;
    }
    let stat_bytes = encode_stat(stat);
    let (path, data) = (path.as_bytes(), data.unwrap_or_default());
    let length = path.len() + data.len() + stat_bytes.len();
    if length <= INLINE_BUFFER_BYTES {
        let mut block = [0; INLINE_BUFFER_BYTES];
        let (path_buf, rest) = block.split_at_mut(path.len());
        let (data_buf, rest) = rest.split_at_mut(data.len());
        path_buf.copy_from_slice(path);
        data_buf.copy_from_slice(data);
        rest[..stat_bytes.len()].copy_from_slice(&stat_bytes);
        return crc32fast::hash(&block[..length]);
    }
    let mut hasher = Hasher::new();
    hasher.update(path);
    hasher.update(data);
    hasher.update(&stat_bytes);
    hasher.finalize()
}

/// Computes the CRC of a stat, for updating a node's digest incrementally.
///
/// CRC is linear, so after a stat-only change the new digest is
/// `old_digest ^ stat_crc(old) ^ stat_crc(new)`. This avoids rehashing up to a megabyte of a
/// parent's data each time a child is created.
pub(crate) fn stat_crc(stat: &StatFields) -> u32 {
    crc32fast::hash(&encode_stat(stat))
}

/// Returns `sum` with the node digest `old` replaced by `new`.
pub(crate) fn replace_in_sum(sum: u64, old: u32, new: u32) -> u64 {
    sum.wrapping_sub(u64::from(old))
        .wrapping_add(u64::from(new))
}

fn encode_stat(stat: &StatFields) -> [u8; STAT_LEN] {
    let mut stat_bytes = [0; STAT_LEN];
    let longs = [stat.czxid, stat.mzxid, stat.pzxid, stat.ctime, stat.mtime];
    for (chunk, value) in stat_bytes.as_chunks_mut::<8>().0.iter_mut().zip(longs) {
        *chunk = value.to_be_bytes();
    }
    let ints = [stat.version, stat.cversion, stat.aversion];
    for (chunk, value) in stat_bytes[40..52]
        .as_chunks_mut::<4>()
        .0
        .iter_mut()
        .zip(ints)
    {
        *chunk = value.to_be_bytes();
    }
    stat_bytes[52..].copy_from_slice(&stat.owner.to_be_bytes());
    stat_bytes
}

#[cfg(test)]
mod tests {
    use zk_proto::{Acl, Zxid};

    use super::*;
    use crate::state::tree::{DataTree, NewNode, NodeId, ROOT};

    #[test]
    fn empty_tree_digest_matches_apache_zookeeper() {
        assert_eq!(DataTree::new(true).digest(), 0x51c6_d660);
    }
    /// Computes the digest of a subtree from scratch.
    fn recompute_digest(tree: &DataTree, id: NodeId) -> u64 {
        let node = tree.node(id);
        let own = u64::from(node_digest(&tree.path(id), node.data(), &node.stat));
        let children = tree
            .slab
            .children(id)
            .map(|child| recompute_digest(tree, child));
        children.fold(own, u64::wrapping_add)
    }

    #[test]
    fn incremental_digest_equals_full_recomputation_after_random_operations() {
        let paths = ["/a", "/a/b", "/c", "/c/d", "/zookeeper/quota/e", "/c/d/f"];
        let mut rng = fastrand::Rng::with_seed(7);
        let mut tree = DataTree::new(false);
        for number in 1..5000 {
            let (zxid, path) = (Zxid(number), paths[rng.usize(..paths.len())]);
            let data = vec![7; rng.usize(..400)];
            match rng.u8(..4) {
                0 => {
                    let new = NewNode {
                        path,
                        hash: tree.hash(path),
                        data: Some(&data),
                        acl: None,
                        owner: 0,
                        parent_cversion: None,
                    };
                    tree.create(zxid, number, &new, None);
                }
                1 => tree.delete(path, zxid, None),
                2 => {
                    tree.set_data(zxid, number, path, Some(&data), number as i32, None);
                }
                _ => {
                    tree.set_acl(path, Some(&[Acl::read_unsafe()]), number as i32);
                }
            }
            assert_eq!(
                tree.digest(),
                recompute_digest(&tree, ROOT),
                "{number}: {path}"
            );
        }
    }
}
