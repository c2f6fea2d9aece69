//! Tests for `zk discover`.

use crate::support::{Fixture, assert_ends_with};

#[test]
fn discover_supports_register_query_and_watch() {
    let fixture = Fixture::start();
    let query = ["discover", "/services", "query", "--name", "web"];
    assert_eq!(fixture.zk_ok(&query), "");
    let json = [&query[..], &["-o", "json"]].concat();
    assert_eq!(fixture.zk_ok(&json), "[]\n");
    let watch = ["discover", "/services", "watch", "--name", "web"];
    let mut watch = fixture.spawn_zk(&watch);
    watch.expect_line("watching /services/web");

    let register = ["discover", "/services", "register", "--name", "web", "--id"];
    let ada = ["ada", "--address", "10.0.0.7", "--port", "8080"];
    let mut ada = fixture.spawn_zk(&[&register[..], &ada].concat());
    ada.expect_line("present /services/web/ada");
    watch.expect_line("added\tada\t10.0.0.7\t8080\t-\t-");
    let data = fixture.zk_ok(&["get", "/services/web/ada"]);
    let start = r#"{"name":"web","id":"ada","address":"10.0.0.7","port":8080,"sslPort":null,"payload":null,"#;
    assert!(data.starts_with(start), "{data}");
    assert_ends_with(&data, r#""serviceType":"DYNAMIC","uriSpec":null}"#);

    let ben = ["ben", "--ssl-port", "8443", "--payload", r#"{"zone":"b"}"#];
    let script = ["--", "sh", "-c", "echo ready; read line; exit 3"];
    let mut ben = fixture.spawn_zk(&[&register[..], &ben, &script].concat());
    ben.expect_line("ready");
    assert_eq!(ben.read_stderr_line(), "present /services/web/ben");
    let line = watch.read_line();
    let fields: Vec<_> = line.split('\t').collect();
    assert_eq!(fields[..2], ["added", "ben"]);
    assert!(fields[2].parse::<std::net::IpAddr>().is_ok(), "{line}");
    assert_eq!(fields[3..], ["-", "8443", r#"{"zone":"b"}"#]);

    // An invalid instance node is reported without hiding the valid ones.
    fixture.zk_ok(&["create", "/services/web/cleo", "on"]);
    let output = fixture.zk(&query);
    output.assert_status(0);
    assert_eq!(
        output.stdout_text(),
        format!("ada\t10.0.0.7\t8080\t-\t-\n{}\n", &line["added\t".len()..])
    );
    output.assert_stderr_starts("zk: /services/web/cleo: ");
    fixture.zk_ok(&["delete", "/services/web/cleo"]);
    let disabled = r#"{"name":"web","id":"ada","enabled":false}"#;
    fixture.zk_ok(&["set", "/services/web/ada", disabled]);
    watch.expect_line("changed\tada\t-\t-\t-\t-\tdisabled");
    let found = fixture.zk_ok(&json);
    assert!(found.contains(r#""enabled":false,"id":"ada""#), "{found}");
    assert!(found.contains(r#""payload":{"zone":"b"}"#), "{found}");

    ben.write_stdin(b"\n");
    assert_eq!(ben.finish().status, 3);
    assert!(watch.read_line().starts_with("removed\tben\t"));
    ada.signal("TERM");
    assert_eq!(ada.finish().status, 0);
    watch.expect_line("removed\tada\t-\t-\t-\t-\tdisabled");
    assert_eq!(fixture.zk_ok(&query), "");
}

#[test]
fn discover_register_rejects_invalid_arguments() {
    let fixture = Fixture::start();
    let register = |args: &[&str]| {
        let register = ["discover", "/services", "register"];
        fixture.zk(&[&register[..], args].concat())
    };
    let bad_name = register(&["--name", "a", "--id", "b/c"]);
    bad_name.assert_error(1, "must not be empty or contain a slash");
    let bad_payload = register(&["--name", "a", "--id", "b", "--payload", "text"]);
    bad_payload.assert_error(2, "JSON strings need double quotes");
    let bad_port = register(&["--name", "a", "--id", "b", "--port", "65536"]);
    bad_port.assert_status(2);
    let misplaced_path = fixture.zk(&["discover", "register", "/services", "--name", "a"]);
    misplaced_path.assert_stderr_has(
        "the path goes before the subcommand: zk discover /services register|query|watch",
    );
}
