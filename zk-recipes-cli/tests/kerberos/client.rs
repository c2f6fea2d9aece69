//! The SDK and `zk` as Kerberos clients.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use testkit::options::Options;
use testkit::process::Program;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_until};
use zk_client::{Acl, Client, ErrorCode, ErrorKind, Id, Perms, SaslConfig, SessionState};
use zk_recipes::InterProcessMutex;

use crate::kdc::{Kdc, run, wait_for_expiry, with_kdc};
use crate::support::{
    SERVICE, apache, assert_contains, builder, connect, enforcing_options, identity, jaas_options,
    keytab, start, zk, zk_server,
};

#[test]
fn clients_log_in_to_apache_and_report_failures() {
    run_login_scenarios(&apache());
}

#[test]
fn clients_log_in_to_zk_server_and_report_failures() {
    run_login_scenarios(&zk_server());
}

/// Runs the scenarios against one server, because starting a JVM is slow.
fn run_login_scenarios(program: &Program) {
    let principals = [SERVICE, "alice", "bob/host1", "rekeyed", "deleted"];
    with_kdc(&principals, async |kdc| {
        let server = start(kdc, "server", program, &enforcing_options(kdc));
        let addr = server.addr();
        clients_with_different_keytabs_have_separate_rights(kdc, addr).await;
        every_kind_of_credentials_logs_in(kdc, addr).await;
        rejected_credentials_are_terminal(kdc, addr).await;
        wrong_names_are_explained(kdc, addr).await;
        mutex_is_held_through_reconnects(kdc, addr).await;
    });
}

async fn clients_with_different_keytabs_have_separate_rights(kdc: &Kdc, addr: SocketAddr) {
    let (alice, bob) = tokio::join!(
        connect(addr, keytab(kdc, "alice")),
        connect(addr, keytab(kdc, "bob/host1")),
    );
    assert_eq!(identity(&alice).await, "alice@EXAMPLE.ORG");
    assert_eq!(identity(&bob).await, "bob/host1@EXAMPLE.ORG");
    assert!(!kdc.path("tickets").exists(), "the user's cache is unused");

    let owner = alice.with_acl([Acl {
        perms: Perms::ALL,
        id: Id::new("sasl", "alice@EXAMPLE.ORG"),
    }]);
    owner.create("/private", "secret").await.unwrap();
    alice.get_data("/private").await.unwrap();
    let error = bob.get_data("/private").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
}

async fn every_kind_of_credentials_logs_in(kdc: &Kdc, addr: SocketAddr) {
    kdc.kinit("alice");
    let jaas = kdc.write("keytab.jaas", &kdc.jaas_section("Client", "bob/host1"));
    let cache_jaas = kdc.write(
        "cache.jaas",
        "Client { com.sun.security.auth.module.Krb5LoginModule required useTicketCache=true; };",
    );
    let mut named_service = keytab(kdc, "bob/host1");
    named_service.server_principal = Some("zookeeper/_HOST@EXAMPLE.ORG".to_owned());
    let (alice, bob) = ("alice@EXAMPLE.ORG", "bob/host1@EXAMPLE.ORG");
    for (sasl, user) in [
        (SaslConfig::kerberos_ticket_cache(), alice),
        (SaslConfig::jaas(&cache_jaas), alice),
        (SaslConfig::jaas(&jaas), bob),
        (named_service, bob),
    ] {
        assert_eq!(identity(&connect(addr, sasl).await).await, user);
    }

    let (bob_keytab, cache) = (kdc.keytab("bob/host1"), kdc.path("tickets"));
    for (command, user) in [
        (zk(addr).env("ZK_SASL_KERBEROS", "true"), alice),
        (
            zk(addr)
                .env("ZK_SASL_TICKET_CACHE", cache)
                .env("KRB5CCNAME", "MEMORY:"),
            alice,
        ),
        (zk(addr).env("ZK_SASL_KEYTAB", bob_keytab), bob),
        (zk(addr).args(["--jaas", &jaas]), bob),
    ] {
        assert_contains(&run(command.arg("whoami")), &[user]);
    }
}

