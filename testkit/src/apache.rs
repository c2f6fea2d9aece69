//! Helpers for locating an Apache ZooKeeper installation.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use crate::java;
use crate::process::Program;

/// The environment variable that holds the class path of a ZooKeeper 3.9 distribution.
pub const CLASSPATH_39_VAR: &str = "ZK_39_CLASSPATH";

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
        // The manifest of `zookeeper.jar` lists all its dependencies except `netty-codec` and an
        // SLF4J backend.
        let jars = ["zookeeper.jar", "netty-codec.jar", "slf4j-simple.jar"];
        let jars = java::debian_jars(&jars, "zookeeper")?;
        Ok(Self {
            class_path: java::class_path(&jars),
            java,
        })
    }

    /// Locates the ZooKeeper distribution selected by `ZK_TEST_SERVER`.
    ///
    /// The value `apache-3.9` selects ZooKeeper 3.9. Otherwise, Debian's package is used.
    ///
    /// # Errors
    /// If Java or the selected distribution is missing.
    pub fn from_env() -> Result<Self, String> {
        match std::env::var("ZK_TEST_SERVER").as_deref() {
            Ok("apache-3.9") => Self::from_env_39(),
            _ => Self::debian(),
        }
    }

    /// Locates ZooKeeper 3.9 through the class path in `ZK_39_CLASSPATH`.
    ///
    /// # Errors
    /// If Java is missing or the variable is not set.
    pub fn from_env_39() -> Result<Self, String> {
        let java = java::runtime()?;
        let class_path = std::env::var(CLASSPATH_39_VAR).map_err(|_| {
            format!("{CLASSPATH_39_VAR} must be set to the class path of ZooKeeper 3.9")
        })?;
        Ok(Self { class_path, java })
    }

    /// Returns the [`Program`] that runs this distribution's server.
    ///
    /// The JVM is tuned for fast startup, and the log level is `info`.
    #[must_use]
    pub fn program(&self) -> Program {
        let options = java::FAST_STARTUP_FLAGS.into_iter().chain([
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=info",
            // Sets the log level for ZooKeeper 3.9, whose jars include Log4j.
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
