//! Test server configuration, shared by all server implementations.

use std::collections::BTreeMap;
use std::path::Path;

/// Formats `path` as a `zoo.cfg` value, in which a backslash starts an escape sequence.
#[must_use]
pub fn config_path(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string().replace('\\', r"\\")
}

/// The `zoo.cfg` settings of a test server.
#[derive(Debug, Clone)]
pub struct Options {
    settings: BTreeMap<String, String>,
}

impl Default for Options {
    /// Returns the default settings for tests.
    ///
    /// `tickTime` is 200 ms, and session timeouts can range from two ticks to ten minutes. There is
    /// no connection limit, log preallocation is small, and TTL nodes are enabled. The container
    /// check interval is long enough that the check never runs during a test.
    fn default() -> Self {
        let mut options = Self::empty();
        for (key, value) in [
            ("tickTime", "200"),
            ("minSessionTimeout", "400"),
            ("maxSessionTimeout", "600000"),
            ("maxClientCnxns", "0"),
            ("preAllocSize", "64"),
            ("extendedTypesEnabled", "true"),
            ("4lw.commands.whitelist", "*"),
            ("znode.container.checkIntervalMs", "3600000"),
        ] {
            options.put(key, value);
        }
        options
    }
}

impl Options {
    /// Returns an empty set of options, which leaves the server's defaults in effect.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            settings: BTreeMap::new(),
        }
    }

    /// Applies the settings in `lines`. Each line must have the form `key=value`.
    ///
    /// # Panics
    /// If a line has no `=`.
    #[must_use]
    pub fn with_lines(mut self, lines: &str) -> Self {
        for line in lines.lines() {
            let (key, value) = line
                .split_once('=')
                .expect("each line has the form key=value");
            self.put(key, value);
        }
        self
    }

    /// Sets `key` to `value`.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.put(key, value);
        self
    }

    /// Sets `key` to `value` in place.
    pub fn put(&mut self, key: &str, value: impl ToString) {
        self.settings.insert(key.to_owned(), value.to_string());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.settings.remove(key);
    }

    /// Returns the settings, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}
