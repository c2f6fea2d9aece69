//! The requests of the pipelined workloads, and the checks of their replies.
//!
//! No two connections use the same node, and replies come in order. So each connection knows which version, path and
//! content every reply must have. The null server has no versions: `has_data_tree` says whether to check them.

use std::rc::Rc;

use super::pipelined::RequestSource;
use crate::error::{BenchResult, ensure};
use crate::wire::{self, Cursor};

/// Bytes of a node read or set.
pub(crate) const DATA_LEN: usize = 1024;
/// Bytes of a node created.
const CREATE_DATA_LEN: usize = 100;
/// Creates in one multi.
pub(crate) const MULTI_LEN: usize = 10;

/// What the prepared nodes and every set hold: the node's number, its version, filling.
pub(crate) fn content(node: u32, version: u32) -> Vec<u8> {
    let mut data = vec![b'z'; DATA_LEN];
    data[..4].copy_from_slice(&node.to_be_bytes());
    data[4..8].copy_from_slice(&version.to_be_bytes());
    data
}

/// Gets and sets of prepared nodes.
pub(super) struct DataRequests {
    gets: Rc<Vec<Vec<u8>>>,
    /// Set requests of this lane's nodes; the version in the content is patched.
    sets: Vec<Vec<u8>>,
    content_offset: usize,
    /// This lane's nodes are `first`, `first + step`, and so on.
    first: usize,
    step: usize,
    /// Versions as of the newest request sent, and as of the newest reply.
    sent_versions: Vec<u32>,
    acked_versions: Vec<u32>,
    /// How many requests of ten are sets.
    sets_per_ten: usize,
    sent_count: usize,
    checked_count: usize,
    has_data_tree: bool,
}

impl DataRequests {
    /// `paths` are the prepared nodes, with [`content`] of version 0; the lane uses those numbered `first` modulo `step`.
    pub(super) fn new(
        paths: &[String],
        gets: &Rc<Vec<Vec<u8>>>,
        first: usize,
        step: usize,
        sets_per_ten: usize,
        has_data_tree: bool,
    ) -> Self {
        let nodes: Vec<usize> = (first..paths.len()).step_by(step).collect();
        let sets = nodes.iter().map(|node| {
            wire::set_data(
                &paths[*node],
                &content(u32::try_from(*node).expect("few nodes"), 0),
            )
        });
        let sets: Vec<_> = sets.collect();
        // All paths have one length: length, xid, op, path, then the content's own length.
        let content_offset = 4 + 8 + 4 + paths[first].len() + 4;
        Self {
            gets: Rc::clone(gets),
            sets,
            content_offset,
            first,
            step,
            sent_versions: vec![0; nodes.len()],
            acked_versions: vec![0; nodes.len()],
            sets_per_ten,
            sent_count: 0,
            checked_count: 0,
            has_data_tree,
        }
    }

