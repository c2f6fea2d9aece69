//! Locates the jars of Apache ZooKeeper and Curator, and reads their versions.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::java;

/// The environment variable that names a directory of jars to use instead of Debian's.
pub const JARS_VAR: &str = "ZK_TEST_JARS";

/// The manifest of Debian's `zookeeper.jar` lists all its dependencies except parts of Netty and an
/// SLF4J backend.
const DEBIAN_ZOOKEEPER: [&str; 4] = [
    "zookeeper.jar",
    "netty-codec.jar",
    "netty-resolver.jar",
    "netty-transport-native-unix-common.jar",
];

/// The prefixes of the jars that bind SLF4J to a logging library.
const LOG_BACKENDS: [&str; 6] = [
    "logback-",
    "log4j-slf4j",
    "slf4j-jdk14",
    "slf4j-log4j",
    "slf4j-reload4j",
    "slf4j-simple",
];

/// Whether a Java program logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logging {
    /// The class path has a logging backend.
    On,
    /// It has none. Some backends write to stdout by default, and Logback does so at debug level.
    Off,
}

/// Where ZooKeeper and Curator come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Jars {
    /// Debian's packages.
    Debian,
    /// A directory that also has their dependencies, such as the `lib` of a ZooKeeper release.
    Directory(PathBuf),
}

impl Jars {
    /// Returns the directory in [`JARS_VAR`], or Debian's packages if it is not set.
    #[must_use]
    pub fn from_env() -> Self {
        let directory = std::env::var_os(JARS_VAR).filter(|path| !path.is_empty());
        directory.map_or(Self::Debian, |path| Self::Directory(path.into()))
    }

    /// Returns the class path of ZooKeeper's server and client.
    ///
    /// # Errors
    /// Same as [`find`](Self::find).
    pub fn zookeeper(&self, logging: Logging) -> Result<Vec<PathBuf>, String> {
        self.find("zookeeper")?;
        self.find("zookeeper-jute")?;
        let Self::Directory(directory) = self else {
            let backend = match logging {
                Logging::On => "slf4j-simple.jar",
                Logging::Off => "slf4j-nop.jar",
            };
            return java::debian_jars(&[&DEBIAN_ZOOKEEPER[..], &[backend]].concat(), "zookeeper");
        };
        let is_backend = |name: &str| LOG_BACKENDS.iter().any(|it| name.starts_with(it));
        list(directory, |name| {
            logging == Logging::On || !is_backend(name)
        })
    }

    /// Returns the class path of Curator's recipes, without logging.
    ///
    /// # Errors
    /// Same as [`find`](Self::find).
    pub fn curator(&self) -> Result<Vec<PathBuf>, String> {
        let artifacts = ["curator-recipes", "curator-framework", "curator-client"];
        let jars = artifacts.into_iter().map(|artifact| self.find(artifact));
        let mut jars = jars.collect::<Result<Vec<_>, _>>()?;
        jars.extend(self.zookeeper(Logging::Off)?);
        Ok(jars)
    }

    /// Returns the jar of a ZooKeeper or Curator artifact, such as `curator-client`.
    ///
    /// # Errors
    /// If it is missing, or the directory has several versions. There is no fallback to Debian's.
    pub fn find(&self, artifact: &str) -> Result<PathBuf, String> {
        let Self::Directory(directory) = self else {
            let packages = "zookeeper libcurator-recipes-java libcurator-discovery-java";
            return Ok(java::debian_jars(&[&format!("{artifact}.jar")], packages)?.remove(0));
        };
        let jars = list(directory, |name| {
            let suffix = name.strip_prefix(artifact).map(str::as_bytes);
            matches!(suffix, Some([] | [b'-', b'0'..=b'9', ..]))
        })?;
        match &jars[..] {
            [jar] => Ok(jar.clone()),
            _ => Err(format!(
                "{} must have exactly one `{artifact}` jar, but has {}",
                directory.display(),
                jars.len()
            )),
        }
    }

    /// Returns the version that Maven recorded inside an artifact's jar.
    ///
    /// # Errors
    /// If the jar or the JDK is missing, or the jar has no version.
    pub fn version(&self, artifact: &str) -> Result<String, String> {
        let jar = self.find(artifact)?;
        let project = artifact.split('-').next().unwrap_or(artifact);
        let entry = format!("META-INF/maven/org.apache.{project}/{artifact}/pom.properties");
        let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mut extract = Command::new(java::tool_path("jar"));
        java::stdout_of(
            extract
                .current_dir(&scratch)
                .arg("xf")
                .arg(&jar)
                .arg(&entry),
        )?;
        let missing = || format!("{} has no version in {entry}", jar.display());
        let text = fs::read_to_string(scratch.path().join(&entry)).map_err(|_| missing())?;
        let version = text.lines().find_map(|line| line.strip_prefix("version="));
        version.map(str::to_owned).ok_or_else(missing)
    }
}

/// Returns the canonical paths of the jars whose name, without `.jar`, is selected.
fn list(directory: &Path, is_selected: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, String> {
    let failed = |path: &Path, error| {
        // Cargo runs each test in its package's directory, so show where a relative path led.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        format!("failed to read jars from {}: {error}", path.display())
    };
    let mut jars = BTreeSet::new();
    for entry in fs::read_dir(directory).map_err(|error| failed(directory, error))? {
        let entry = entry.map_err(|error| failed(directory, error))?;
        let (name, path) = (entry.file_name(), entry.path());
        if (name.to_string_lossy().strip_suffix(".jar")).is_some_and(&is_selected) {
            jars.insert(path.canonicalize().map_err(|error| failed(&path, error))?);
        }
    }
    Ok(jars.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(names: &str) -> (tempfile::TempDir, Jars) {
        let directory = tempfile::tempdir().unwrap();
        for name in names.split(' ') {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let jars = Jars::Directory(directory.path().to_owned());
        (directory, jars)
    }

    #[test]
    fn release_directory_has_zookeeper_but_no_curator() {
        let (_directory, jars) =
            directory("zookeeper-3.9.5.jar zookeeper-jute-3.9.5.jar logback-classic-1.jar LICENSE");
        assert_eq!(jars.zookeeper(Logging::On).unwrap().len(), 3);
        assert_eq!(jars.zookeeper(Logging::Off).unwrap().len(), 2);
        let error = jars.curator().unwrap_err();
        assert!(
            error.ends_with("`curator-recipes` jar, but has 0"),
            "{error}"
        );
    }

    #[test]
    fn two_versions_are_rejected() {
        let (_directory, jars) = directory("zookeeper-3.9.5.jar zookeeper.jar");
        let error = jars.zookeeper(Logging::On).unwrap_err();
        assert!(error.ends_with("`zookeeper` jar, but has 2"), "{error}");
    }

    #[test]
    #[ignore = "needs Java and Apache ZooKeeper"]
    fn version_does_not_come_from_the_file_name() {
        let (directory, renamed) = directory("zookeeper-1.0.jar");
        let original = Jars::from_env().find("zookeeper").unwrap();
        fs::copy(original, directory.path().join("zookeeper-1.0.jar")).unwrap();
        let version = renamed.version("zookeeper").unwrap();
        assert!(version.starts_with("3."), "{version}");
    }
}
