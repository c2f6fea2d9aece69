//! The settings of a test server. They are the same for every kind of server.

use std::collections::BTreeMap;

/// The settings of a test server, as keys of `zoo.cfg`, the same for every kind.
#[derive(Debug, Clone)]
pub struct Options {
    settings: BTreeMap<String, String>,
}

impl Default for Options {
    /// Short ticks, any session timeout from two of them to ten minutes, no limit on connections, small log files,
    /// TTL nodes enabled, no container sweep within a test.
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
    /// Returns no settings, which leaves the server's defaults.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            settings: BTreeMap::new(),
        }
    }

    /// Sets the keys in `lines`, one `key=value` per line.
    ///
    /// # Panics
    /// If a line has no `=`.
    #[must_use]
    pub fn with_lines(mut self, lines: &str) -> Self {
        for line in lines.lines() {
            let (key, value) = line.split_once('=').expect("key=value");
            self.put(key, value);
        }
        self
    }

    /// Sets one key.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.put(key, value);
        self
    }

    pub(crate) fn put(&mut self, key: &str, value: impl ToString) {
        self.settings.insert(key.to_owned(), value.to_string());
    }

    /// All keys, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}
