//! Helpers that start servers and connect clients.

use std::net::SocketAddr;
use std::process::Command;

use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::process::{Program, Server};
use zk_client::{Client, ClientBuilder, SaslConfig};

use crate::kdc::{Kdc, REALM};

/// The principal of the client port.
pub(crate) const SERVICE: &str = "zookeeper/localhost";

pub(crate) fn apache() -> Program {
    let distribution = Distribution::from_env();
    distribution.expect("ZooKeeper is installed").program()
}

pub(crate) fn zk_server() -> Program {
    Program::built().expect("zk-server is built")
}

/// Returns the settings of a server that uses the test's realm and the JAAS sections in `jaas`.
pub(crate) fn jaas_options(kdc: &Kdc, name: &str, jaas: &str) -> Options {
    let jaas = kdc.write(&format!("{name}.jaas"), jaas);
    Options::default()
        .set("java.security.auth.login.config", jaas)
        .set("java.security.krb5.conf", kdc.path("krb5.conf").display())
}

/// Returns the settings of a server that admits only clients with a ticket for [`SERVICE`].
pub(crate) fn enforcing_options(kdc: &Kdc) -> Options {
    let provider = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider";
    jaas_options(kdc, "server", &kdc.jaas_section("Server", SERVICE))
        .set("authProvider.1", provider)
        .set("sessionRequireClientSASLAuth", true)
}

/// Spawns a server that can find the realm only through its settings and `args`.
pub(crate) fn spawn(server: &mut Server, program: &Program, args: &[String]) {
    let mut command = server.command(program).expect("zoo.cfg is written");
    command.args(args).env_remove("KRB5_CONFIG");
    server.spawn(command).expect("the server is spawned");
}

/// Starts a standalone server in the directory `name`.
pub(crate) fn start(kdc: &Kdc, name: &str, program: &Program, options: &Options) -> Server {
    let mut server = Server::new(options, &kdc.path(name)).expect("the directory is writable");
    spawn(&mut server, program, &[]);
    server.wait_until_serving().expect("the server starts");
    server
}

/// Returns a connect string with the host name in [`SERVICE`].
pub(crate) fn hosts(addr: SocketAddr) -> String {
    format!("localhost:{}", addr.port())
}

pub(crate) fn builder(addr: SocketAddr, sasl: SaslConfig) -> ClientBuilder {
    let builder = Client::builder(hosts(addr));
    builder.expect("the connect string is valid").sasl(sasl)
}

pub(crate) async fn connect(addr: SocketAddr, sasl: SaslConfig) -> Client {
    let client = builder(addr, sasl).connect().await;
    client.unwrap_or_else(|error| panic!("failed to log in: {error}"))
}

pub(crate) fn keytab(kdc: &Kdc, principal: &str) -> SaslConfig {
    SaslConfig::kerberos_keytab(format!("{principal}@{REALM}"), kdc.keytab(principal))
}

/// Returns the client's `sasl` identities, separated by commas.
pub(crate) async fn identity(client: &Client) -> String {
    let identities = client.who_am_i().await.expect("whoAmI succeeds");
    let sasl = identities.iter().filter(|id| id.scheme == "sasl");
    let users: Vec<_> = sasl.map(|id| id.user.as_str()).collect();
    users.join(",")
}

pub(crate) fn zk(addr: SocketAddr) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command
        .env("ZK_SERVERS", hosts(addr))
        .env_remove("ZK_AUTH")
        .env_remove("ZK_CLIENT_CONFIGURATION");
    command
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "expected {part:?} in: {text}");
    }
}
