//! The files that hold a member's configurations, in Apache ZooKeeper's layout.
//!
//! `zoo.cfg.dynamic.next` holds the pending configuration. The committed one is in
//! `zoo.cfg.dynamic.<version>`, and takes effect when `zoo.cfg` is replaced with a copy that names
//! that file.
//!
//! If `zoo.cfg` cannot be replaced, as when it is a mounted file, a file in the data directory
//! takes its place from then on.

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zk_auth::text_file;
use zk_proto::properties::{self, Property};
use zk_proto::quorum::ServerId;
use zk_zab::{MemberConfig, Membership, QuorumConfig};

use crate::config::{ClientPort, UNLISTED_KEY, latin1, version_of};
use crate::storage::format::{Disk, StorageError, exists, read_small_file};

/// The file in the data directory that stands in for a `zoo.cfg` that cannot be replaced.
const SUBSTITUTE_FILE: &str = "reconfig.cfg";
const PENDING_SUFFIX: &str = ".dynamic.next";
const TEMP_SUFFIX: &str = ".tmp";

#[derive(Debug)]
pub(super) struct ConfigFiles {
    disk: Arc<dyn Disk>,
    /// The path of `zoo.cfg` or its substitute.
    path: PathBuf,
    my_id: ServerId,
    /// This server's latest line.
    local: Option<MemberConfig>,
    pending: Option<Arc<QuorumConfig>>,
}

