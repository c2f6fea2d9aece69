//! Kerberos on the client port of `zk-server`.

use std::assert_matches;
use std::fs::File;

use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::process::Server;
use zk_client::{Acl, ErrorCode, ErrorKind, SaslConfig};

use crate::kdc::{jaas_section, run, with_kdc};
use crate::support::{
    SERVICE, assert_contains, builder, connect, enforcing_options, identity, jaas_options, keytab,
    spawn, start, zk_server,
};

#[test]
fn java_client_logs_in_to_server_configured_with_flags() {
    with_kdc(&[SERVICE, "alice"], async |kdc| {
        let flags = enforcing_options(kdc);
        let flags = flags.iter().filter(|(key, _)| key.starts_with("java."));
        let flags: Vec<_> = flags
            .map(|(key, value)| format!("-D{key}={value}"))
            .collect();
        let provider = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider";
        let options = Options::default().set("authProvider.1", provider);
        let options = options.set("sessionRequireClientSASLAuth", true);
        let mut server = Server::new(&options, &kdc.path("server")).unwrap();
        spawn(&mut server, &zk_server(), &flags);
        server.wait_until_serving().unwrap();

        let java_flags = format!(
            "-Djava.security.auth.login.config={} -Djava.security.krb5.conf={} \
             -Dzookeeper.server.principal={SERVICE}",
            kdc.write("client.jaas", &kdc.jaas_section("Client", "alice")),
            kdc.path("krb5.conf").display(),
        );
        let script = kdc.write(
            "script",
            "create /java secret auth::cdrwa\ngetAcl /java\nquit\n",
        );
        let mut shell = Distribution::from_env().unwrap().shell(server.addr());
        shell.env("JAVA_TOOL_OPTIONS", java_flags);
        let output = run(shell.stdin(File::open(script).unwrap()));
        assert_contains(&output, &["Created /java", "'sasl,'alice@EXAMPLE.ORG"]);
    });
}

#[test]
fn identity_follows_principal_mapping_settings() {
    const HOST: &str = "kerberos.removeHostFromPrincipal=true";
    const REALM: &str = "kerberos.removeRealmFromPrincipal=true";
    const RULES: &str = "security.auth_to_local=RULE:[2:$1-$2](app-.*)s/host/node/";
    with_kdc(&[SERVICE, "app/host1", "alice"], async |kdc| {
        for (settings, app, alice) in [
            (&[HOST][..], "app@EXAMPLE.ORG", "alice@EXAMPLE.ORG"),
            (&[REALM], "app/host1", "alice"),
            (&[HOST, REALM], "app", "alice"),
            // No rule covers alice, so her principal stays whole.
            (&[HOST, REALM, RULES], "app-node1", "alice@EXAMPLE.ORG"),
        ] {
            let options = enforcing_options(kdc).with_lines(&settings.join("\n"));
            let server = start(kdc, "server", &zk_server(), &options);
            for (principal, expected) in [("app/host1", app), ("alice", alice)] {
                let client = connect(server.addr(), keytab(kdc, principal)).await;
                assert_eq!(identity(&client).await, expected, "{settings:?}");
            }
        }
    });
}

#[test]
fn only_super_user_bypasses_acls() {
    with_kdc(&[SERVICE, "alice", "admin", "admin/host1"], async |kdc| {
        let options = enforcing_options(kdc).set("superUser", "admin@EXAMPLE.ORG");
        let server = start(kdc, "server", &zk_server(), &options);
        let alice = connect(server.addr(), keytab(kdc, "alice")).await;
        let alice = alice.with_acl(Acl::creator_all());
        alice.create("/private", "secret").await.unwrap();
        for (principal, code) in [("admin", None), ("admin/host1", Some(ErrorCode::NO_AUTH))] {
            let client = connect(server.addr(), keytab(kdc, principal)).await;
            let result = client.get_data("/private").await;
            assert_eq!(result.err().map(|error| error.code()), code.map(Some));
        }
    });
}

#[test]
fn password_login_is_rejected_and_logged() {
    with_kdc(&[SERVICE], async |kdc| {
        let server = start(kdc, "server", &zk_server(), &enforcing_options(kdc));
        let client = builder(server.addr(), SaslConfig::digest_md5("alice", "secret"));
        let error = client.connect().await.unwrap_err();
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
        assert_contains(&server.log(), &["the peer uses DIGEST-MD5"]);
    });
}

#[test]
fn unusable_keytab_exits_with_status_2_and_names_setting() {
    with_kdc(&["alice"], async |kdc| {
        for (keytab, cause) in [
            (kdc.keytab("alice"), SERVICE),
            (kdc.path("missing"), "No such file"),
            (kdc.path("krb5.conf"), "not a keytab"),
        ] {
            let options = jaas_options(kdc, "server", &jaas_section("Server", SERVICE, &keytab));
            let mut server = Server::new(&options, &kdc.path("server")).unwrap();
            spawn(&mut server, &zk_server(), &[]);
            assert_eq!(server.wait().code(), Some(2), "{}", server.log());
            assert_contains(&server.log(), &["java.security.auth.login.config", cause]);
        }
    });
}
