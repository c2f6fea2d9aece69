//! Certificates, key stores and JAAS files, created with the tools that operators use.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use testkit::java::FAST_STARTUP_FLAGS;

use crate::support::stdout_of;

/// The key that names the JAAS file.
pub(super) const JAAS_KEY: &str = "java.security.auth.login.config";
/// The end of every password in these tests, so that a log can be searched for all of them.
pub(super) const SECRET: &str = "-s3cret";

/// A temporary directory of credentials, which starts with the CA `ca`.
pub(super) struct Credentials(TempDir);

impl Credentials {
    pub(super) fn new() -> Self {
        let this = Self(TempDir::new().unwrap());
        this.create_ca("ca");
        this
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    pub(super) fn path(&self, file: &str) -> String {
        self.0.path().join(file).display().to_string()
    }

    /// Writes the certificate `NAME.pem` and the key `NAME.key`.
    pub(super) fn create_ca(&self, name: &str) {
        self.create_key(name, &format!("-x509 -subj /CN={name} -out {name}.pem"));
    }

    /// Writes the key store `NAME.pem`. Without `alt_names`, OpenSSL 3.0 issues an X.509 v1
    /// certificate. If `days` is negative, the certificate has expired.
    pub(super) fn issue(&self, name: &str, ca: &str, subject: &str, alt_names: &str, days: i32) {
        self.create_key(name, &format!("-subj {subject} -out {name}.csr"));
        let mut sign =
            format!("x509 -req -in {name}.csr -CA {ca}.pem -CAkey {ca}.key -days {days}");
        if !alt_names.is_empty() {
            self.write("extensions", &format!("subjectAltName={alt_names}"));
            sign += " -extfile extensions";
        }
        let certificate = self.run("openssl", &sign);
        let key = fs::read_to_string(self.path(&format!("{name}.key"))).unwrap();
        self.write(&format!("{name}.pem"), &[key, certificate].concat());
    }

    fn create_key(&self, name: &str, arguments: &str) {
        let key = format!("-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key");
        self.run("openssl", &format!("req {key} {arguments}"));
    }

    /// Creates stores as ZooKeeper's administrator guide does, with the self-signed certificate
    /// `server.crt`, which names `localhost` only in its CN. The trust store also gets `ca`.
    ///
    /// Returns the `zoo.cfg` lines for both stores, with keys that start with `prefix`.
    pub(super) fn create_java_stores(&self, prefix: &str) -> String {
        let key = "-alias localhost -keystore keyStore.jks";
        self.keytool(&format!(
            "-genkeypair {key} -keyalg RSA -dname cn=localhost"
        ));
        self.keytool(&format!("-exportcert {key} -file server.crt -rfc"));
        for file in ["server.crt", "ca.pem"] {
            let import = format!("-importcert -alias {file} -file {file}");
            self.keytool(&format!("{import} -keystore trustStore.jks"));
        }
        let lines = ["keyStore", "trustStore"].map(|store| {
            let path = self.path(store);
            format!("{prefix}{store}.location={path}.jks\n{prefix}{store}.password=store{SECRET}")
        });
        lines.join("\n")
    }

    fn keytool(&self, arguments: &str) {
        let flags = FAST_STARTUP_FLAGS.join(" -J");
        let arguments = format!("-J{flags} {arguments} -noprompt -storepass store{SECRET}");
        self.run("keytool", &arguments);
    }

    /// Writes a JAAS file from section names and `DigestLoginModule` options, and returns its path.
    pub(super) fn jaas(&self, file: &str, sections: &[(&str, &str)]) -> String {
        let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
        let sections = sections
            .iter()
            .map(|(name, options)| format!("{name} {{\n  {module} required\n  {options};\n}};\n"));
        self.write(file, &sections.collect::<Vec<_>>().concat());
        self.path(file)
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).unwrap();
    }

    fn run(&self, program: &str, arguments: &str) -> String {
        let mut command = Command::new(program);
        stdout_of(command.args(arguments.split(' ')).current_dir(&self.0))
    }
}