    /// Which of the lane's nodes the request numbered `n` is for: scattered, so that gets meet sets.
    fn node_index(&self, n: usize) -> usize {
        let scattered = (n as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        usize::try_from(scattered).expect("32 bits are left") % self.sent_versions.len()
    }

    fn is_set(&self, n: usize) -> bool {
        n % 10 < self.sets_per_ten
    }
}

impl RequestSource for DataRequests {
    fn put_request(&mut self, xid: i32, out: &mut Vec<u8>) {
        let node = self.node_index(self.sent_count);
        if self.is_set(self.sent_count) {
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

    fn check_reply(&mut self, mut body: Cursor<'_>) -> BenchResult<()> {
        let node = self.node_index(self.checked_count);
        let set = self.is_set(self.checked_count);
        self.checked_count += 1;
        if set {
            self.acked_versions[node] += 1;
        } else {
            let data = body.buffer()?;
            ensure!(
                data.len() == DATA_LEN,
                "a node of {DATA_LEN} bytes came with {}",
                data.len()
            );
            if self.has_data_tree {
                let number = u32::try_from(self.first + node * self.step).expect("few nodes");
                ensure!(
                    data[..4] == number.to_be_bytes(),
                    "node {number} came with another's content"
                );
                ensure!(
                    data[4..8] == self.acked_versions[node].to_be_bytes(),
                    "node {number} came with stale content"
                );
            }
        }
        let stat = body.stat()?;
        body.expect_end()?;
        ensure!(
            stat.data_length == 1024 && stat.num_children == 0,
            "odd Stat {stat:?}"
        );
        if self.has_data_tree {
            let expected = i32::try_from(self.acked_versions[node]).unwrap_or(i32::MAX);
            ensure!(
                stat.version == expected,
                "version {} where {expected} is due",
                stat.version
            );
        }
        Ok(())
    }
}

/// Creates of nodes numbered upwards below one parent, singly or ten in a multi.
pub(super) struct CreateRequests {
    template: Vec<u8>,
    /// Where the ten digits of each path stand.
    digit_offsets: Vec<usize>,
    /// A whole path, for comparing.
    path: Vec<u8>,
    sent_count: u64,
    checked_count: u64,
}

/// Stands for the digits in a template; found again by [`wire::find_offsets`].
const DIGITS_PLACEHOLDER: &str = "##########";

impl CreateRequests {
    /// Nodes `parent/0000000000` and on, `per_request` in each request: 1 is a plain create.
    pub(super) fn new(parent: &str, per_request: usize) -> Self {
        let path = format!("{parent}/{DIGITS_PLACEHOLDER}");
        let template = if per_request == 1 {
            wire::create(&path, &[b'c'; CREATE_DATA_LEN], wire::PERSISTENT)
        } else {
            wire::multi_creates(&vec![path.clone(); per_request], &[b'c'; CREATE_DATA_LEN])
        };
        let digit_offsets = wire::find_offsets(&template, DIGITS_PLACEHOLDER.as_bytes());
        Self {
            template,
            digit_offsets,
            path: path.into_bytes(),
            sent_count: 0,
            checked_count: 0,
        }
    }
}

impl RequestSource for CreateRequests {
    fn put_request(&mut self, xid: i32, out: &mut Vec<u8>) {
        let offset = out.len();
        wire::put_request(out, &self.template, xid);
        for digit_offset in &self.digit_offsets {
            wire::put_digits(
                &mut out[offset + digit_offset..offset + digit_offset + 10],
                self.sent_count,
            );
            self.sent_count += 1;
        }
    }

    fn check_reply(&mut self, mut body: Cursor<'_>) -> BenchResult<()> {
        let digit_offset = self.path.len() - 10;
        let multi = self.digit_offsets.len() > 1;
        for _ in 0..self.digit_offsets.len() {
            if multi {
                let (op, done, err) = (body.int()?, body.byte()?, body.int()?);
                ensure!(
                    op == wire::op::CREATE && done == 0 && err == 0,
                    "odd multi result {op}, {done}, {err}"
                );
            }
            wire::put_digits(&mut self.path[digit_offset..], self.checked_count);
            self.checked_count += 1;
            let path = body.buffer()?;
            ensure!(
                path == self.path,
                "created {} instead of {}",
                path.escape_ascii(),
                self.path.escape_ascii()
            );
        }
        if multi {
            let end = (body.int()?, body.byte()?, body.int()?);
            ensure!(end == (-1, 1, -1), "odd end of a multi: {end:?}");
        }
        body.expect_end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_reply(path: &str) -> Vec<u8> {
        let mut body = Vec::new();
        wire::put_buffer(&mut body, path.as_bytes());
        body
    }

    #[test]
    fn create_reply_with_wrong_path_is_rejected() {
        let mut source = CreateRequests::new("/p", 1);
        let mut out = Vec::new();
        source.put_request(1, &mut out);
        assert_eq!(wire::find_offsets(&out, b"/p/0000000000").len(), 1);
        assert!(
            source
                .check_reply(Cursor::new(&create_reply("/p/0000000000")))
                .is_ok()
        );
        assert!(
            source
                .check_reply(Cursor::new(&create_reply("/p/0000000000")))
                .is_err(),
            "the next is number 1"
        );
    }

    fn stat(version: i32) -> [u8; wire::STAT_LEN] {
        let mut stat = [0; wire::STAT_LEN];
        stat[32..36].copy_from_slice(&version.to_be_bytes());
        stat[52..56].copy_from_slice(&1024_i32.to_be_bytes());
        stat
    }

    #[test]
    fn set_reply_with_skipped_version_is_rejected() {
        let paths = vec!["/n/0".to_owned()];
        let gets = Rc::new(vec![wire::get_data(&paths[0], false)]);
        let mut source = DataRequests::new(&paths, &gets, 0, 1, 10, true);
        let mut out = Vec::new();
        source.put_request(1, &mut out);
        source.put_request(2, &mut out);
        assert!(
            !wire::find_offsets(&out, &2_u32.to_be_bytes()).is_empty(),
            "the second set carries version 2"
        );
        assert!(source.check_reply(Cursor::new(&stat(1))).is_ok());
        assert!(source.check_reply(Cursor::new(&stat(3))).is_err());
    }

    #[test]
    fn get_reply_with_stale_content_is_rejected() {
        let paths = vec!["/n/0".to_owned()];
        let gets = Rc::new(vec![wire::get_data(&paths[0], false)]);
        let mut source = DataRequests::new(&paths, &gets, 0, 1, 0, true);
        source.put_request(1, &mut Vec::new());
        let mut body = Vec::new();
        wire::put_buffer(&mut body, &content(0, 5));
        body.extend_from_slice(&stat(0));
        assert!(source.check_reply(Cursor::new(&body)).is_err());
    }
}
