//! Helpers for locating an Apache ZooKeeper installation.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use crate::jars::{Jars, Logging};
use crate::java;
use crate::process::Program;

/// Returns the major, minor and patch version of [`Distribution::from_env`].
///
/// # Panics
/// If the version cannot be read.
#[must_use]
pub fn version() -> [u32; 3] {
    static VERSION: LazyLock<[u32; 3]> = LazyLock::new(|| {
        let version = Jars::from_env().version("zookeeper");
        let version = version.expect("ZooKeeper should be installed");
        let mut numbers = version.split(['.', '-']).map_while(|it| it.parse().ok());
        [(); 3].map(|()| numbers.next().expect("a version has three numbers"))
    });
    *VERSION
}

/// An installed version of Apache ZooKeeper.
#[derive(Debug, Clone)]
pub struct Distribution {
    pub(crate) class_path: String,
    pub(crate) java: PathBuf,
}

impl Distribution {
    /// Locates the release that [`Jars::from_env`] selects.
    ///
    /// # Errors
    /// If Java or a jar is missing.
    pub fn from_env() -> Result<Self, String> {
        Ok(Self {
            java: java::runtime()?,
            class_path: java::class_path(&Jars::from_env().zookeeper(Logging::On)?),
        })
    }

    /// Adds Debian's Jetty and Jackson, without which there is no AdminServer. They come last, so
    /// a release that has its own does not need them.
    #[must_use]
    pub fn with_admin_server(mut self) -> Self {
        let jars = "servlet-api jetty9-server jetty9-servlet jetty9-security jetty9-util \
                    jetty9-util-ajax jetty9-http jetty9-io jackson-core jackson-databind \
                    jackson-annotations";
        let entry = |jar| format!(":{}/{jar}.jar", java::DEBIAN_JARS);
        self.class_path.extend(jars.split(' ').map(entry));
        self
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
