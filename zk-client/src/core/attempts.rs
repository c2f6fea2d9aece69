//! Tracks the result of the last connection attempt to each host. The results are reported in logs
//! and `Unreachable` errors.

use std::borrow::Cow;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

/// A description of why a connection attempt failed or a connection was lost.
pub(crate) type FailureReason = Cow<'static, str>;

#[derive(Debug)]
pub(crate) struct ConnectAttempts {
    /// The host names, in the order they appear in the connect string.
    hosts: Vec<String>,
    last_failure: Vec<Option<FailureReason>>,
    /// The last server that completed a handshake, or an empty string.
    last_server: String,
    /// The open file limit, if the process had almost reached it during the last attempt.
    pub(super) exhausted_fd_limit: Option<u64>,
}

impl ConnectAttempts {
    pub(crate) fn new(hosts: Vec<String>) -> Self {
        let last_failure = vec![None; hosts.len()];
        Self {
            hosts,
            last_failure,
            last_server: String::new(),
            exhausted_fd_limit: None,
        }
    }

    /// Replaces the host list. For each host in the new list, returns its index in the old list, or
    /// `None` if it was just added.
    pub(crate) fn replace_hosts(&mut self, hosts: Vec<String>) -> Vec<Option<usize>> {
        let index_of = |host| self.hosts.iter().position(|other| other == host);
        let old_indices: Vec<_> = hosts.iter().map(index_of).collect();
        let carried_over = old_indices
            .iter()
            .map(|old_index| self.last_failure[(*old_index)?].clone());
        self.last_failure = carried_over.collect();
        self.hosts = hosts;
        old_indices
    }

    /// Records the start of a connection attempt. If the host has already failed, that failure is
    /// kept, since it is more informative than "no response yet".
    pub(crate) fn on_start(&mut self, host: usize) {
        if let Some(failure) = self.last_failure.get_mut(host) {
            failure.get_or_insert("no response yet".into());
        }
    }

    pub(crate) fn on_failure(&mut self, host: usize, reason: FailureReason) {
        if let Some(failure) = self.last_failure.get_mut(host) {
            *failure = Some(reason);
        }
    }

    /// Records a completed handshake, after which the server may still ignore the credentials.
    pub(crate) fn on_attached(&mut self, host: usize) {
        self.last_server = self.host_name(Some(host)).to_owned();
        let reason =
            "session established, but the server did not reply to the authentication request";
        self.on_failure(host, reason.into());
    }

    pub(crate) fn last_server(&self) -> &str {
        &self.last_server
    }

    /// Returns the name of `host`. Only a connected host can have been removed from the list.
    pub(crate) fn host_name(&self, host: Option<usize>) -> &str {
        host.and_then(|host| self.hosts.get(host))
            .unwrap_or(&self.last_server)
    }

    /// Clears all recorded failures after a successful connection.
    pub(crate) fn on_success(&mut self) {
        self.last_failure.fill(None);
    }

    /// Returns a one-line summary of the last attempt for each host, with each result listed once.
    pub(crate) fn summary(&self) -> String {
        let mut groups: Vec<(Vec<&str>, &str)> = Vec::new();
        for (host, last) in self.hosts.iter().zip(&self.last_failure) {
            let failure = last.as_deref().unwrap_or("not tried");
            match groups.iter_mut().find(|(_, other)| *other == failure) {
                Some((hosts, _)) => hosts.push(host),
                None => groups.push((vec![host], failure)),
            }
        }
        let groups = groups
            .iter()
            .map(|(hosts, failure)| format!("{}: {failure}", hosts.join(", ")));
        let mut text = groups.collect::<Vec<_>>().join("; ");
        if let Some(limit) = self.exhausted_fd_limit {
            // Writing to a `String` cannot fail.
            let _ = write!(
                text,
                "; this process is at or near its open file limit of {limit} (ulimit -n)"
            );
        }
        text
    }

    /// Returns the `Unreachable` message for a caller that waited `waited_ms` for a connection.
    pub(crate) fn unreachable_reason(&self, waited_ms: u64) -> Arc<str> {
        let waited = Duration::from_millis(waited_ms);
        format!(
            "failed to connect to any server within {waited:?}: {}",
            self.summary()
        )
        .into()
    }

    /// Like [`unreachable_reason`](Self::unreachable_reason), while `host` serves only reads.
    pub(crate) fn read_only_reason(&self, host: usize, waited_ms: u64) -> Arc<str> {
        let waited = Duration::from_millis(waited_ms);
        format!(
            "found no read-write server within {waited:?}: {} is read-only because it is \
             partitioned from the quorum",
            self.host_name(Some(host))
        )
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_last_attempt_per_host() {
        let mut attempts =
            ConnectAttempts::new(vec!["a:1".to_owned(), "b:2".to_owned(), "c:3".to_owned()]);
        attempts.on_start(0);
        attempts.on_failure(0, "refused".into());
        attempts.on_start(0);
        attempts.on_start(2);
        assert_eq!(
            &*attempts.unreachable_reason(1_500),
            "failed to connect to any server within 1.5s: a:1: refused; b:2: not tried; c:3: no \
             response yet"
        );
        attempts.on_success();
        attempts.on_failure(9, "no such host".into());
        assert_eq!(
            &*attempts.unreachable_reason(15_000),
            "failed to connect to any server within 15s: a:1, b:2, c:3: not tried"
        );
    }
}
