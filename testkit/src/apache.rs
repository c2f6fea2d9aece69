//! Locates the jars of Apache ZooKeeper.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use crate::java;
use crate::process::Program;

/// The variable that holds the class path of a 3.9 distribution.
pub const CLASSPATH_39_VAR: &str = "ZK_39_CLASSPATH";

/// The jars of one version of Apache ZooKeeper.
#[derive(Debug, Clone)]
pub struct Distribution {
    pub(crate) class_path: String,
    pub(crate) java: PathBuf,
}

impl Distribution {
    /// 3.8.0 as Debian packages it.
    ///
    /// # Errors
    /// When Java or a jar is missing, naming what to install.
    pub fn debian() -> Result<Self, String> {
        let java = java::runtime()?;
        // The manifest of the first names its dependencies, but for one of Netty's; the logger's back end is left to choose.
        let jars = ["zookeeper.jar", "netty-codec.jar", "slf4j-simple.jar"];
        let jars = java::debian_jars(&jars, "zookeeper")?;
        Ok(Self {
            class_path: java::class_path(&jars),
            java,
        })
    }

    /// 3.9 where `ZK_TEST_SERVER` is `apache-3.9`, and otherwise that of Debian.
    ///
    /// # Errors
    /// When something is missing.
    pub fn from_env() -> Result<Self, String> {
        match std::env::var("ZK_TEST_SERVER").as_deref() {
            Ok("apache-3.9") => Self::from_env_39(),
            _ => Self::debian(),
        }
    }

    /// 3.9 with the jars that the environment names in `ZK_39_CLASSPATH`.
    ///
    /// # Errors
    /// When Java or the variable is missing.
    pub fn from_env_39() -> Result<Self, String> {
        let java = java::runtime()?;
        let class_path = std::env::var(CLASSPATH_39_VAR)
            .map_err(|_| format!("{CLASSPATH_39_VAR} does not name the jars of a 3.9 server"))?;
        Ok(Self { class_path, java })
    }

    /// Returns the server, with a JVM tuned for fast start-up and logging at `info`.
    #[must_use]
    pub fn program(&self) -> Program {
        let options = java::FAST_STARTUP_FLAGS.into_iter().chain([
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=info",
            // The 3.9 jars come with Log4j.
            "-Dorg.apache.logging.log4j.level=info",
            "-cp",
            &self.class_path,
        ]);
        Program::Apache {
            java: self.java.clone(),
            options: options.map(Into::into).collect(),
        }
    }

    /// What `zkCli.sh` runs: ZooKeeper's own shell, which takes its lines from standard input.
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
