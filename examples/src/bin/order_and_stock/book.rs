//! What a service has written down: a file with a line for each order. It is replaced as a whole,
//! so that after a crash it is as it was before a change or after it. A real service has a database
//! for this.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Order numbers, and what the service knows of each. A clone is the same book.
#[derive(Clone, Debug)]
pub(crate) struct Book {
    path: PathBuf,
    entries: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Book {
    /// Reads the file; there need not be one yet.
    ///
    /// # Errors
    /// It cannot be read.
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

    /// All entries as they are now.
    pub(crate) fn entries(&self) -> BTreeMap<String, String> {
        let entries = self.entries.lock();
        entries.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the entries with a function. When this returns, what it did is on the disk.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, String>) -> T,
    ) -> io::Result<T> {
        // Tells the runtime that this thread waits for the disk.
        tokio::task::block_in_place(|| {
            let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
            let mut changed = entries.clone();
            let result = change(&mut changed);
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
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    File::open(directory)?.sync_all()
}
