//! Tests of how `zk-server` handles and reports problems at startup, and of `zk-server --check`.

use std::fs;
use std::net::TcpListener;

use tempfile::TempDir;
use testkit::options::{Options, config_path};
use testkit::process::{Cluster, Program, Server, Signal};
use testkit::raw::four_letter;
use testkit::wait::wait_until;

fn cluster(voters: usize) -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let options = Options::default().with_lines("initLimit=100\nsyncLimit=50");
    (
        Cluster::new(&options, directory.path(), voters, 0).unwrap(),
        directory,
    )
}

fn spawn(server: &mut Server) {
    let command = server.command(&Program::built().unwrap()).unwrap();
    server.spawn(command).unwrap();
}

#[track_caller]
fn wait_for_log(server: &Server, text: &str) {
    wait_until(&format!("the log contains {text:?}"), || {
        server.log().contains(text)
    });
}

/// Runs `zk-server --check` and returns its exit status and output.
fn check(server: &Server) -> (i32, String) {
    let mut command = server.command(&Program::built().unwrap()).unwrap();
    let output = command.arg("--check").output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGTERM")]
fn member_without_its_address_keeps_retrying_and_stops_on_sigterm() {
    // The first is not a valid host name, so no DNS server is involved. The second is TEST-NET-1.
    for host in ["not..resolvable", "192.0.2.1"] {
        let (mut cluster, _directory) = cluster(3);
        let server = &mut cluster.members[0];
        server.options.put("server.1", format!("{host}:2888:3888"));
        spawn(server);
        wait_for_log(server, "check that myid names this host's server.N line");
        assert_eq!(four_letter(server.addr(), "ruok").unwrap(), "imok");
        server.signal(Signal::SIGTERM);
        assert_eq!(server.wait().code(), Some(0), "{}", server.log());
    }
}

#[test]
fn member_retries_a_busy_port_as_often_as_configured() {
    let (mut cluster, _directory) = cluster(2);
    let squatter = TcpListener::bind(cluster.peer_addrs(0)[1]).unwrap();
    let server = &mut cluster.members[0];
    server.options.put("electionPortBindRetry", 1);
    spawn(server);
    assert_eq!(server.wait().code(), Some(1));
    assert!(server.log().contains("failed to listen on server.1"));

    server.options.put("electionPortBindRetry", 0);
    spawn(server);
    wait_for_log(server, "failed to listen on server.1");
    drop(squatter);
    spawn(&mut cluster.members[1]);
    cluster.members[0].wait_until_serving().unwrap();
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn member_is_ready_only_with_a_quorum_and_names_unreachable_peers() {
    let (mut cluster, _directory) = cluster(2);
    let election = cluster.peer_addrs(1)[1];
    let [first, second] = &mut cluster.members[..] else {
        unreachable!()
    };
    spawn(first);
    wait_for_log(
        first,
        &format!("server.2 at {election}: Connection refused"),
    );
    assert!(!first.log().contains("ready"), "{}", first.log());
    spawn(second);
    wait_for_log(first, "started serving clients");
    wait_for_log(first, "ready on ");
    second.kill();
    wait_for_log(first, "stopped serving clients");
}

#[test]
fn differing_settings_and_member_lists_are_logged() {
    let (mut cluster, _directory) = cluster(3);
    cluster.configure(1, &[0, 1], &[]);
    let options = &mut cluster.members[1].options;
    options.put("tickTime", 300);
    options.put("extendedTypesEnabled", false);
    options.put("zkServerLite.sessionSecret", "0123456789abcdef");
    cluster.members.iter_mut().for_each(spawn);
    for text in [
        r#"server 2 has "tickTime=300", but this server has "tickTime=200""#,
        r#"server 2 has "extendedTypesEnabled=false""#,
        r#"server 2 has "zkServerLite.sessionSecret"#,
        "server 2 lists the voters [1, 2], but this server lists [1, 2, 3]",
    ] {
        wait_for_log(&cluster.members[0], text);
    }
    wait_for_log(&cluster.members[1], "server 3 has no server.N line here");
    wait_for_log(&cluster.members[1], "2 voters tolerate no more failures");
    assert!(!cluster.members[0].log().contains("0123456789abcdef"));
}

#[test]
fn wrong_peer_addresses_are_logged() {
    let (mut cluster, _directory) = cluster(3);
    let [quorum, election] = cluster.peer_addrs(1);
    let client = cluster.members[1].addr();
    let [first, second, _] = &mut cluster.members[..] else {
        unreachable!()
    };
    spawn(second);
    for (line_2, line_3, expected) in [
        (
            format!("{election}:{}", quorum.port()),
            "127.0.0.1:1:2".to_owned(),
            "ports are swapped",
        ),
        (
            format!("{quorum}:{}", client.port()),
            "127.0.0.1:1:2".to_owned(),
            "the ports differ",
        ),
        (
            "127.0.0.1:1:2".to_owned(),
            format!("{quorum}:{}", election.port()),
            "that is the address of server.3",
        ),
    ] {
        first.options.put("server.2", line_2);
        first.options.put("server.3", line_3);
        spawn(first);
        wait_for_log(first, expected);
    }
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn unreachable_quorum_port_of_the_leader_is_logged() {
    let (mut cluster, _directory) = cluster(2);
    let election = cluster.peer_addrs(1)[1];
    let wrong_line = format!("127.0.0.1:1:{}", election.port());
    cluster.members[0].options.put("server.2", wrong_line);
    cluster.members.iter_mut().for_each(spawn);
    wait_for_log(&cluster.members[0], "elected leader at 127.0.0.1:1,");
}

#[test]
fn check_finds_port_clashes_foreign_addresses_and_missing_logs() {
    let (mut cluster, _directory) = cluster(2);
    let server = &mut cluster.members[0];
    let snap_dir = server.data_dir().join("version-2");
    fs::create_dir(&snap_dir).unwrap();
    fs::write(snap_dir.join("txnLogState"), "token=7 last=1 open=1:0").unwrap();
    server.options.put("clientPortAddress", "192.0.2.1");
    server.options.put("server.1", "127.0.0.1:2888:3888");
    let (status, output) = check(server);
    assert_eq!(status, 0, "{output}");
    for text in ["logs are missing", "does not belong to this host"] {
        assert!(output.contains(text), "{output}");
    }
    for port in [2888, server.addr().port()] {
        let line = format!("127.0.0.1:2888:{port}");
        server.options.put("server.1", line);
        let (status, output) = check(server);
        assert!(status == 2 && output.contains("reuses a port"), "{output}");
    }
}

#[test]
fn duplicate_myid_is_logged() {
    let (mut cluster, _directory) = cluster(3);
    let [quorum, election] = cluster.peer_addrs(1);
    // The second host believes that it is server 1, and that the first host is server 2.
    let [first_quorum, first_election] = cluster.peer_addrs(0);
    let second = &mut cluster.members[1];
    fs::write(second.data_dir().join("myid"), "1").unwrap();
    second
        .options
        .put("server.1", format!("{quorum}:{}", election.port()));
    second.options.put(
        "server.2",
        format!("{first_quorum}:{}", first_election.port()),
    );
    cluster.members[..2].iter_mut().for_each(spawn);
    wait_for_log(
        &cluster.members[0],
        "check that each host has a different myid",
    );
}

#[test]
fn check_reports_warnings_and_errors_without_changing_files() {
    let (mut cluster, _directory) = cluster(2);
    let server = &mut cluster.members[0];
    let data_dir = server.data_dir();
    server.options.put("server.2", "192.0.2.1:2888:3888");
    server
        .options
        .put("server.3", "not..resolvable:2888:3888:observer");
    let (status, output) = check(server);
    assert_eq!(status, 0, "{output}");
    for text in [
        "use an odd number",
        "resolves to a loopback address",
        "server.3 does not resolve",
    ] {
        assert!(output.contains(text), "{output}");
    }
    assert_eq!(
        fs::read_dir(&data_dir).unwrap().count(),
        1,
        "only myid should exist"
    );

    fs::write(data_dir.join("log.1"), "").unwrap();
    server
        .options
        .put("dataLogDir", config_path(data_dir.join("myid/logs")));
    let (status, output) = check(server);
    assert_eq!(status, 2, "{output}");
    assert!(
        output.contains("log.1 is in the wrong directory"),
        "{output}"
    );
    assert!(output.contains("myid: Not a directory"), "{output}");

    fs::write(data_dir.join("myid"), "7").unwrap();
    server.options.put("tickTime", 0);
    let (status, output) = check(server);
    assert_eq!(status, 2, "{output}");
    assert!(
        output.contains("matches no server.N line") && output.contains("tickTime=0"),
        "{output}"
    );
}