impl ConfigFiles {
    /// Updates `membership` with any later configurations that are stored beside `path`, or in
    /// `data_dir`.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        data_dir: &Path,
        my_id: ServerId,
        membership: &mut Membership,
    ) -> Result<Self, StorageError> {
        let mut files = Self {
            disk,
            path,
            my_id,
            local: membership.member(my_id).cloned(),
            pending: None,
        };
        if !membership.reconfig_enabled {
            return Ok(files);
        }
        files.load(membership)?;
        let substitute = data_dir.join(SUBSTITUTE_FILE);
        let has_substitute = exists(&*files.disk, &substitute)?;
        if has_substitute || !files.try_rewrite()? {
            tracing::warn!(
                "the membership is kept in {}, because {} could not be replaced; the server.N \
                 lines of the latter are only the initial membership",
                substitute.display(),
                files.path.display()
            );
            files.path = substitute;
            if !has_substitute && files.pending.is_some() {
                files.set_pending(files.pending.clone())?;
            }
            files.replace(&files.path, &files.read_static()?.0)?;
            files.load(membership)?;
        }
        files.remove_superseded(&membership.committed)?;
        membership.pending.clone_from(&files.pending);
        Ok(files)
    }

    /// Reads the pending configuration, and the committed one if it is later than `membership`'s.
    fn load(&mut self, membership: &mut Membership) -> Result<(), StorageError> {
        let (_, properties) = self.read_static()?;
        let dynamic = properties
            .iter()
            .rfind(|property| key(property) == "dynamicConfigFile");
        if let Some(path) = dynamic.map(|property| Path::new(property.value.trim()))
            && version_of(path) > membership.committed.version()
        {
            let config = self
                .read_config(path)
                .map_err(StorageError::io("read", path))?;
            membership.committed = config.with_version(version_of(path)).into();
        }
        let path = self.sibling(PENDING_SUFFIX);
        self.pending = match self.read_config(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            config => Some(config.map_err(StorageError::io("read", &path))?.into()),
        };
        Ok(())
    }

    pub(super) fn set_pending(
        &mut self,
        config: Option<Arc<QuorumConfig>>,
    ) -> Result<(), StorageError> {
        let path = self.sibling(PENDING_SUFFIX);
        match &config {
            Some(config) => self.replace(&path, &file_text(config, true))?,
            None => (self.disk.remove(&path).and_then(|()| self.sync_dir()))
                .map_err(StorageError::io("remove", &path))?,
        }
        self.pending = config;
        Ok(())
    }

    pub(super) fn set_committed(&mut self, config: &QuorumConfig) -> Result<(), StorageError> {
        let (old_text, properties) = self.read_static()?;
        if properties
            .iter()
            .any(|property| key(property).starts_with("server."))
        {
            self.replace(&self.sibling(".bak"), &old_text)?;
        }
        let dynamic = self.sibling(&format!(".dynamic.{:x}", config.version().0));
        self.replace(&dynamic, &file_text(config, false))?;

        let listed = config.member(self.my_id);
        let previous = self.local.take().or_else(|| unlisted_line(&properties));
        // A line with a client address replaces the keys of its ports, and of those that it drops.
        let replacing = listed.filter(|line| line.has_client_address());
        let lines = replacing
            .into_iter()
            .chain(replacing.and(previous.as_ref()));
        let replaced: Vec<_> = lines
            .flat_map(ports_of)
            .flat_map(|(port, _)| port.keys())
            .collect();
        let mut text = remove_lines(&old_text, &properties, |key| {
            let prefixes = ["server.", "group.", "weight.", UNLISTED_KEY];
            prefixes.iter().any(|prefix| key.starts_with(prefix))
                || matches!(key, "dynamicConfigFile" | "peerType")
                || replaced.contains(&key)
        });
        // Keep what this server needs to start again, but the new configuration lacks.
        let is_port = |property| matches!(key(property), "clientPort" | "secureClientPort");
        match (listed, &previous) {
            (None, Some(local)) => {
                text += &format!("{UNLISTED_KEY}{}={local}\n", local.id);
            }
            (Some(_), Some(local)) if replacing.is_none() && !properties.iter().any(is_port) => {
                for (port, (host, number)) in ports_of(local) {
                    let [port_key, host_key] = port.keys();
                    text += &format!("{port_key}={number}\n{host_key}={host}\n");
                }
            }
            _ => {}
        }
        text += &format!("dynamicConfigFile={}\n", escape(&dynamic.to_string_lossy()));
        self.replace(&self.path, &text)?;
        self.local = listed.cloned().or(previous);
        self.remove_superseded(config)
    }

    /// Removes the pending file unless it is later than `committed`. This needs no fsync, because
    /// `open` would remove it again.
    fn remove_superseded(&mut self, committed: &QuorumConfig) -> Result<(), StorageError> {
        let path = self.sibling(PENDING_SUFFIX);
        match self
            .pending
            .take_if(|pending| pending.version() <= committed.version())
        {
            Some(_) => (self.disk.remove(&path)).map_err(StorageError::io("remove", &path)),
            None => Ok(()),
        }
    }

    /// Replaces `zoo.cfg` with the same content, and returns `false` if that is not allowed.
    ///
    /// This also persists the renames of a killed process.
    fn try_rewrite(&self) -> Result<bool, StorageError> {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
        match self.replace(&self.path, &self.read_static()?.0) {
            Err(StorageError::Io { cause, .. })
                if [PermissionDenied, ReadOnlyFilesystem, ResourceBusy].contains(&cause.kind()) =>
            {
                // The copy exists only if the rename was the step that failed.
                let _ = self.disk.remove(&self.sibling(TEMP_SUFFIX));
                Ok(false)
            }
            Err(error) if error.is_disk_full() => {
                let synced = self
                    .sync_dir()
                    .map_err(StorageError::io("fsync", &self.path));
                synced.map(|()| true)
            }
            result => result.map(|()| true),
        }
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(suffix);
        path.into()
    }

    fn sync_dir(&self) -> io::Result<()> {
        let dir = self.path.parent().filter(|dir| *dir != Path::new(""));
        self.disk.sync_dir(dir.unwrap_or_else(|| Path::new(".")))
    }

    /// Reads a file as ISO-8859-1, which preserves UTF-8 too when it is written back.
    fn read(&self, path: &Path) -> io::Result<String> {
        let bytes = read_small_file(&*self.disk, path, usize::MAX)?;
        Ok(latin1(&text_file::decode_all(&bytes[..])?))
    }

    fn read_config(&self, path: &Path) -> io::Result<QuorumConfig> {
        self.read(path)?.parse().map_err(io::Error::other)
    }

    /// Reads `zoo.cfg`, which an embedded server may not have yet.
    fn read_static(&self) -> Result<(String, Vec<Property>), StorageError> {
        let read = || {
            let text = match self.read(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
                text => text?,
            };
            let properties = properties::parse(&text).map_err(io::Error::other)?;
            Ok((text, properties))
        };
        read().map_err(StorageError::io("read", &self.path))
    }

    /// Atomically replaces `path` with a file that has the permissions of `zoo.cfg`.
    fn replace(&self, path: &Path, text: &str) -> Result<(), StorageError> {
        let bytes: Vec<_> = text.chars().map(|ch| ch as u8).collect();
        let temp = self.sibling(TEMP_SUFFIX);
        let write = || {
            let file = self.disk.create(&temp)?;
            file.write_at(&bytes, 0)?;
            self.disk.copy_permissions(&self.path, &temp)?;
            file.sync()?;
            self.disk.rename(&temp, path)?;
            self.sync_dir()
        };
        write().map_err(StorageError::io("write", path))
    }
}

