//! Tests for `zk status`, and for the errors of commands that contact several servers.

use std::io;
use std::net::SocketAddr;

use serde_json::Value;
use testkit::apache::Distribution;
use testkit::options::Options;
use testkit::ports::reserve_loopback_port;
use testkit::process::{Cluster, Program};
use testkit::wait::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{Fixture, Process, ProcessOutput, zk};

fn run(servers: &str, args: &[&str]) -> ProcessOutput {
    let mut command = zk(([127, 0, 0, 1], 1).into(), args);
    command.env("ZK_SERVERS", servers);
    Process::spawn(command).finish()
}

fn status(servers: &str, timeout: &str) -> (i32, Value) {
    let output = run(servers, &["status", "-o", "json", "--timeout", timeout]);
    let json = serde_json::from_slice(&output.stdout).expect("the output is JSON");
    (output.status, json)
}

#[test]
fn status_succeeds_if_one_server_serves() {
    let fixture = Fixture::start();
    let down = reserve_loopback_port().unwrap();
    let (code, json) = status(&format!("{},{down}", fixture.addr), "30s");
    assert_eq!(code, 0, "{json}");
    assert_eq!(json["servers"][0]["lag"], 0);
    assert!(json["servers"][0]["version"].is_string(), "{json}");
    assert!(json["servers"][1]["error"].is_string(), "{json}");
}

#[test]
fn errors_name_every_server_that_failed() {
    let down = [(); 3].map(|()| reserve_loopback_port().unwrap().to_string());
    for (args, code) in [
        ("status", 69),
        ("top --interval 10ms --count 1", 69),
        ("4lw srvr", 1),
    ] {
        let output = run(&down.join(","), &args.split(' ').collect::<Vec<_>>());
        output.assert_error(code, ": Connection refused");
        for server in &down {
            output.assert_stderr_has(server);
        }
    }
}

/// Takes two voters and an observer from a quorum to a stale claim and then to read-only mode.
fn check_quorum_loss(program: &Program) {
    let dir = tempfile::tempdir().expect("a directory can be created");
    let options = Options::default()
        .set("4lw.commands.whitelist", "srvr")
        .set("readonlymode.enabled", true)
        .set("localSessionsEnabled", true)
        .set("syncLimit", 600)
        .set("initLimit", 600)
        .set("zkServerLite.peerTimeout", 60_000);
    let mut cluster = Cluster::new(&options, dir.path(), 2, 1).expect("the cluster is configured");
    for member in &mut cluster.members {
        let command = member.command(program).expect("the directory is writable");
        member.spawn(command).expect("the server starts");
    }
    let all = cluster.connect_string();
    let mut roles = Vec::new();
    wait_until("every member commits", || {
        let (code, json) = status(&all, "5s");
        let servers = json["servers"].as_array().cloned().unwrap_or_default();
        roles = servers.iter().map(|row| row["role"].clone()).collect();
        code == 0 && servers.iter().all(|row| row["can_commit"] == true)
    });
    assert_eq!(roles[2], "observer");
    let observer = cluster.members[2].addr().to_string();
    assert_eq!(status(&observer, "30s").1["verdict"], "quorum");

    let leader = usize::from(roles[1] == "leader");
    let survivor = cluster.members[leader].addr().to_string();
    cluster.members[1 - leader].pause();
    let (code, json) = status(&survivor, "1s");
    assert_eq!(json["servers"][0]["role"], "leader", "{json}");
    assert_eq!((code, &json["verdict"]), (1, &"unconfirmed".into()));

    cluster.members[1 - leader].kill();
    wait_until("the survivor is read-only", || {
        status(&survivor, "1s").1["servers"][0]["role"] == "read-only"
    });
    let (code, json) = status(&all, "5s");
    assert_eq!((code, &json["verdict"]), (1, &"no-quorum".into()));
    let top = run(&all, &["top", "--interval", "50ms", "--count", "1"]);
    top.assert_status(1);
    assert!(top.stdout_text().contains("has no quorum"), "{top:?}");
    let get = run(&survivor, &["lock", "/a", "--timeout", "1s", "--", "true"]);
    get.assert_stderr_has("--read-only");
}

#[test]
#[ignore = "waits several seconds for read-only mode"]
fn status_rejects_stale_leader_and_read_only_member() {
    check_quorum_loss(&Program::built().unwrap());
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn status_rejects_stale_leader_and_read_only_member_of_apache() {
    check_quorum_loss(&Distribution::from_env().unwrap().program());
}

fn check_leader_without_clients(program: &Program) {
    let dir = tempfile::tempdir().expect("a directory can be created");
    let options = Options::default()
        .set("leaderServes", "no")
        .set("syncLimit", 600)
        .set("initLimit", 600);
    let mut cluster = Cluster::new(&options, dir.path(), 2, 0).expect("the cluster is configured");
    for member in &mut cluster.members {
        let command = member.command(program).expect("the directory is writable");
        member.spawn(command).expect("the server starts");
    }
    let mut json = Value::Null;
    wait_until("the ensemble commits", || {
        json = status(&cluster.connect_string(), "5s").1;
        let has_replied = |index: usize| json["servers"][index]["role"].is_string();
        json["verdict"] == "quorum" && has_replied(0) && has_replied(1)
    });
    let leader = &json["servers"][usize::from(json["servers"][0]["role"] == "follower")];
    assert_eq!(leader["role"], "leader", "{json}");
    let leader = leader["server"].as_str().expect("the server has a name");
    let alone = status(leader, "5s").1;
    assert_eq!(alone["verdict"], "unconfirmed", "{alone} after {json}");
}

#[test]
fn status_identifies_leader_that_serves_no_clients() {
    check_leader_without_clients(&Program::built().unwrap());
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn status_identifies_leader_that_serves_no_clients_of_apache() {
    check_leader_without_clients(&Distribution::from_env().unwrap().program());
}

/// Starts a proxy that responds to `srvr` with `reply`, since no server lets that word be disabled.
async fn block_srvr(server: SocketAddr, reply: &'static str) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let addr = listener.local_addr();
    let serve = move |mut client: TcpStream| async move {
        let mut word = [0; 4];
        client.read_exact(&mut word).await?;
        if &word == b"srvr" {
            return client.write_all(reply.as_bytes()).await;
        }
        let mut server = TcpStream::connect(server).await?;
        server.write_all(&word).await?;
        copy_bidirectional(&mut client, &mut server).await.map(drop)
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve(client));
        }
    });
    addr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_without_srvr_has_the_same_verdict() {
    let fixtures = [Fixture::start(), Fixture::start()];
    let verdict = |servers: String| status(&servers, "30s").1["verdict"].take();
    let [first, second] = fixtures.each_ref().map(|fixture| fixture.addr);
    for reply in [
        "srvr is not executed because it is not in the whitelist.\n",
        "",
    ] {
        let proxy = block_srvr(first, reply).await.unwrap();
        assert_eq!(verdict(proxy.to_string()), verdict(first.to_string()));
        if verdict(first.to_string()) == "standalone" {
            assert_eq!(verdict(format!("{proxy},{second}")), "split");
        }
    }
}
