//! Helpers for locating an Apache ZooKeeper installation.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use crate::java;
use crate::process::Program;

/// The environment variable that names a directory with the jars of other releases, in
/// subdirectories such as `3.6` and `3.9`.
pub const JARS_VAR: &str = "ZK_TEST_JARS";

/// An installed version of Apache ZooKeeper.
#[derive(Debug, Clone)]
pub struct Distribution {
    pub(crate) class_path: String,
    pub(crate) java: PathBuf,
}

impl Distribution {
    /// Locates Debian's ZooKeeper 3.8.0 package.
    ///
    /// # Errors
    /// If Java or a jar is missing. The message names the package to install.
    pub fn debian() -> Result<Self, String> {
        let java = java::runtime()?;
        // The manifest of `zookeeper.jar` lists all its dependencies except parts of Netty and an
        // SLF4J backend.
        let jars = [
            "zookeeper.jar",
            "netty-codec.jar",
            "netty-resolver.jar",
            "netty-transport-native-unix-common.jar",
            "slf4j-simple.jar",
        ];
        let jars = java::debian_jars(&jars, "zookeeper")?;
        Ok(Self {
            class_path: java::class_path(&jars),
            java,
        })
    }

    /// Locates the ZooKeeper distribution selected by `ZK_TEST_SERVER`.
    ///
    /// A value such as `apache-3.9` selects that [release](Self::release). Otherwise, Debian's
    /// package is used.
    ///
    /// # Errors
    /// If Java or the selected distribution is missing.
    pub fn from_env() -> Result<Self, String> {
        let server = std::env::var("ZK_TEST_SERVER").unwrap_or_default();
        server
            .strip_prefix("apache-")
            .map_or_else(Self::debian, Self::release)
    }

    /// Locates the jars of a release, such as `3.9`, under the directory in [`JARS_VAR`].
    ///
    /// # Errors
    /// If Java or the release is missing.
    pub fn release(version: &str) -> Result<Self, String> {
        let java = java::runtime()?;
        let jars = std::env::var_os(JARS_VAR).map(|root| PathBuf::from(root).join(version));
        let jars = jars.filter(|jars| jars.is_dir()).ok_or_else(|| {
            format!(
                "ZooKeeper {version} not found; set {JARS_VAR} to the absolute path of a directory \
                 that has its jars in `{version}/`"
            )
        })?;
        let class_path = java::class_path(&[jars.join("*")]);
        Ok(Self { class_path, java })
    }

    /// Returns the [`Program`] that runs this distribution's server.
    ///
    /// The JVM is tuned for fast startup, and the log level is `info`.
    #[must_use]
    pub fn program(&self) -> Program {
        let options = java::FAST_STARTUP_FLAGS.into_iter().chain([
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=info",
            // Sets the log level for releases whose jars include Log4j.
            "-Dorg.apache.logging.log4j.level=info",
            "-cp",
            &self.class_path,
        ]);
        Program::Apache {
            java: self.java.clone(),
            options: options.map(Into::into).collect(),
        }
    }

    /// Returns a command that runs ZooKeeper's shell (`zkCli.sh`), which reads commands from stdin.
    #[must_use]
    pub fn shell(&self, server: SocketAddr) -> Command {
        let mut shell = Command::new(&self.java);
        shell
            .args(java::FAST_STARTUP_FLAGS)
            .arg("-cp")
            .arg(&self.class_path)
            .arg("org.apache.zookeeper.ZooKeeperMain")
            .args(["-server", &server.to_string()]);
        shell
    }
}
