//! How much of the tree a scan has seen, and what it had to skip.

use zk_client::{Error, ErrorCode, ErrorKind};

use super::label;

/// The number of unreadable paths that a report names.
const MAX_NAMED_PATHS: usize = 3;

#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage {
    pub(crate) nodes: usize,
    pub(crate) denied: Denied,
    /// The number of subtrees and recipes that were skipped because of a size limit.
    pub(crate) too_large: usize,
    /// Whether no node is left to visit.
    pub(crate) is_finished: bool,
}

impl Coverage {
    /// Returns whether something that the scan did not find is known to be absent.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_finished && self.denied.count() == 0 && self.too_large == 0
    }

    /// Counts a listing of `path` that failed because of its node. Returns any other error.
    pub(super) fn skip_subtree(&mut self, path: &str, error: Error) -> Result<(), Error> {
        match error {
            _ if is_too_large(&error) => self.too_large += 1,
            _ if error.is_no_auth() => self.denied.add_subtree(path),
            _ => return Err(error),
        }
        Ok(())
    }
}

/// The paths that were skipped because of `NoAuth`.
///
/// Only the scan counts them, because it visits each node once. The reads of locks meet the same
/// nodes, so theirs matter only as long as the scan has found none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Denied {
    subtrees: usize,
    first_subtrees: Vec<String>,
    in_lock: Option<String>,
}

impl Denied {
    fn add_subtree(&mut self, path: &str) {
        self.subtrees += 1;
        if self.first_subtrees.len() < MAX_NAMED_PATHS {
            self.first_subtrees.push(label(path.as_bytes()));
        }
    }

    pub(super) fn add_in_lock(&mut self, path: &str) {
        self.in_lock.get_or_insert_with(|| label(path.as_bytes()));
    }

    pub(crate) fn count(&self) -> usize {
        self.subtrees.max(self.first_paths().len())
    }

    /// Returns the first few paths. Long ones are cut short.
    pub(crate) fn first_paths(&self) -> &[String] {
        if self.subtrees > 0 {
            &self.first_subtrees
        } else {
            self.in_lock.as_slice()
        }
    }
}

pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ReplyTooLarge { .. }
            | ErrorKind::RequestTooLarge { .. }
            // Servers limit the size of a batch and of its reply.
            | ErrorKind::Server(ErrorCode::BAD_ARGUMENTS | ErrorCode::MARSHALLING_ERROR)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_of_a_lock_counts_only_until_the_scan_skips_one() {
        let mut coverage = Coverage {
            is_finished: true,
            ..Coverage::default()
        };
        coverage.denied.add_in_lock("/m/lock-2");
        coverage.denied.add_in_lock("/m/lock-2");
        assert!(!coverage.is_complete());
        assert_eq!(coverage.denied.count(), 1);
        assert_eq!(coverage.denied.first_paths(), ["/m/lock-2"]);

        coverage.denied.add_subtree("/m/lock-1");
        assert_eq!(coverage.denied.count(), 1);
        assert_eq!(coverage.denied.first_paths(), ["/m/lock-1"]);
    }
}
