//! Certificate revocation lists, compared with `openssl verify`.

use std::fs;
use std::path::Path;

use zk_auth::tls::{Setting, Side, Store, TlsContext, TlsSettings, explain};

use crate::certificates::{CA_CONFIG, issue, rows};
use crate::saved_files::pem_variants;
use crate::support::{Handshake, assert_contains, load, run, try_run};

/// Columns: name, issuer and keywords.
const CERTIFICATES: &str = "
    ca      self    ca
    twin    self    ca
    sub     ca      ca
    good    ca      san
    bad     ca      san
    by-sub  sub     san
    v1      ca
";

/// Columns: name, issuer, the end of its validity, and the revoked certificates.
const CRLS: &str = "
    empty       ca      2120
    current     ca      2120    bad
    no-sub      ca      2120    sub
    stale       ca      2021
    forged      twin    2120
    of-sub      sub     2120
";

/// Columns: presented chain, trust store, CRLs, the verdict of `openssl verify`, and a word from
/// our error unless we accept the chain.
const CASES: &str = "
    good        ca      current         +
    bad         ca      empty           +
    bad         ca      current         -   revoked
    bad         ca,bad  current         -   revoked
    good        good    of-sub          -
    good        ca      stale           -   expired
    good        ca      forged          -   signature
    good        ca      of-sub          -   lacks
    by-sub,sub  ca      of-sub,current  +
    by-sub,sub  ca      current         -   lacks
    by-sub,sub  ca      of-sub          -   lacks
    by-sub,sub  ca      of-sub,no-sub   -   revoked
    by-sub      ca,sub  of-sub,no-sub   -   revoked
    v1          ca      current         +   v3
";

fn create_files(dir: &Path) {
    fs::write(dir.join("config"), CA_CONFIG).unwrap();
    for row in rows(CERTIFICATES) {
        issue(
            dir,
            row[0],
            row[1],
            &row[0].replace("twin", "ca"),
            &row[2..],
        );
    }
    for row in rows(CRLS) {
        fs::write(dir.join("index"), "").unwrap();
        fs::write(dir.join("number"), "01").unwrap();
        let ca = format!("-cert {0}.pem -keyfile {0}.key -md sha256", row[1]);
        let ca = format!("openssl ca -config config {ca}");
        for name in &row[3..] {
            run(dir, &format!("{ca} -revoke {name}.pem"));
        }
        let dates = format!("20200101000000Z -crl_nextupdate {}0101000000Z", row[2]);
        let options = format!("-crl_lastupdate {dates} -out {}.pem", row[0]);
        run(dir, &format!("{ca} -gencrl {options}"));
    }
}

/// Concatenates the PEM files in the comma-separated `names`.
fn join(dir: &Path, names: &str, target: &str) {
    let read = |name| fs::read(dir.join(format!("{name}.pem"))).unwrap();
    let bytes: Vec<_> = names.split(',').flat_map(read).collect();
    fs::write(dir.join(target), bytes).unwrap();
}

/// Returns settings that present the chain `names` and trust `ca`.
fn peer(dir: &Path, names: &str) -> TlsSettings {
    let leaf = names.split(',').next().unwrap();
    join(dir, names, &format!("{leaf}.chain"));
    let mut settings = TlsSettings::default();
    settings.key_store = Store::at(dir.join(format!("{leaf}.chain")));
    settings.key_file = Some(dir.join(format!("{leaf}.key")));
    settings.trust_store = Store::at(dir.join("ca.pem"));
    settings
}

/// Checks that `own` accepts `peer` on both sides, or rejects it with the `expected` text.
#[track_caller]
fn assert_verdict(own: &TlsContext, peer: &TlsContext, expected: Option<&str>) {
    let as_client = Handshake::between(own, peer, "zk.a.test").client;
    let as_server = Handshake::between(peer, own, "zk.a.test").server;
    for (end, side) in [(as_client, Side::Client), (as_server, Side::Server)] {
        match (end, expected) {
            (Ok(_), None) => {}
            (Err(error), Some(text)) => assert_contains(explain(&error, side), &[text]),
            (end, _) => panic!("{side:?}: expected {expected:?}, got {end:?}"),
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn chain_needs_a_current_crl_from_each_issuer() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    create_files(dir);
    let mut own = peer(dir, "good");
    (own.trust_store, own.crl_file) = (Store::at(dir.join("trust")), Some(dir.join("crls")));
    for row in rows(CASES) {
        println!("{row:?}");
        join(dir, row[1], "trust");
        join(dir, row[2], "crls");
        assert_verdict(&load(&own), &load(&peer(dir, row[0])), row.get(4).copied());
        let leaf = row[0].split(',').next().unwrap();
        let options = "-crl_check_all -CRLfile crls -trusted trust -untrusted";
        let output = try_run(
            dir,
            &format!("openssl verify {options} {leaf}.chain {leaf}.pem"),
        );
        assert_eq!(output.status.success(), row[3] == "+", "{output:?}");
    }
    join(dir, "ca,current", "trust");
    own.crl_file = None;
    assert_contains(TlsContext::load(&own).unwrap_err(), &["would be ignored"]);
}

#[test]
#[ignore = "needs openssl"]
fn crl_file_is_reloaded_and_rejects_every_peer_while_it_is_unusable() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    create_files(dir);
    run(dir, "openssl crl -in current.pem -outform DER -out der.pem");
    let [good, bad] = ["good", "bad"].map(|name| load(&peer(dir, name)));
    let mut settings = peer(dir, "good");
    (settings.crl_file, settings.reload) = (Some(dir.join("crls")), true);
    join(dir, "empty", "crls");
    let own = load(&settings);
    assert_verdict(&own, &bad, None);
    for (names, expected) in [
        ("empty,current", "same issuer"),
        ("ca", "not a complete CRL"),
        ("", "failed to read"),
    ] {
        match names {
            "" => fs::remove_file(dir.join("crls")).unwrap(),
            _ => join(dir, names, "crls"),
        }
        assert_verdict(&own, &good, Some(expected));
        let error = TlsContext::load(&settings).unwrap_err();
        assert_eq!(error.setting, Setting::Crl);
        assert_contains(error, &["crls: ", expected]);
    }
    // A key store that fails to reload does not hold back a revocation.
    fs::write(dir.join("good.key"), "").unwrap();
    join(dir, "der", "crls");
    assert_verdict(&own, &bad, Some("revoked"));
    assert_verdict(&own, &good, None);
}

#[test]
#[ignore = "needs openssl"]
fn crl_applies_however_it_was_saved() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    create_files(dir);
    let mut own = peer(dir, "good");
    own.crl_file = Some(dir.join("crls"));
    for crl in pem_variants(&fs::read_to_string(dir.join("current.pem")).unwrap()) {
        fs::write(dir.join("crls"), crl).unwrap();
        assert_verdict(&load(&own), &load(&peer(dir, "bad")), Some("revoked"));
    }
}
