//! An MIT KDC on the loopback interface, with one realm per test.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use testkit::ports::reserve_loopback_port;
use testkit::wait::wait_until;

pub(crate) const REALM: &str = "EXAMPLE.ORG";

const SHORT_LIFETIME: Duration = Duration::from_secs(2);

/// The variable that passes the test's directory to the child process.
const DIRECTORY_VAR: &str = "ZK_TEST_KDC_DIRECTORY";

/// Runs `test` with a running KDC that knows `principals`, each of which has a keytab.
///
/// The Kerberos library finds its configuration only through the environment, which a process
/// cannot change safely. The calling test therefore runs again in a child process.
pub(crate) fn with_kdc(principals: &[&str], test: impl AsyncFnOnce(&mut Kdc)) {
    if let Some(directory) = std::env::var_os(DIRECTORY_VAR) {
        let mut kdc = Kdc::create(directory.into(), principals);
        let runtime = tokio::runtime::Runtime::new().expect("the runtime starts");
        return runtime.block_on(test(&mut kdc));
    }
    let directory = tempfile::tempdir().expect("the directory is created");
    let (directory, thread) = (directory.path(), std::thread::current());
    let config = directory.join("krb5.conf");
    let name = thread.name().expect("the thread is named after the test");
    run(
        Command::new(std::env::current_exe().expect("the test binary exists"))
            .args(["--exact", name])
            .env(DIRECTORY_VAR, directory)
            .env("KRB5_CONFIG", &config)
            .env("KRB5_KDC_PROFILE", &config)
            .env("KRB5CCNAME", directory.join("tickets"))
            .env("KRB5RCACHEDIR", directory)
            .env_remove("KRB5_CLIENT_KTNAME"),
    );
    assert!(config.exists(), "the child process did not run {name}");
}

/// A KDC process and the files of its realm. Dropping it kills the process.
pub(crate) struct Kdc {
    directory: PathBuf,
    addr: SocketAddr,
    process: Option<Child>,
}

impl Kdc {
    fn create(directory: PathBuf, principals: &[&str]) -> Self {
        // The reservation occupies the UDP port on 127.0.0.1, and the KDC needs both protocols.
        let port = reserve_loopback_port().expect("a port is free").port();
        let addr = (Ipv4Addr::new(127, 0, 0, 2), port).into();
        let mut kdc = Self {
            directory,
            addr,
            process: None,
        };
        let directory = kdc.directory.display();
        let config = format!(
            "[libdefaults]
               default_realm = {REALM}
               rdns = false
               dns_canonicalize_hostname = false
               dns_lookup_kdc = false
               qualify_shortname = \"\"
             [realms]
               {REALM} = {{
                 kdc = {addr}
                 kdc_listen = {addr}
                 kdc_tcp_listen = {addr}
                 database_name = {directory}/principals
                 key_stash_file = {directory}/stash
               }}
             [logging]
               kdc = FILE:{directory}/kdc.log\n"
        );
        // Java does not recognize an indented section header.
        let lines: Vec<_> = config.split('\n').map(str::trim_start).collect();
        kdc.write("krb5.conf", &lines.join("\n"));
        run(tool("kdb5_util").args(["create", "-s", "-P", "master"]));
        for principal in principals {
            let keytab = kdc.keytab(principal).display().to_string();
            kdc.admin(&["addprinc", "-randkey", principal]);
            kdc.admin(&["ktadd", "-k", &keytab, principal]);
        }
        kdc.start();
        kdc
    }

    pub(crate) fn start(&mut self) {
        let process = tool("krb5kdc").arg("-n").stdout(Stdio::null()).spawn();
        self.process = Some(process.expect("krb5kdc starts; install krb5-kdc"));
        wait_until("the KDC listens", || TcpStream::connect(self.addr).is_ok());
    }

    pub(crate) fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().expect("the KDC can be killed");
            process.wait().expect("the KDC exits");
        }
    }

    /// Runs a `kadmin` command.
    pub(crate) fn admin(&self, command: &[&str]) {
        run(tool("kadmin.local").args(command));
    }

    /// Fills the default ticket cache with a ticket for `principal`.
    pub(crate) fn kinit(&self, principal: &str) {
        let keytab = self.keytab(principal);
        run(tool("kinit").arg("-kt").arg(keytab).arg(principal));
    }

    /// Makes the future tickets of `principal` expire within [`wait_for_expiry`].
    pub(crate) fn shorten_tickets(&self, principal: &str) {
        let lifetime = format!("{}s", SHORT_LIFETIME.as_secs());
        self.admin(&["modprinc", "-maxlife", &lifetime, principal]);
    }

    /// Returns how many ticket-granting tickets the KDC has issued to `principal`.
    pub(crate) fn logins(&self, principal: &str) -> usize {
        let log = fs::read_to_string(self.path("kdc.log")).expect("the KDC has a log");
        let request = format!(" {principal}@{REALM} for krbtgt/");
        let is_login = |line: &&str| line.contains("ISSUE") && line.contains(&request);
        log.lines().filter(is_login).count()
    }

    pub(crate) fn keytab(&self, principal: &str) -> PathBuf {
        self.path(&format!("{}.keytab", principal.replace('/', "_")))
    }

    /// Returns a JAAS section that logs in as `principal` with its keytab.
    pub(crate) fn jaas_section(&self, section: &str, principal: &str) -> String {
        jaas_section(section, principal, &self.keytab(principal))
    }

    /// Returns the path of a file in the test's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Writes a file in the test's directory, and returns its path.
    pub(crate) fn write(&self, name: &str, contents: &str) -> String {
        fs::write(self.path(name), contents).expect("the directory is writable");
        self.path(name).display().to_string()
    }
}

impl Drop for Kdc {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Blocks until the [short tickets](Kdc::shorten_tickets) issued so far have expired.
pub(crate) fn wait_for_expiry() {
    // A ticket is valid throughout its last second, and the library's estimate of the KDC's clock
    // is up to a second late.
    let expiry = Instant::now() + SHORT_LIFETIME + Duration::from_secs(2);
    wait_until("the tickets expire", || Instant::now() > expiry);
}

pub(crate) fn jaas_section(section: &str, principal: &str, keytab: &Path) -> String {
    format!(
        "{section} {{ com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true \
         storeKey=true useTicketCache=false keyTab={keytab:?} principal=\"{principal}@{REALM}\"; \
         }};\n"
    )
}

/// Returns a command for a Kerberos program. `/usr/sbin` is not in an ordinary user's `PATH`.
fn tool(name: &str) -> Command {
    let path = Path::new("/usr/sbin").join(name);
    Command::new(if path.exists() { path } else { name.into() })
}

/// Runs `command`, asserts that it succeeds, and returns its stdout and stderr.
#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?} failed:\n{text}");
    text
}
