//! Request generation and reply verification for the pipelined workloads.
//!
//! Each connection uses its own set of nodes and receives its replies in order. It can therefore
//! predict the version and data in every reply. Versions and data are not verified for the
//! null server, which has no data tree.

use std::rc::Rc;

use crate::error::{BenchResult, ensure};
use crate::load::wire::{self, Cursor};

/// Data size for getData and setData, in bytes.
pub(crate) const DATA_LEN: usize = 1024;

/// Returns the expected data of a node at the given version. The data consists of the node number,
/// the version and filler bytes.
pub(crate) fn content(node: u32, version: u32) -> Vec<u8> {
    let mut data = vec![b'z'; DATA_LEN];
    data[..4].copy_from_slice(&node.to_be_bytes());
    data[4..8].copy_from_slice(&version.to_be_bytes());
    data
}

/// Generates the getData or setData requests for one connection. The nodes must already exist.
pub(super) struct DataRequests {
    gets: Rc<Vec<Vec<u8>>>,
    /// A prebuilt setData request for each of this connection's nodes. Each time a request is sent,
    /// the version number embedded in its data is updated.
    sets: Vec<Vec<u8>>,
    content_offset: usize,
    /// The index of this connection's first node. The connection uses nodes `first`,
    /// `first + step`, and so on.
    first: usize,
    step: usize,
    /// The version that each node will have once all requests sent so far are applied.
    sent_versions: Vec<u32>,
    /// The version of each node, according to the replies received so far.
    acked_versions: Vec<u32>,
    /// Whether to send setData rather than getData requests.
    is_write: bool,
    sent_count: usize,
    checked_count: usize,
    has_data_tree: bool,
}

impl DataRequests {
    /// Creates a request source that uses every `step`-th node in `paths`, starting at index
    /// `first`.
    ///
    /// The nodes must already exist and hold the data that [`content`] returns for version 0.
    pub(super) fn new(
        paths: &[String],
        gets: &Rc<Vec<Vec<u8>>>,
        first: usize,
        step: usize,
        is_write: bool,
        has_data_tree: bool,
    ) -> Self {
        let nodes: Vec<usize> = (first..paths.len()).step_by(step).collect();
        let sets = nodes.iter().map(|node| {
            wire::set_data(
                &paths[*node],
                &content(
                    u32::try_from(*node).expect("the node number fits in a u32"),
                    0,
                ),
            )
        });
        let sets: Vec<_> = sets.collect();
        // Skip the frame length, xid, opcode, path and data length. All paths are equally long.
        let content_offset = 4 + 8 + 4 + paths[first].len() + 4;
        Self {
            gets: Rc::clone(gets),
            sets,
            content_offset,
            first,
            step,
            sent_versions: vec![0; nodes.len()],
            acked_versions: vec![0; nodes.len()],
            is_write,
            sent_count: 0,
            checked_count: 0,
            has_data_tree,
        }
    }

    /// Returns the index of the node that the `n`-th request uses.
    ///
    /// The index is derived from a hash of `n`, so that the access pattern is not sequential.
    fn node_index(&self, n: usize) -> usize {
        let scattered = (n as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        usize::try_from(scattered).expect("a 32-bit value fits in a usize")
            % self.sent_versions.len()
    }

    /// Appends the next request, using the given xid.
    pub(super) fn put_request(&mut self, xid: i32, out: &mut Vec<u8>) {
        let node = self.node_index(self.sent_count);
        if self.is_write {
            self.sent_versions[node] += 1;
            let offset = out.len();
            wire::put_request(out, &self.sets[node], xid);
            let version_offset = offset + self.content_offset + 4;
            out[version_offset..version_offset + 4]
                .copy_from_slice(&self.sent_versions[node].to_be_bytes());
        } else {
            wire::put_request(out, &self.gets[self.first + node * self.step], xid);
        }
        self.sent_count += 1;
    }

    /// Verifies the body of the reply to the oldest outstanding request.
    pub(super) fn check_reply(&mut self, mut body: Cursor<'_>) -> BenchResult<()> {
        let node = self.node_index(self.checked_count);
        self.checked_count += 1;
        if self.is_write {
            self.acked_versions[node] += 1;
        } else {
            let data = body.buffer()?;
            ensure!(
                data.len() == DATA_LEN,
                "expected {DATA_LEN} bytes of node data, got {}",
                data.len()
            );
            if self.has_data_tree {
                let number = u32::try_from(self.first + node * self.step)
                    .expect("the node number fits in a u32");
                ensure!(
                    data[..4] == number.to_be_bytes(),
                    "read of node {number} returned another node's data"
                );
                ensure!(
                    data[4..8] == self.acked_versions[node].to_be_bytes(),
                    "read of node {number} returned stale data"
                );
            }
        }
        let stat = body.stat()?;
        body.expect_end()?;
        ensure!(
            stat.data_length == 1024 && stat.num_children == 0,
            "unexpected data length or child count in {stat:?}"
        );
        if self.has_data_tree {
            let expected = i32::try_from(self.acked_versions[node]).unwrap_or(i32::MAX);
            ensure!(
                stat.version == expected,
                "node has version {}, expected {expected}",
                stat.version
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(version: i32) -> [u8; wire::STAT_LEN] {
        let mut stat = [0; wire::STAT_LEN];
        stat[32..36].copy_from_slice(&version.to_be_bytes());
        stat[52..56].copy_from_slice(&1024_i32.to_be_bytes());
        stat
    }

    #[test]
    fn set_data_reply_is_rejected_if_it_skips_a_version() {
        let paths = vec!["/n/0".to_owned()];
        let gets = Rc::new(vec![wire::get_data(&paths[0])]);
        let mut source = DataRequests::new(&paths, &gets, 0, 1, true, true);
        let mut out = Vec::new();
        source.put_request(1, &mut out);
        source.put_request(2, &mut out);
        assert!(
            out.windows(DATA_LEN).any(|data| data == content(0, 2)),
            "the second setData must carry version 2"
        );
        assert!(source.check_reply(Cursor::new(&stat(1))).is_ok());
        assert!(source.check_reply(Cursor::new(&stat(3))).is_err());
    }

    #[test]
    fn get_data_reply_is_rejected_if_data_is_from_wrong_version() {
        let paths = vec!["/n/0".to_owned()];
        let gets = Rc::new(vec![wire::get_data(&paths[0])]);
        let mut source = DataRequests::new(&paths, &gets, 0, 1, false, true);
        source.put_request(1, &mut Vec::new());
        let mut body = Vec::new();
        wire::put_buffer(&mut body, &content(0, 5));
        body.extend_from_slice(&stat(0));
        assert!(source.check_reply(Cursor::new(&body)).is_err());
    }
}
