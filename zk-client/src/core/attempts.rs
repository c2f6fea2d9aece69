//! What became of the last attempt to connect to each host: for the log, and for the error of whoever waited in vain.

use std::borrow::Cow;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

/// Why an attempt, or a connection, came to nothing.
pub(crate) type FailureReason = Cow<'static, str>;

#[derive(Debug)]
pub(crate) struct ConnectAttempts {
    /// As in the connect string.
    hosts: Vec<String>,
    last_failure: Vec<Option<FailureReason>>,
}

impl ConnectAttempts {
    pub(crate) fn new(hosts: Vec<String>) -> Self {
        let last_failure = vec![None; hosts.len()];
        Self {
            hosts,
            last_failure,
        }
    }

    /// Another list. Returns for each of its hosts which number it had before.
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

    /// What came of the attempt before says more than that there is another one.
    pub(crate) fn on_start(&mut self, host: usize) {
        if let Some(failure) = self.last_failure.get_mut(host) {
            failure.get_or_insert("no answer yet".into());
        }
    }

    pub(crate) fn on_failure(&mut self, host: usize, reason: FailureReason) {
        if let Some(failure) = self.last_failure.get_mut(host) {
            *failure = Some(reason);
        }
    }

    /// A server was reached: what was before does not matter any more.
    pub(crate) fn on_success(&mut self) {
        self.last_failure.fill(None);
    }

    /// The last attempt at each host, in one line.
    pub(crate) fn summary(&self) -> String {
        let mut text = String::new();
        for (index, (host, last)) in self.hosts.iter().zip(&self.last_failure).enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            let failure = last.as_deref().unwrap_or("not tried");
            // Writing to a string does not fail.
            let _ = write!(text, "{separator}{host}: {failure}");
        }
        text
    }

    /// The same for somebody who waited that long.
    pub(crate) fn unreachable_reason(&self, waited_ms: u64) -> Arc<str> {
        let waited = Duration::from_millis(waited_ms);
        format!("no server within {waited:?}: {}", self.summary()).into()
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
            "no server within 1.5s: a:1: refused; b:2: not tried; c:3: no answer yet"
        );
        attempts.on_success();
        attempts.on_failure(9, "no such host".into());
        assert_eq!(
            &*attempts.unreachable_reason(15_000),
            "no server within 15s: a:1: not tried; b:2: not tried; c:3: not tried"
        );
    }
}
