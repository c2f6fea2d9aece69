//! Runs the shell steps of `docs/operations/security.md`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::ports::reserve_loopback_port;
use testkit::process::{Program, unignore_signals};
use testkit::wait::WAIT_TIMEOUT;

const GUIDE: &str = include_str!("../../../docs/operations/security.md");

/// The client, quorum and election ports that the guide uses.
const PORTS: [u16; 9] = [2281, 2282, 2283, 2881, 2882, 2883, 3881, 3882, 3883];

/// Stops the servers and prints their logs if a step fails.
const PRELUDE: &str = "trap '[ ! -f pids ] || { cat zk?.log; kill -9 $(cat pids); }' EXIT\n";

/// Returns the `sh` blocks of the walkthrough as one script that uses reserved ports.
fn walkthrough() -> String {
    let (_, section) = GUIDE
        .split_once("\n## Securing an ensemble\n")
        .expect("the guide has this section");
    let (section, _) = section
        .split_once("\n## ")
        .expect("the guide has this section");
    let blocks = section.split("```sh\n").skip(1);
    let script: String = blocks
        .map(|block| block.split_once("```").expect("the code block is closed").0)
        .collect();
    let ports = PORTS.map(|port| {
        (
            port.to_string(),
            reserve_loopback_port().expect("a port is free").port(),
        )
    });
    // Replace whole numbers in one pass, because a reserved port may contain a documented one.
    let pieces = script.split_inclusive(|char: char| !char.is_ascii_digit());
    let pieces = pieces.map(|piece| {
        let number = piece.trim_end_matches(|char: char| !char.is_ascii_digit());
        match ports.iter().find(|(documented, _)| documented == number) {
            Some((_, reserved)) => piece.replace(number, &reserved.to_string()),
            None => piece.to_owned(),
        }
    });
    pieces.collect()
}

#[test]
#[ignore = "needs openssl"]
fn security_walkthrough_yields_an_ensemble_that_enforces_logins_and_acls() {
    unignore_signals();
    let Program::Ours(server) = Program::built().unwrap() else {
        unreachable!("the built program is zk-server");
    };
    let programs = [&server, Path::new(env!("CARGO_BIN_EXE_zk"))];
    let dirs = programs.map(|program| program.parent().unwrap().to_owned());
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = dirs.into_iter().chain(std::env::split_paths(&inherited));
    let dir = tempfile::tempdir().unwrap();

    let output = Command::new("sh")
        .args(["-euc", &[PRELUDE, &walkthrough()].concat()])
        .current_dir(&dir)
        .env_clear()
        .env("PATH", std::env::join_paths(path).unwrap())
        .env(
            "ZK_CONNECTION_TIMEOUT",
            format!("{}s", WAIT_TIMEOUT.as_secs()),
        )
        .stdin(Stdio::null())
        .output()
        .unwrap();

    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{printed}");
    for expected in [
        "sasl:admin",
        "x509:CN=client",
        "app was denied",
        "(NoAuth)",
        "anonymous client was refused",
        "(AuthFailed)",
        "operation=setAcl\tznode=/\tacl=sasl:admin:cdrwa\tresult=success",
        "user=app,CN=client,127.0.0.1\tip=127.0.0.1\toperation=create\tznode=/app/config\t\
         znode_type=persistent\tresult=success",
        "znode=/other\tznode_type=persistent\tresult=failure",
    ] {
        assert!(printed.contains(expected), "no {expected:?} in {printed}");
    }
    // Warnings about the configuration, such as a misspelled key, start with the file's name.
    let log = fs::read_to_string(dir.path().join("zk1.log")).unwrap();
    assert!(!log.contains("zoo1.cfg: "), "{log}");
}
