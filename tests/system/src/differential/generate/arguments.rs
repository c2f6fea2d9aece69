//! Generators for random paths, data, versions and ACLs.
//!
//! The values come from small sets, so that operations often affect each other.

use bytes::Bytes;
use zk_proto::{Acl, Id, Perms};

use super::Generator;
use crate::differential::ApacheVersion;

/// A kind of watch. When testing against 3.8.0, each path gets only one kind of watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WatchKind {
    OneShot,
    Persistent,
    Recursive,
}

/// Invalid paths that every server rejects in write requests.
const INVALID_PATHS: [&str; 14] = [
    "",
    "zzz",
    "//x",
    "/o/",
    "/o/.",
    "/o/..",
    "/o//a",
    "/./x",
    "/o/\0",
    "/o/\u{1}",
    "/o/\u{7f}",
    "/o/\u{e000}",
    "/o/\u{fffb}",
    "/o/\u{1f600}",
];

const RESERVED_PATHS: [&str; 5] = [
    "/",
    "/zookeeper",
    "/zookeeper/quota",
    "/zookeeper/config",
    "/zookeeper/quota/q",
];

const NAMES: [&str; 3] = ["a", "b", "c"];

impl Generator {
    /// Returns a random path, often a recently used one.
    pub(super) fn path(&mut self) -> String {
        if self.chance(45) && !self.recent_paths.is_empty() {
            let path = self.recent_paths[self.rng.usize(..self.recent_paths.len())].clone();
            if !(self.pipelined && path.starts_with("/q")) {
                return path;
            }
        }
        let path = self.new_path();
        if self.recent_paths.len() < 12 {
            self.recent_paths.push(path.clone());
        } else {
            let index = self.rng.usize(..self.recent_paths.len());
            self.recent_paths[index].clone_from(&path);
        }
        path
    }

    pub(super) fn new_path(&mut self) -> String {
        match self.rng.u32(..100) {
            0..=2 => self.pick(&INVALID_PATHS).to_owned(),
            3..=6 => self.pick(&RESERVED_PATHS).to_owned(),
            7..=9 => format!("/{}", self.pick(&NAMES)),
            10..=21 if !self.pipelined && !self.restarts => self.path_below("/q"),
            22..=36 => self.path_below("/l"),
            _ => self.path_below("/o"),
        }
    }

    pub(super) fn path_below(&mut self, root: &str) -> String {
        let mut path = root.to_owned();
        for _ in 0..self.pick(&[0, 1, 1, 1, 2, 2, 3]) {
            path.push('/');
            if self.chance(20) {
                let prefix = self.pick(&["", "s", "s"]);
                path.push_str(&format!("{prefix}{:010}", self.rng.u32(..8)));
            } else {
                path.push_str(self.pick(&NAMES));
            }
        }
        path
    }

    /// Returns a path for `exists`. When testing against 3.8.0, returns only paths that every
    /// connection can read.
    pub(super) fn readable_path(&mut self) -> String {
        loop {
            let path = self.path();
            // See `exists-unreadable` in `DEVIATIONS_38`.
            if !(self.rules.version == ApacheVersion::V38 && may_deny_read(&path)) {
                return path;
            }
        }
    }

    /// Returns a path on which this kind of watch is allowed.
    pub(super) fn watch_path(&mut self, kind: WatchKind) -> String {
        loop {
            let path = self.echoed_path();
            if self.allows_watch(&path, kind) {
                return path;
            }
        }
    }

    /// Returns a path that servers echo unchanged in replies and events.
    pub(super) fn echoed_path(&mut self) -> String {
        loop {
            let path = self.path();
            // See `surrogates` in `DIFFERENCES`.
            if path.chars().all(|char| char.len_utf8() < 4) {
                return path;
            }
        }
    }

    pub(super) fn allows_watch(&self, path: &str, kind: WatchKind) -> bool {
        // See `watch-modes` in `DEVIATIONS_38`.
        self.rules.version == ApacheVersion::V39 || watch_kind_of(path) == kind
    }

    pub(super) fn version(&mut self) -> i32 {
        self.pick(&[-1, -1, -1, -1, 0, 0, 1, 2, -2, 7])
    }

    pub(super) fn data(&mut self) -> Option<Bytes> {
        match self.rng.u32(..10) {
            0 => None,
            1 => Some(Bytes::new()),
            2 => Some(vec![b'x'; self.rng.usize(100..3000)].into()),
            _ => {
                let length = self.rng.usize(1..12);
                Some(
                    std::iter::repeat_with(|| self.rng.u8(..))
                        .take(length)
                        .collect::<Vec<_>>()
                        .into(),
                )
            }
        }
    }

    /// Returns a random ACL for the node at `path`. The ACL can deny READ only under `/l`.
    pub(super) fn acl(&mut self, path: &str) -> Option<Vec<Acl>> {
        if self.chance(55) {
            return Some(vec![Acl::open_unsafe()]);
        }
        match self.rng.u32(..20) {
            0 => return None,
            1 => return Some(Vec::new()),
            _ => {}
        }
        let count = self.rng.usize(1..4);
        let mut list: Vec<Acl> = (0..count).map(|_| self.acl_entry()).collect();
        // See `exists-unreadable` in `DEVIATIONS_38` and `setWatches-unreadable` in `DIFFERENCES`.
        if !may_deny_read(path) {
            let index = self.rng.usize(..=list.len());
            list.insert(index, Acl::read_unsafe());
        }
        if self.chance(10) {
            list.push(list[0].clone());
        }
        Some(list)
    }

    pub(super) fn acl_entry(&mut self) -> Acl {
        let perms = Perms(self.pick(&[1, 2, 4, 6, 8, 12, 16, 18, 27, 30, 31, 31, 31, 0, 255]));
        let valid = [
            ("world", "anyone"),
            ("world", "anyone"),
            ("auth", ""),
            ("auth", "x"),
            ("digest", DIGEST_U1),
            ("digest", DIGEST_U2),
            ("ip", "127.0.0.1"),
            ("ip", "127.0.0.1/8"),
            ("ip", "127.0.0.0/24"),
            match self.rules.version {
                ApacheVersion::V38 => ("ip", "10.1.2.3"),
                ApacheVersion::V39 => ("ip", "::/0"),
            },
        ];
        let invalid = [
            ("world", "someone"),
            ("digest", "abc"),
            ("digest", "a:b:c"),
            ("ip", "300.0.0.1"),
            ("ip", "127.0.0.1/33"),
            ("ip", "::1/129"),
            ("nonsense", "x"),
            ("super", ""),
            ("", ""),
        ];
        let (scheme, id) = if self.chance(6) {
            self.pick(&invalid)
        } else {
            self.pick(&valid)
        };
        Acl {
            perms,
            id: Id::new(scheme, id),
        }
    }
}

/// Returns whether an ACL at `path` may deny READ.
pub(super) fn may_deny_read(path: &str) -> bool {
    path == "/l" || path.starts_with("/l/")
}
/// Returns the only kind of watch that may be set on `path` when testing against 3.8.0.
fn watch_kind_of(path: &str) -> WatchKind {
    match path.bytes().fold(0u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    }) % 4
    {
        0 => WatchKind::Persistent,
        1 => WatchKind::Recursive,
        _ => WatchKind::OneShot,
    }
}

/// The digest ids of the users `u1:p1` and `u2:p2`.
const DIGEST_U1: &str = "u1:fpT/y03U+EjItKZOSLGvjnJlyng=";
const DIGEST_U2: &str = "u2:o9NxcCGDPOlcV7JVhmKHOf5ctVE=";
