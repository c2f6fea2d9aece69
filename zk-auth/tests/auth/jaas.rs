//! The JAAS parser.

use zk_auth::jaas::JaasFile;
use zk_auth::sasl::{Kerberos, Login, Users};

use crate::support::assert_contains;

fn digest_login(user: &str, password: &str) -> Login {
    let (user, password) = (user.to_owned(), password.into());
    Login::DigestMd5 { user, password }
}

fn section(body: &str) -> JaasFile {
    JaasFile::parse(&format!("S {{ {body}; }};")).unwrap()
}

#[test]
fn values_with_quotes_escapes_and_comments_are_decoded() {
    for (source, password) in [
        ("bare_word-1.x", "bare_word-1.x"),
        (r#""""#, ""),
        (r#""a;b=c} {d""#, "a;b=c} {d"),
        (r#""// no /* comment */""#, "// no /* comment */"),
        (r#"'single "quoted"'"#, "single \"quoted\""),
        (r#""\"\\\t\n\q""#, "\"\\\t\nq"),
        (r#""\101\0\477\377""#, "A\0'7ÿ"),
        (r#""pä€$x${""#, "pä€$x${"),
        ("/* a * b\n **/ x // c ; d\r\n", "x"),
        ("/**/x/**/", "x"),
    ] {
        let file = section(&format!(
            "a.DigestLoginModule required username=u password={source}"
        ));
        assert_eq!(file.login("S"), Ok(digest_login("u", password)), "{source}");
    }
}

#[test]
fn kafka_style_file_yields_each_section_and_hides_passwords() {
    let text = "// Broker\r\n\
        KafkaServer { org.apache.kafka.common.security.scram.ScramLoginModule required; };\r\n\
        Client {\r\n  org.apache.kafka.common.security.plain.PlainLoginModule REQUIRED\r\n\
          username = \"kafka\"\r\n  password = \"hunter2\";\r\n};\r\n\
        Server { org.apache.zookeeper.server.auth.DigestLoginModule optional\r\n\
          user_kafka=\"hunter2\" user_a.b-c=\"x\" debug=true; };";
    let file = JaasFile::parse(text).unwrap();
    assert_eq!(file.login("Client"), Ok(digest_login("kafka", "hunter2")));
    let users = [
        ("kafka".to_owned(), "hunter2".into()),
        ("a.b-c".to_owned(), "x".into()),
    ];
    assert_eq!(file.users("Server"), Ok(Users::DigestMd5(users.into())));
    assert!(file.has_section("KafkaServer") && !file.has_section("client"));
    assert!(!format!("{file:?}").contains("hunter2"));
}

#[test]
fn kerberos_module_yields_its_keytab_or_ticket_cache() {
    for (options, principal, keytab, cache) in [
        (
            "useKeyTab=true keyTab=\"k\" principal=\"zk/h@R\"",
            Some("zk/h@R"),
            Some("k"),
            None,
        ),
        (
            "useKeyTab=\"TRUE\" keyTab=\"file:k\" principal=*",
            None,
            Some("k"),
            None,
        ),
        (
            "useKeyTab=false useTicketCache=true ticketCache=c",
            None,
            None,
            Some("c"),
        ),
        ("useTicketCache=true renewTGT=true", None, None, None),
    ] {
        let file = section(&format!("com.sun.Krb5LoginModule required {options}"));
        let expected = Kerberos {
            principal: principal.map(Into::into),
            keytab: keytab.map(Into::into),
            ticket_cache: cache.map(Into::into),
        };
        assert_eq!(file.login("S"), Ok(Login::Kerberos(expected.clone())));
        assert_eq!(file.users("S"), Ok(Users::Kerberos(expected)));
    }
}

#[test]
fn syntax_error_names_the_line_and_not_the_password() {
    for (text, expected) in [
        ("S hunter2", "line 1: expected `{`"),
        ("S {\nM hunter2", "line 2: expected `required`"),
        (
            "S {\nM required\npassword=\"hunter2\n\";};",
            "line 3: expected a closing quote",
        ),
        ("S { M required\np=a hunter2;};", "line 2: expected `=`"),
        (
            "S { M required\np=!hunter2;};",
            "line 2: expected the option's value",
        ),
        (
            "S { M required p=hunter2\n};",
            "line 2: expected an option, or `;`",
        ),
        (
            "S { M required p=\"${hunter2}\";};",
            "line 1: expected a literal value",
        ),
        (
            "/*\n*/ // x\nS { M required p=hunter2; }",
            "line 3: expected `;` after `}`",
        ),
        ("S {};\nS {};", "line 2: expected the name of a new section"),
        ("S {};\n/* hunter2", "line 2: expected `*/`"),
    ] {
        let error = JaasFile::parse(text).unwrap_err().to_string();
        assert!(
            error.starts_with(expected) && !error.contains("hunter2"),
            "{text}: {error}"
        );
    }
}

#[test]
fn unusable_section_is_an_error_with_a_remedy() {
    for (body, login, users) in [
        (
            "DigestLoginModule required username=u",
            "set both",
            "add user_NAME",
        ),
        (
            "LdapLoginModule required user_a=b",
            "unsupported",
            "use DigestLoginModule",
        ),
        ("Krb5LoginModule required", "set useKeyTab", "set useKeyTab"),
        (
            "Krb5LoginModule required useKeyTab=true",
            "needs keyTab",
            "needs keyTab",
        ),
    ] {
        let file = section(body);
        assert_contains(file.login("S").unwrap_err(), &["\"S\"", login]);
        assert_contains(file.users("S").unwrap_err(), &["\"S\"", users]);
        assert_contains(
            file.login("Client").unwrap_err(),
            &["no section \"Client\", only [\"S\"]"],
        );
    }
}
