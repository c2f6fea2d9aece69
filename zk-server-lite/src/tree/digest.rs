//! The digest of the tree, version 2. Two servers compare it to see whether they have the same data (disk-formats, 4).
//!
//! The digest of a node is the CRC-32 of its path, data and metadata, and that of the tree is the sum over all nodes.
//! Sessions, access lists and everything below `/zookeeper` are not included.

use crc32fast::Hasher;

use super::node::StatFields;

/// Bytes up to which a node is laid out in one piece for the checksum, which is fast for long pieces only.
const INLINE_BUFFER_BYTES: usize = 256;

/// Bytes of a node's metadata in its digest.
const STAT_LEN: usize = 60;

/// Whether nodes at this path count.
pub(crate) fn is_included(path: &str) -> bool {
    !path.starts_with("/zookeeper/")
}

/// The digest of one node. The root has two names, as the parent of `/a` and as itself; both count as the empty one.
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

/// The part that a node's metadata has in its digest. Where only that changes, path and data need not be gone through again,
/// which may be a megabyte for each child that is created: a CRC is linear, so the new digest is the old one, xor the old
/// part, xor the new part.
pub(crate) fn stat_crc(stat: &StatFields) -> u32 {
    crc32fast::hash(&encode_stat(stat))
}

/// A sum of digests with one of them replaced.
pub(crate) fn replace_in_sum(sum: u64, old: u32, new: u32) -> u64 {
    sum.wrapping_sub(u64::from(old))
        .wrapping_add(u64::from(new))
}

fn encode_stat(stat: &StatFields) -> [u8; STAT_LEN] {
    let mut stat_bytes = [0; STAT_LEN];
    let longs = [stat.czxid, stat.mzxid, stat.pzxid, stat.ctime, stat.mtime];
    for (chunk, value) in stat_bytes.chunks_exact_mut(8).zip(longs) {
        chunk.copy_from_slice(&value.to_be_bytes());
    }
    let ints = [stat.version, stat.cversion, stat.aversion];
    for (chunk, value) in stat_bytes[40..52].chunks_exact_mut(4).zip(ints) {
        chunk.copy_from_slice(&value.to_be_bytes());
    }
    stat_bytes[52..].copy_from_slice(&stat.owner.to_be_bytes());
    stat_bytes
}

#[cfg(test)]
mod tests {
    use zk_proto::{Acl, Zxid};

    use super::*;
    use crate::tree::{DataTree, NewNode, NodeId, ROOT};

    #[test]
    fn empty_tree_digest_matches_apache_zookeeper() {
        assert_eq!(DataTree::new(true).digest(), 0x51c6_d660);
    }
    /// The sum over all nodes, each gone through as a whole.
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
    fn incremental_digest_matches_recomputed_after_random_ops() {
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
