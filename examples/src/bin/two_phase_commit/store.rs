//! A crash-safe file store that stands in for a database.
//!
//! The file has one line per order. Each update replaces the whole file atomically.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A durable map from order id to state. Clones share the same data.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    path: PathBuf,
    entries: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Store {
    /// Loads the store. A missing file is treated as empty.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let entries = text.lines().filter_map(|line| line.split_once(' '));
        let entries = entries.map(|(id, entry)| (id.to_owned(), entry.to_owned()));
        Ok(Self {
            path: path.to_owned(),
            entries: Arc::new(Mutex::new(entries.collect())),
        })
    }

    /// Returns a snapshot of all entries.
    pub(crate) fn entries(&self) -> BTreeMap<String, String> {
        let entries = self.entries.lock();
        entries.expect("mutex is not poisoned").clone()
    }

    /// Applies `update` to the entries and fsyncs the result.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn update<T>(
        &self,
        update: impl FnOnce(&mut BTreeMap<String, String>) -> T,
    ) -> io::Result<T> {
        // Let the runtime move other tasks off this thread during the fsync.
        tokio::task::block_in_place(|| {
            let mut entries = self.entries.lock().expect("mutex is not poisoned");
            let mut changed = entries.clone();
            let result = update(&mut changed);
            if *entries != changed {
                write(&self.path, &changed)?;
                *entries = changed;
            }
            Ok(result)
        })
    }
}

fn write(path: &Path, entries: &BTreeMap<String, String>) -> io::Result<()> {
    let next = path.with_extension("next");
    let mut file = File::create(&next)?;
    for (id, entry) in entries {
        writeln!(file, "{id} {entry}")?;
    }
    file.sync_all()?;
    fs::rename(&next, path)?;
    // Windows cannot open a directory as a file.
    if cfg!(windows) {
        return Ok(());
    }
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    File::open(directory)?.sync_all()
}