fn key(property: &Property) -> &str {
    let key = &property.key;
    key.trim_prefix("zookeeper.")
}

/// Returns the client ports that `line` has an address for.
fn ports_of(line: &MemberConfig) -> impl Iterator<Item = (ClientPort, &(String, u16))> {
    let ports = ClientPort::BOTH.into_iter();
    ports.filter_map(|port| Some((port, port.address_in(line)?)))
}

fn unlisted_line(properties: &[Property]) -> Option<MemberConfig> {
    properties.iter().rev().find_map(|property| {
        let id = key(property).strip_prefix(UNLISTED_KEY)?.parse().ok()?;
        MemberConfig::parse(id, property.value.trim())
    })
}

/// Formats a dynamic file as Apache ZooKeeper does: sorted, and without a final newline.
fn file_text(config: &QuorumConfig, with_version: bool) -> String {
    let text = config.to_string();
    let mut lines: Vec<_> = text.lines().collect();
    lines.retain(|line| with_version || !line.starts_with("version="));
    lines.sort_unstable();
    lines.join("\n")
}

/// Returns `text` without the matching properties. Comments and the order of the rest are kept.
fn remove_lines(text: &str, properties: &[Property], matches: impl Fn(&str) -> bool) -> String {
    let (mut kept, mut is_removed, mut continues) = (String::new(), false, false);
    for (line, number) in properties::lines(text).zip(1..) {
        match properties.iter().find(|property| property.line == number) {
            Some(property) => is_removed = matches(key(property)),
            None => is_removed &= continues,
        }
        continues = line.chars().rev().take_while(|ch| *ch == '\\').count() % 2 == 1;
        if !is_removed {
            kept.extend([line, "\n"]);
        }
    }
    if continues {
        kept.push('\n');
    }
    kept
}