async fn rejected_credentials_are_terminal(kdc: &Kdc, addr: SocketAddr) {
    kdc.admin(&["cpw", "-randkey", "rekeyed"]);
    kdc.admin(&["delprinc", "deleted"]);
    // A wrong key fails in the client without preauthentication, and in the KDC with it.
    for (principal, preauth) in [("deleted", "-"), ("rekeyed", "-"), ("rekeyed", "+")] {
        kdc.admin(&["modprinc", &format!("{preauth}requires_preauth"), "rekeyed"]);
        let error = builder(addr, keytab(kdc, principal)).connect().await;
        let error = error.unwrap_err();
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
        assert_contains(&error.to_string(), &["the keytab has its current key"]);
    }

    let mut command = zk(addr);
    command.env("ZK_SASL_KEYTAB", kdc.keytab("rekeyed"));
    let output = command.arg("whoami").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_contains(&stderr, &["AuthFailed", "the keytab has its current key"]);
}

async fn wrong_names_are_explained(kdc: &Kdc, addr: SocketAddr) {
    let mut sasl = keytab(kdc, "alice");
    sasl.service = Some("unknown".to_owned());
    let reason = ["unknown/localhost@EXAMPLE.ORG", "the server's principal"];
    expect_retrying(addr, sasl, &reason).await;

    let sasl = SaslConfig::kerberos_keytab("alicia", kdc.keytab("alice"));
    let error = builder(addr, sasl).connect().await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
    assert_contains(&error.to_string(), &["alice.keytab has no key for alicia"]);

    // The KDC issues this ticket, but the server cannot decrypt it.
    let mut sasl = keytab(kdc, "alice");
    sasl.server_principal = Some("bob/host1".to_owned());
    let error = builder(addr, sasl).connect().await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
}

async fn mutex_is_held_through_reconnects(kdc: &Kdc, addr: SocketAddr) {
    let proxy = Proxy::start(addr);
    let client = connect(proxy.addr(), keytab(kdc, "alice")).await;
    // Verifying and releasing the lock then need the identity.
    let mutex = InterProcessMutex::new(&client.with_acl(Acl::creator_all()), "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    for _ in 0..3 {
        reconnect(&client, &proxy).await;
        guard.verify().await.unwrap();
    }
    guard.release().await.unwrap();
}

#[test]
fn clients_of_apache_recover_from_expired_tickets_and_kdc_outages() {
    run_recovery_scenarios(&apache());
}

#[test]
fn clients_of_zk_server_recover_from_expired_tickets_and_kdc_outages() {
    run_recovery_scenarios(&zk_server());
}

fn run_recovery_scenarios(program: &Program) {
    with_kdc(&[SERVICE, "alice", "bob", "brief"], async |kdc| {
        // This server would admit a client that fell back to connecting anonymously.
        let options = enforcing_options(kdc).set("sessionRequireClientSASLAuth", false);
        let server = start(kdc, "server", program, &options);
        let addr = server.addr();
        kdc_outage_delays_only_clients_without_tickets(kdc, addr).await;
        missing_ticket_cache_recovers_after_kinit(kdc, addr).await;
        expired_tickets_are_replaced(kdc, addr).await;
    });
}

async fn kdc_outage_delays_only_clients_without_tickets(kdc: &mut Kdc, addr: SocketAddr) {
    let proxy = Proxy::start(addr);
    let alice = connect(proxy.addr(), keytab(kdc, "alice")).await;
    kdc.stop();
    reconnect(&alice, &proxy).await;
    assert_eq!(identity(&alice).await, "alice@EXAMPLE.ORG");

    let reason = ["Cannot contact any KDC"];
    let bob = expect_retrying(addr, keytab(kdc, "bob"), &reason).await;
    kdc.start();
    wait_until("bob connects", || bob.state().is_connected());
    assert_eq!(identity(&bob).await, "bob@EXAMPLE.ORG");
}

async fn missing_ticket_cache_recovers_after_kinit(kdc: &Kdc, addr: SocketAddr) {
    let client = expect_retrying(addr, SaslConfig::kerberos_ticket_cache(), &["run kinit"]).await;
    kdc.kinit("alice");
    wait_until("the client connects", || client.state().is_connected());
    assert_eq!(identity(&client).await, "alice@EXAMPLE.ORG");
}

