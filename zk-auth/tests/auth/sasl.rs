//! DIGEST-MD5, Kerberos principals and `auth_to_local` rules.

use zk_auth::sasl::{
    Acceptor, ClientExchange, Initiator, Login, Port, Principal, SaslError, ServerExchange,
    Service, Users,
};

use crate::support::assert_contains;

const USERS: [(&str, &str); 5] = [
    ("bob", "hunter2"),
    ("a\"b\\c, d=e", "\":\\"),
    ("jürgen", "pässword"),
    ("日本語", "€"),
    ("empty", ""),
];

fn server(port: Port) -> Box<dyn ServerExchange> {
    let users = USERS.map(|(user, password)| (user.to_owned(), password.into()));
    Acceptor::new(&Users::DigestMd5(users.into()), port)
        .unwrap()
        .start()
}

fn client((user, password): (&str, &str), port: Port) -> Box<dyn ClientExchange> {
    let (user, password) = (user.to_owned(), password.into());
    let client = Initiator::new(
        &Login::DigestMd5 { user, password },
        port,
        Service::default(),
    );
    let (client, token) = client.unwrap().start_blocking("zk1").unwrap();
    assert!(token.is_empty());
    client
}

/// Runs the first round, and returns the client's response.
fn respond(client: &mut dyn ClientExchange, server: &mut dyn ServerExchange) -> Vec<u8> {
    let challenge = server.step(b"").unwrap();
    assert_eq!(challenge.identity, None);
    client.step(challenge.token.as_deref()).unwrap().unwrap()
}

#[track_caller]
fn assert_rejected<T>(result: Result<T, SaslError>, part: &str) {
    let Err(SaslError::Rejected(message)) = result else {
        panic!("expected a rejection with {part:?}");
    };
    assert_contains(&message, &[part]);
    assert!(
        !message.contains("hunter") && !message.contains('\n'),
        "{message}"
    );
}

#[test]
fn login_with_the_right_password_authenticates_both_sides_and_then_ends() {
    for port in [Port::Client, Port::Quorum] {
        for user in USERS {
            let (mut client, mut server) = (client(user, port), server(port));
            let response = respond(&mut *client, &mut *server);
            let step = server.step(&response).unwrap();
            assert_eq!(step.identity.as_deref(), Some(user.0));
            assert_eq!(client.step(step.token.as_deref()), Ok(None));
            assert_rejected(server.step(&response), "after the end");
            assert_rejected(client.step(step.token.as_deref()), "after the end");
        }
    }
}

#[test]
fn wrong_credentials_are_rejected_and_end_the_login() {
    for (user, message) in [
        (("bob", "hunter3"), "wrong password for user \"bob\""),
        (("bob", ""), "wrong password"),
        (("Bob", "hunter2"), "unknown user"),
        (("eve\nforged log line", ""), "unknown user \"eve\\n"),
    ] {
        let mut server = server(Port::Client);
        let response = respond(&mut *client(user, Port::Client), &mut *server);
        assert_rejected(server.step(&response), message);
        assert_rejected(server.step(b""), "after the end");
    }
}

#[test]
fn replayed_response_is_rejected() {
    let response = respond(
        &mut *client(USERS[0], Port::Client),
        &mut *server(Port::Client),
    );
    let mut second = server(Port::Client);
    assert_eq!(second.step(&response).unwrap().identity, None);
    assert_rejected(second.step(&response), "wrong password");
}

#[test]
fn response_for_one_port_is_rejected_on_the_other() {
    for (from, to) in [(Port::Client, Port::Quorum), (Port::Quorum, Port::Client)] {
        let mut server = server(to);
        let response = respond(&mut *client(USERS[0], from), &mut *server);
        assert_rejected(server.step(&response), "wrong password");
    }
}

#[test]
fn malformed_response_is_rejected() {
    for suffix in [",username=bob", ",x=\"open", ",x", &" ".repeat(4096)] {
        let mut server = server(Port::Client);
        let response = respond(&mut *client(USERS[0], Port::Client), &mut *server);
        assert_rejected(
            server.step(&[&response, suffix.as_bytes()].concat()),
            "malformed",
        );
    }
    assert_rejected(
        server(Port::Client).step(b"\x60\x82"),
        "the peer uses Kerberos",
    );
}