/// Escapes a value for a properties file.
fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for unit in value.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') if byte != b'\\' => escaped.push(byte.into()),
            // Writing to a `String` cannot fail.
            _ => drop(write!(escaped, "\\u{unit:04x}")),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::format::memory::{CrashMode, MemoryDisk};

    fn open(disk: &MemoryDisk, membership: &mut Membership) -> ConfigFiles {
        let (disk, path) = (Arc::new(disk.clone()), "/conf/zoo.cfg".into());
        ConfigFiles::open(disk, path, Path::new("/data"), ServerId(1), membership).unwrap()
    }

    #[test]
    fn configurations_survive_restarts_if_zoo_cfg_is_a_mounted_file() {
        let config = |version| format!("server.1=a:1:2\nversion={version}");
        let parse = |version| config(version).parse::<QuorumConfig>().unwrap();
        let start = |disk: &MemoryDisk| {
            let mut membership = Membership::from(parse(0));
            membership.reconfig_enabled = true;
            let files = open(disk, &mut membership);
            let pending = membership.pending.map(|it| it.version().0);
            (files, (membership.committed.version().0, pending))
        };
        let (disk, path) = (MemoryDisk::new(), Path::new("/conf/zoo.cfg"));
        for dir in ["/conf", "/data"] {
            disk.create_dir(Path::new(dir)).unwrap();
        }
        disk.put(path, b"server.1=a:1:2");
        disk.put(
            Path::new("/conf/zoo.cfg.dynamic.next"),
            config(9).as_bytes(),
        );
        disk.mount(path);
        assert_eq!(start(&disk).1, (0, Some(9)));
        let (mut files, versions) = start(&disk);
        assert_eq!(versions, (0, Some(9)));
        files.set_pending(None).unwrap();
        files.set_committed(&parse(7)).unwrap();
        assert_eq!(start(&disk).1, (7, None));
        // The mount does not outlast the crash, but the substitute stays in use.
        assert_eq!(start(&disk.crash(CrashMode::LoseAll)).1, (7, None));
        assert_eq!(disk.content(path).unwrap(), b"server.1=a:1:2");
    }

    #[test]
    fn first_line_of_a_file_from_windows_is_replaced_like_the_others() {
        for bytes in testkit::saved::on_windows("server.1=a:1:2\ntickTime=5\n") {
            let (disk, path) = (MemoryDisk::new(), Path::new("/conf/zoo.cfg"));
            disk.create_dir(Path::new("/conf")).unwrap();
            disk.put(path, &bytes);
            let config: QuorumConfig = "server.1=a:1:2\nversion=7".parse().unwrap();
            let mut files = open(&disk, &mut config.clone().into());
            files.set_committed(&config).unwrap();
            let expected = b"tickTime=5\ndynamicConfigFile=/conf/zoo.cfg.dynamic.7\n";
            assert_eq!(disk.content(path).unwrap(), expected);
        }
    }

    #[test]
    fn removed_client_port_is_kept_only_if_there_is_no_other() {
        for (settings, is_kept) in [("", true), ("secureClientPort=2281", false)] {
            let (disk, path) = (MemoryDisk::new(), Path::new("/conf/zoo.cfg"));
            disk.create_dir(Path::new("/conf")).unwrap();
            disk.put(path, settings.as_bytes());
            let old: QuorumConfig = "server.1=a:1:2;3".parse().unwrap();
            let mut files = open(&disk, &mut old.into());
            files
                .set_committed(&"server.1=a:1:2\nversion=7".parse().unwrap())
                .unwrap();
            assert_eq!(files.read(path).unwrap().contains("clientPort=3"), is_kept);
        }
    }

    #[test]
    fn line_replaces_the_keys_of_the_ports_that_it_has_or_drops() {
        let both = "clientPort=3\nsecureClientPort=4\n";
        for (settings, old, new, kept) in [
            (both, "", ";3;4", ""),
            (both, "", ";;4", "clientPort=3\n"),
            (both, ";3", ";3", "secureClientPort=4\n"),
            (both, ";3", ";;4", ""),
            ("", ";3;4", ";;4", ""),
            (
                "",
                ";;b:4",
                "",
                "secureClientPort=4\nsecureClientPortAddress=b\n",
            ),
        ] {
            let (disk, path) = (MemoryDisk::new(), Path::new("/conf/zoo.cfg"));
            disk.create_dir(Path::new("/conf")).unwrap();
            disk.put(path, settings.as_bytes());
            let parse = |fields| format!("server.1=a:1:2{fields}").parse::<QuorumConfig>();
            let mut files = open(&disk, &mut parse(old).unwrap().into());
            files.set_committed(&parse(new).unwrap()).unwrap();
            let expected = format!("{kept}dynamicConfigFile=/conf/zoo.cfg.dynamic.0\n");
            assert_eq!(files.read(path).unwrap(), expected, "{old} to {new}");
        }
    }
}