async fn expired_tickets_are_replaced(kdc: &Kdc, addr: SocketAddr) {
    kdc.shorten_tickets("brief");
    let proxy = Proxy::start(addr);
    let client = connect(proxy.addr(), keytab(kdc, "brief")).await;
    kdc.kinit("brief");
    wait_for_expiry();
    let logins = kdc.logins("brief");
    reconnect(&client, &proxy).await;
    assert_eq!(identity(&client).await, "brief@EXAMPLE.ORG");
    assert!(kdc.logins("brief") > logins, "the ticket was not renewed");

    let reason = ["expired", "run kinit"];
    let user = expect_retrying(addr, SaslConfig::kerberos_ticket_cache(), &reason).await;
    kdc.kinit("alice");
    wait_until("the user connects", || user.state().is_connected());
    assert_eq!(identity(&user).await, "alice@EXAMPLE.ORG");
}

#[test]
fn failed_renewal_is_retried_after_outage_but_terminal_after_key_change() {
    with_kdc(&[SERVICE, "alice", "rekeyed"], async |kdc| {
        let server = start(kdc, "server", &zk_server(), &enforcing_options(kdc));
        let addr = server.addr();
        // Later clients with the same credentials inherit these tickets.
        for principal in ["alice", "rekeyed"] {
            kdc.shorten_tickets(principal);
            connect(addr, keytab(kdc, principal)).await;
        }
        kdc.admin(&["cpw", "-randkey", "rekeyed"]);
        kdc.stop();
        wait_for_expiry();
        let alice = expect_retrying(addr, keytab(kdc, "alice"), &["Cannot contact any KDC"]).await;

        kdc.start();
        wait_until("alice connects", || alice.state().is_connected());
        let error = builder(addr, keytab(kdc, "rekeyed"))
            .connect()
            .await
            .unwrap_err();
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
    });
}

#[test]
fn apache_without_kerberos_is_an_error() {
    expect_mechanism_mismatches(&apache());
}

#[test]
fn zk_server_without_kerberos_is_an_error() {
    expect_mechanism_mismatches(&zk_server());
}

fn expect_mechanism_mismatches(program: &Program) {
    with_kdc(&[SERVICE, "alice"], async |kdc| {
        let plain = start(kdc, "plain", program, &Options::default());
        let reason = ["did not start a SASL login"];
        expect_retrying(plain.addr(), keytab(kdc, "alice"), &reason).await;

        let jaas = "Server { org.apache.zookeeper.server.auth.DigestLoginModule required \
                    user_alice=\"secret\"; };";
        let digest = start(kdc, "digest", program, &jaas_options(kdc, "digest", jaas));
        expect_failure(digest.addr(), keytab(kdc, "alice"), &["the same mechanism"]).await;
    });
}

/// Like [`expect_failure`], and asserts that the client keeps trying to connect.
async fn expect_retrying(addr: SocketAddr, sasl: SaslConfig, reason: &[&str]) -> Client {
    let client = expect_failure(addr, sasl, reason).await;
    assert_eq!(client.state(), SessionState::Connecting);
    client
}

/// Starts a client, waits until its requests fail because of `reason`, and returns it.
async fn expect_failure(addr: SocketAddr, sasl: SaslConfig, reason: &[&str]) -> Client {
    let builder = builder(addr, sasl).connection_timeout(Duration::from_millis(200));
    let client = builder.without_retries().start().unwrap();
    // On a busy machine, the first requests time out before the first login has failed.
    let error = eventually("a login fails", WAIT_TIMEOUT, async || {
        let error = client.who_am_i().await.unwrap_err().to_string();
        (error.contains("Kerberos") || error.contains("SASL")).then_some(error)
    });
    assert_contains(&error.await, reason);
    client
}

/// Drops the client's connection, and waits until it has resumed its session.
async fn reconnect(client: &Client, proxy: &Proxy) {
    let before = client.health();
    proxy.disconnect_all();
    eventually("the client reconnects", WAIT_TIMEOUT, async || {
        let health = client.health();
        (health.reconnects > before.reconnects && health.state.is_connected()).then_some(())
    })
    .await;
    assert_eq!(client.state(), before.state);
}