#[test]
fn server_without_the_right_rspauth_fails_the_login_for_good() {
    for forged in [
        "",
        "rspauth=",
        "rspauth=00000000000000000000000000000000",
        "reflected",
    ] {
        let (mut client, mut server) = (client(USERS[0], Port::Client), server(Port::Client));
        let response = String::from_utf8(respond(&mut *client, &mut *server)).unwrap();
        let forged = forged.replace("reflected", &response.replace("response=", "rspauth="));
        assert_contains(
            client.step(Some(forged.as_bytes())).unwrap_err(),
            &["impostor"],
        );
        let genuine = server.step(response.as_bytes()).unwrap().token;
        assert_rejected(client.step(genuine.as_deref()), "after the end");
    }
}

#[test]
fn null_token_in_either_round_is_an_error() {
    let error = client(USERS[0], Port::Client).step(None).unwrap_err();
    assert_contains(error, &["did not start a SASL login"]);
    let mut client = client(USERS[0], Port::Client);
    respond(&mut *client, &mut *server(Port::Client));
    assert_rejected(client.step(None), "check the user name and password");
}

#[cfg(not(feature = "kerberos"))]
#[test]
fn kerberos_without_its_feature_is_an_error() {
    let kerberos = zk_auth::sasl::Kerberos::default();
    let login = Login::Kerberos(kerberos.clone());
    assert_rejected(
        Initiator::new(&login, Port::Client, Service::default()),
        "`kerberos`",
    );
    assert_rejected(
        Acceptor::new(&Users::Kerberos(kerberos), Port::Client),
        "`kerberos`",
    );
}

#[test]
fn principal_is_split_unless_it_has_too_many_components() {
    for (text, expected) in [
        ("a", Some(("a", None, None))),
        ("a@R", Some(("a", None, Some("R")))),
        ("a/h", Some(("a", Some("h"), None))),
        ("a/h@R", Some(("a", Some("h"), Some("R")))),
        ("a/h/x@R", None),
        ("a@R@S", None),
        ("a@R/h", None),
    ] {
        let parts = Principal::parse(text).map(|parts| (parts.name, parts.host, parts.realm));
        assert_eq!(parts, expected, "{text}");
    }
}

#[test]
fn host_placeholder_is_replaced_only_as_the_whole_host() {
    for (pattern, expected) in [
        ("zk/_HOST@R", "zk/zk1.org@R"),
        ("zk/_HOST", "zk/zk1.org"),
        ("zk/_HOSTS@R", "zk/_HOSTS@R"),
        ("_HOST/h@R", "_HOST/h@R"),
    ] {
        assert_eq!(Principal::with_host(pattern, "ZK1.org"), expected);
    }
}

#[cfg(feature = "kerberos")]
#[test]
fn first_matching_rule_yields_the_short_name() {
    for (rules, principal, expected) in [
        ("DEFAULT", "a/h@R", Some("a")),
        ("DEFAULT", "a@OTHER", None),
        ("", "a@R", None),
        ("RULE:[1:$1]", "a/h@R", None),
        ("RULE:[2:$1-$2]", "a/h@X", Some("a-h")),
        ("RULE:[1:$2]", "a@R", None),
        ("RULE:[1:$1@$0] DEFAULT", "a@R", None),
        ("RULE:[1:$1@$0](.*@X)s/@.*//", "a@X", Some("a")),
        ("RULE:[1:$1@$0](.*@X)s/@.*//", "a@X.EVIL", None),
        ("RULE:[1:$1](a|b)s/.*/admin/\n DEFAULT", "ab@R", Some("ab")),
        ("RULE:[1:$1]s/a/x/ DEFAULT", "aa@R", Some("xa")),
        ("RULE:[1:$1]s/a/x/g", "aa@R", Some("xx")),
        ("RULE:[1:$1]s/(a)b/$1x/", "ab@R", Some("ax")),
    ] {
        let parsed = zk_auth::sasl::Rules::parse(rules, "R").unwrap();
        let name = parsed.short_name(Principal::parse(principal).unwrap());
        assert_eq!(name.as_deref(), expected, "{rules} {principal}");
    }
}

#[cfg(feature = "kerberos")]
#[test]
fn malformed_rule_is_rejected() {
    for rules in [
        "default",
        "DEFAULT x",
        "RULE:[x:$1]",
        "RULE:[1:$1]([)",
        "RULE:[1:$1]s/a/b",
    ] {
        assert_rejected(zk_auth::sasl::Rules::parse(rules, "R"), "invalid rule");
    }
}
