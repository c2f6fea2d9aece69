//! Disaster recovery with real processes, and the exchange of backups with Apache ZooKeeper.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use testkit::apache::Distribution;
use testkit::http::{exchange, get};
use testkit::options::Options;
use testkit::process::{Cluster, Program, Server};
use testkit::raw::{self, RawConnection, four_letter};
use testkit::wait::wait_until;
use zk_proto::{ErrorCode, OpCode, Zxid};

use crate::admin_server::start;
use crate::support::stdout_of;

const SUPERUSER: &str = "Authorization: digest super:secret";

pub(crate) fn options() -> Options {
    let digest = zk_server_lite::state::tree::acl::digest_identity(b"super:secret").id;
    Options::empty()
        .with_lines("tickTime=500\ninitLimit=20\nsyncLimit=10\n4lw.commands.whitelist=*")
        .with_lines("admin.enableServer=true\nadmin.serverAddress=127.0.0.1")
        .set("DigestAuthenticationProvider.superDigest", digest)
}

fn connect(server: &Server) -> RawConnection {
    RawConnection::session(server.addr(), 10_000).unwrap().0
}

fn last_zxid(client: &mut RawConnection) -> Zxid {
    let reply = client.call(OpCode::EXISTS, &raw::read("/", false));
    reply.unwrap().header.zxid
}

/// Starts three empty members, and returns them with their admin addresses.
fn start_ensemble(dir: &Path) -> (Cluster, Vec<SocketAddr>) {
    let mut cluster = Cluster::new(&options(), dir, 3, 0).unwrap();
    let program = Program::built().unwrap();
    let admins = (cluster.members.iter_mut()).map(|member| start(member, &program));
    let admins = admins.collect();
    for member in &mut cluster.members {
        member.wait_until_serving().unwrap();
    }
    (cluster, admins)
}

/// Runs the guide's `curl` command that mentions `command`, in `dir`.
pub(crate) fn run_documented(command: &str, admin: SocketAddr, dir: &Path) {
    let guide = include_str!("../../../../docs/operations/backup.md").replace("\\\n", "");
    let mut lines = guide.lines();
    let line = lines.find(|line| line.starts_with("curl ") && line.contains(command));
    let line = line.unwrap().replace("localhost:8080", &admin.to_string());
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]).current_dir(dir);
    stdout_of(shell.env("PASSWORD", "secret").env("no_proxy", "*"));
}

#[test]
#[ignore = "needs curl"]
fn documented_disaster_recovery_yields_a_running_ensemble() {
    let dir = tempfile::tempdir().unwrap();
    let (lost, admins) = start_ensemble(&dir.path().join("lost"));
    let mut client = connect(&lost.members[0]);
    assert_eq!(client.create("/kept", b"data", 0), ErrorCode::OK);
    assert_eq!(client.create("/lock", b"", 1), ErrorCode::OK);
    run_documented("/snapshot", admins[0], dir.path());
    assert_eq!(client.create("/after-backup", b"", 0), ErrorCode::OK);
    let seen = last_zxid(&mut client);
    drop(lost);

    let (mut cluster, admins) = start_ensemble(&dir.path().join("new"));
    let is_leader = |member: &Server| {
        four_letter(member.addr(), "srvr")
            .unwrap()
            .contains("leader")
    };
    let leader = cluster.members.iter().position(is_leader).unwrap();
    // This member misses the restore.
    cluster.members[(leader + 1) % 3].kill();
    run_documented("/restore", admins[leader], dir.path());

    // The reply promised durability.
    cluster.members.iter_mut().for_each(Server::kill);
    for member in &mut cluster.members {
        start(member, &Program::built().unwrap());
    }
    let own_address = cluster.peer_addrs(0)[0].to_string();
    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.wait_until_serving().unwrap();
        let mut client = connect(member);
        assert_eq!(client.get("/kept").unwrap(), "data");
        assert_eq!(client.get("/lock"), None);
        assert_eq!(client.get("/after-backup"), None);
        let config = client.get("/zookeeper/config").unwrap();
        assert!(str::from_utf8(&config).unwrap().contains(&own_address));
        assert_eq!(
            client.create(&format!("/new-{index}"), b"", 0),
            ErrorCode::OK
        );
        assert!(
            last_zxid(&mut client) > seen,
            "a fencing token could go backward"
        );
        let log = member.log();
        assert!(!log.contains("digest mismatch"), "{log}");
    }
}

/// Starts a standalone server that has the node `path` and no session.
fn start_standalone(program: &Program, dir: &Path, path: &str) -> (Server, SocketAddr) {
    let mut server = Server::new(&options(), dir).unwrap();
    let admin = start(&mut server, program);
    server.wait_until_serving().unwrap();
    wait_until("the AdminServer responds", || {
        get(admin, "/commands/ruok").is_ok_and(|(status, _)| status == 200)
    });
    let mut client = connect(&server);
    assert_eq!(client.create(path, b"data", 0), ErrorCode::OK);
    client.call(OpCode::CLOSE_SESSION, &raw::Body(&[])).unwrap();
    (server, admin)
}

#[test]
#[ignore = "needs Java and Apache ZooKeeper"]
fn apache_starts_from_a_backup_file() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Program::built().unwrap();
    let (_source, admin) = start_standalone(&ours, &dir.path().join("source"), "/ours");
    let backup = exchange(admin, "GET /commands/snapshot", SUPERUSER, &[]).unwrap();
    let options = options().set("admin.enableServer", false);
    let mut apache = Server::new(&options, &dir.path().join("apache")).unwrap();
    let data = apache.data_dir().join("version-2");
    let zxid = backup.header("last_zxid").unwrap();
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join(zxid.replace("0x", "snapshot.")), &backup.body).unwrap();
    apache
        .restart(&Distribution::from_env().unwrap().program())
        .unwrap();
    assert_eq!(connect(&apache).get("/ours").unwrap(), "data");
    let log = apache.log();
    assert!(!log.contains("igests are not matching"), "{log}");
}

#[test]
#[ignore = "needs Java and Apache ZooKeeper 3.9"]
fn backups_move_both_ways_with_apache_3_9() {
    let version = testkit::apache::version();
    assert!(version >= [3, 9, 0], "set ZK_TEST_JARS to ZooKeeper 3.9");
    let apache = Distribution::from_env().unwrap().with_admin_server();
    let apache = apache.program();
    let dir = tempfile::tempdir().unwrap();
    let servers =
        [(apache, "/apache"), (Program::built().unwrap(), "/ours")].map(|(program, path)| {
            let (server, admin) = start_standalone(&program, &dir.path().join(&path[1..]), path);
            let request = "GET /commands/snapshot?streaming=true";
            let backup = exchange(admin, request, SUPERUSER, &[]).unwrap();
            let head = (backup.status, backup.header("last_zxid"));
            assert_eq!(head, (200, Some("0x3")), "{}", backup.text());
            (server, admin, path, backup)
        });
    for ((server, admin, own_path, _), (.., path, backup)) in
        servers.iter().zip(servers.iter().rev())
    {
        let reply = exchange(*admin, "POST /commands/restore", SUPERUSER, &backup.body).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
        assert!(
            reply.status == 200 && json["last_zxid"].as_i64() >= Some(3),
            "{json}"
        );
        let mut client = connect(server);
        assert_eq!(client.get(path).unwrap(), "data");
        assert_eq!(client.get(own_path), None);
    }
}
