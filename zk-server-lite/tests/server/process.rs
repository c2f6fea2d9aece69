//! Process-level tests of the `zk-server` binary.
//!
//! Covers signals, simulated power loss, invalid configuration, logging, resource limits and a full
//! disk.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use testkit::lossy_disk::{Loss, LossyDisk};
use testkit::options::{Options, config_path};
use testkit::process::{Program, Server, Signal};
use testkit::raw::{self, RawConnection, Reply, create};
use testkit::wait::wait_until;
use zk_proto::jute::{Decode, Reader};
use zk_proto::{ErrorCode, OpCode, Stat, Xid};

use crate::request;
use crate::wire::{Calls, assert_contains};

const BINARY: &str = env!("CARGO_BIN_EXE_zk-server");

/// Creates a server without starting it, and returns it along with the command that starts it.
///
/// The `extra_config` lines are added to the server's configuration.
fn prepare(dir: &Path, extra_config: &str) -> (Server, Command) {
    let options = Options::empty()
        .set("tickTime", 500)
        .with_lines(extra_config);
    let server = Server::new(&options, dir).unwrap();
    let command = server.command(&Program::Ours(BINARY.into())).unwrap();
    (server, command)
}

/// Spawns the server, waits for its `ready on` message and returns the address that clients can
/// connect to.
fn launch(server: &mut Server, command: Command) -> SocketAddr {
    server.spawn(command).unwrap();
    let mut addr = None;
    wait_until("the server is ready", || {
        let (status, log) = (server.exit_status(), server.log());
        assert_eq!(status, None, "{log}");
        let line = log.split_once("ready on ");
        let line = line.and_then(|(_, rest)| rest.split_once('\n'));
        addr = line.map(|(addr, _)| addr.parse().unwrap());
        addr.is_some()
    });
    addr.unwrap()
}

fn start(dir: &Path, extra_config: &str) -> Server {
    let (mut server, command) = prepare(dir, extra_config);
    assert_eq!(launch(&mut server, command), server.addr());
    server
}

fn connect(server: &Server) -> RawConnection {
    RawConnection::session(server.addr(), 10_000).unwrap().0
}

/// Starts a server on a simulated disk that can lose any write that has not been fsynced.
fn start_on_lossy_disk(disk: &LossyDisk, dir: &Path, extra_config: &str) -> Server {
    let (mut server, mut command) = prepare(dir, extra_config);
    disk.attach(&mut command).unwrap();
    launch(&mut server, command);
    server
}

/// Sends pipelined create requests until the connection closes, and returns how many were
/// acknowledged.
///
/// Calls `kill` after the first 1,000 acknowledgments.
fn create_until_disconnect(address: SocketAddr, kill: impl FnOnce()) -> i32 {
    const MAX_IN_FLIGHT: i32 = 64;
    let (mut client, _) = RawConnection::session(address, 10_000).unwrap();
    let mut kill = Some(kill);
    let (mut sent, mut acked) = (0, 0);
    loop {
        while sent < acked + MAX_IN_FLIGHT {
            let path = format!("/n{sent}");
            let frame = raw::request(Xid(sent), OpCode::CREATE, &create(&path, &[b'x'; 200], 0));
            if std::io::Write::write_all(&mut client.stream, &frame).is_err() {
                return acked;
            }
            sent += 1;
        }
        if acked == 1000
            && let Some(kill) = kill.take()
        {
            kill();
        }
        let Some(Reply { header, .. }) = client.reply() else {
            return acked;
        };
        assert_eq!((header.xid.0, header.err), (acked, ErrorCode::OK));
        acked += 1;
    }
}

#[test]
fn fs_d1_acknowledged_writes_survive_sigkill() {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = 0;
    let rounds = testkit::scaled(1, 3);
    for round in 0..rounds {
        let data = tempfile::tempdir_in(dir.path()).unwrap();
        let mut process = start(data.path(), "snapCount=400\n");
        let address = process.addr();
        acknowledged += create_until_disconnect(address, || process.kill());
        drop(process);
        let process = start(data.path(), "");
        let mut client = connect(&process);
        let lost = (0..1000)
            .filter(|n| client.get(&format!("/n{n}")).is_none())
            .count();
        assert_eq!(lost, 0, "round {round}");
    }
    assert!(acknowledged >= 1000 * rounds);
}

/// Returns the number of acknowledged writes that are lost in a simulated power failure.
///
/// The server is killed while a client is writing, and is restarted after the power failure.
fn count_lost_after_power_loss(dir: &Path, extra_config: &str, loss: Loss) -> usize {
    let disk = LossyDisk::new(&dir.join("data"), &dir.join("notes"));
    let disk = disk.unwrap();
    let mut process = start_on_lossy_disk(&disk, dir, extra_config);
    let address = process.addr();
    let acknowledged = create_until_disconnect(address, || process.kill());
    assert!(acknowledged >= 1000);
    drop(process);
    disk.power_loss(loss).unwrap();
    let process = start_on_lossy_disk(&disk, dir, extra_config);
    let mut client = connect(&process);
    let lost = (0..acknowledged).filter(|n| client.get(&format!("/n{n}")).is_none());
    lost.count()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn fs_d1_acknowledged_writes_survive_power_loss() {
    let partial = (1..=testkit::scaled(1, 3)).map(Loss::Some);
    for loss in partial.chain([Loss::All]) {
        let dir = tempfile::tempdir().unwrap();
        let lost =
            count_lost_after_power_loss(dir.path(), "snapCount=400\npreAllocSize=64\n", loss);
        assert_eq!(lost, 0, "{loss:?}");
    }
}

/// Verifies that the power loss test can actually detect lost writes, by running the same scenario
/// with fsync disabled.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn writes_are_lost_on_power_loss_if_force_sync_is_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let lost = count_lost_after_power_loss(dir.path(), "forceSync=no\n", Loss::All);
    assert!(lost >= 1000, "{lost}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn fs_d8_full_disk_stops_server_without_losing_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let disk = LossyDisk::new(&dir.path().join("data"), &dir.path().join("notes"));
    let disk = disk.unwrap();
    let mut process = start_on_lossy_disk(&disk, dir.path(), "preAllocSize=64\n");
    let acknowledged = create_until_disconnect(process.addr(), || disk.set_full(true).unwrap());
    assert_eq!(process.wait().code(), Some(1));
    let log = process.log();
    assert!(log.contains("No space left on device"), "{log}");
    disk.set_full(false).unwrap();
    let process = start_on_lossy_disk(&disk, dir.path(), "");
    let mut client = connect(&process);
    let lost = (0..acknowledged).filter(|n| client.get(&format!("/n{n}")).is_none());
    assert_eq!(lost.count(), 0);
}

#[test]
fn server_exits_cleanly_and_preserves_data_and_sessions_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = start(dir.path(), "");
    let (mut client, session) = RawConnection::session(process.addr(), 10_000).unwrap();
    client.create_ok("/a", b"one", 0);
    client.create_ok("/e", b"", 1);
    process.signal(Signal::SIGTERM);
    assert_eq!(process.wait().code(), Some(0));
    client.expect_closed();
    let process = start(dir.path(), "");
    let mut client = RawConnection::open(process.addr()).unwrap();
    assert!(
        client.resume(10_000, &session),
        "the session should survive a restart"
    );
    assert_eq!(client.get("/a").unwrap(), "one");
    assert!(client.get("/e").is_some());
}

#[test]
fn unsynced_writes_in_separate_log_dir_survive_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("logs");
    let extra_config = format!("forceSync=no\ndataLogDir={}\n", logs.display());
    let mut process = start(dir.path(), &extra_config);
    let mut client = connect(&process);
    for n in 0..50 {
        client.create_ok(&format!("/n{n}"), b"x", 0);
    }
    process.signal(Signal::SIGTERM);
    assert_eq!(process.wait().code(), Some(0));
    let has_file = |root: &Path, prefix: &str| {
        let mut entries = std::fs::read_dir(root.join("version-2")).unwrap();
        entries.any(|entry| {
            let name = entry.unwrap().file_name();
            name.to_string_lossy().starts_with(prefix)
        })
    };
    assert!(has_file(&logs, "log.") && !has_file(&logs, "snapshot."));
    let data = dir.path().join("data");
    assert!(has_file(&data, "snapshot.") && !has_file(&data, "log."));
    let process = start(dir.path(), &extra_config);
    let mut client = connect(&process);
    for n in 0..50 {
        assert_eq!(client.get(&format!("/n{n}")).unwrap(), "x");
    }
}

#[test]
fn fs_k2_session_survives_long_server_pause_if_pings_are_queued() {
    let dir = tempfile::tempdir().unwrap();
    let process = start(dir.path(), "tickTime=100\nmaxSessionTimeout=10000");
    let (mut client, _) = RawConnection::session(process.addr(), 1000).unwrap();
    client.create_ok("/e", b"", 1);
    let mut other = connect(&process);
    process.pause();
    // Keep the process paused for longer than the session timeout plus two ticks.
    let original_timeout = client.stream.read_timeout().unwrap();
    let interval = std::time::Duration::from_millis(300);
    client.stream.set_read_timeout(Some(interval)).unwrap();
    // A ping: length 8, xid -2, opcode 11.
    let ping = [0, 0, 0, 8, 0xff, 0xff, 0xff, 0xfe, 0, 0, 0, 11];
    let deadline = std::time::Instant::now() + std::time::Duration::from_millis(1500);
    while std::time::Instant::now() < deadline {
        std::io::Write::write_all(&mut client.stream, &ping).unwrap();
        let peeked = client.stream.peek(&mut [0]);
        assert!(peeked.is_err(), "a paused server should not reply");
    }
    client.stream.set_read_timeout(original_timeout).unwrap();
    process.resume();
    let reply = client.reply().expect("the queued ping should get a reply");
    assert_eq!(reply.header.xid.0, -2);
    assert!(
        other.get("/e").is_some(),
        "the session should not have expired"
    );
}

#[test]
fn server_loads_and_appends_to_apache_data_dir() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
    for sample in ["standalone-plain", "torn-cut"] {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("data/version-2");
        std::fs::create_dir_all(&target).unwrap();
        for entry in std::fs::read_dir(samples.join(sample).join("version-2")).unwrap() {
            let entry = entry.unwrap();
            std::fs::copy(entry.path(), target.join(entry.file_name())).unwrap();
        }
        let mut process = start(dir.path(), "");
        let mut client = connect(&process);
        assert!(client.get("/big").is_some_and(|data| data.len() > 1000));
        client.create_ok("/new", b"ours", 0);
        process.signal(Signal::SIGTERM);
        assert_eq!(process.wait().code(), Some(0));
        let process = start(dir.path(), "");
        let mut client = connect(&process);
        assert!(client.get("/big").is_some_and(|data| data.len() > 1000));
        assert_eq!(client.get("/new").unwrap(), "ours");
    }
}

#[test]
fn fs_d12_server_fails_to_start_if_data_dir_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "");
    let mut client = connect(&first);
    let output = prepare(dir.path(), "").1.output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("locked by another server process"), "{text}");
    client.create_ok("/still", b"", 0);
}

#[test]
fn server_reports_line_number_and_exits_with_status_2_if_config_is_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let run = |extra_config: &str| {
        let (file, data) = (dir.path().join("zoo.cfg"), dir.path().display());
        let text = format!(
            "tickTime=500\ndataDir={data}\nclientPort=0\nclientPortAddress=127.0.0.1\n{extra_config}"
        );
        std::fs::write(&file, text).unwrap();
        Command::new(BINARY).arg(file).output().unwrap()
    };
    let output = run("no.such.key=1\nmaxClientCnxns=lots\n");
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        text.contains("line 6: maxClientCnxns=lots: expected a number")
            && text.contains("line 5: no.such.key is not a known key"),
        "{text}"
    );
    let output = run("server.1=a:2888:3888\nserver.2=b:2888:3888\n");
    assert_eq!(output.status.code(), Some(2));
}

/// Uses the configuration that the official Docker image generates, but with relative data paths,
/// which are common in handwritten `zoo.cfg` files.
#[test]
fn standalone_server_starts_with_config_from_docker_image() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/myid"), "1\n").unwrap();
    let text = "dataDir=data\ndataLogDir=datalog\ntickTime=2000\ninitLimit=5\nsyncLimit=2\n\
                autopurge.snapRetainCount=3\nautopurge.purgeInterval=0\nmaxClientCnxns=60\nstandaloneEnabled=true\n\
                admin.enableServer=true\nadmin.serverPort=0\n\
                server.1=localhost:2888:3888;127.0.0.1:0\n";
    std::fs::write(dir.path().join("zoo.cfg"), text).unwrap();
    let mut command = Command::new(BINARY);
    command.arg("zoo.cfg").current_dir(dir.path());
    let mut server = Server::new(&Options::empty(), dir.path()).unwrap();
    let (mut client, _) = RawConnection::session(launch(&mut server, command), 10_000).unwrap();
    client.create_ok("/a", b"", 0);
    let log = server.log();
    // The path of the temporary directory may contain a symlink.
    let canonical = dir.path().canonicalize().unwrap();
    for name in ["data", "datalog"] {
        let absolute = canonical.join(name).display().to_string();
        assert!(log.contains(&absolute), "{absolute}: {log}");
    }
    assert_contains(
        &log,
        "the path is relative to the server's working directory",
    );
}

/// Starts a server with resource limits. `limits` is the `ulimit` shell command that sets them.
fn start_with_ulimit(dir: &Path, limits: &str, extra_config: &str) -> Server {
    let (mut server, command) = prepare(dir, extra_config);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("{limits} && exec \"$0\" \"$1\"")])
        .arg(command.get_program())
        .args(command.get_args());
    launch(&mut server, shell);
    server
}

/// Configuration that allows any number of idle connections.
const ALLOW_IDLE_CONNECTIONS: &str = "maxClientCnxns=0\nnio.sessionlessCnxnTimeout=100000\n";

/// Writes until a snapshot starts and the transaction log rolls over to a new file.
fn write_until_log_rolls(client: &mut RawConnection, dir: &Path) {
    let log_count = || {
        let entries = std::fs::read_dir(dir.join("data/version-2")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_string_lossy().starts_with("log."))
            .count()
    };
    let before = log_count();
    wait_until("the transaction log rolls over", || {
        for _ in 0..50 {
            assert_eq!(client.set("/a", b"x"), ErrorCode::OK);
        }
        log_count() > before
    });
}

#[test]
fn new_connections_cannot_use_file_descriptors_reserved_for_log() {
    if !testkit::process::isolate(None) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    // Set both the soft and the hard limit so that the server cannot raise its own limit.
    let mut process = start_with_ulimit(
        dir.path(),
        "ulimit -n 160",
        &format!("{ALLOW_IDLE_CONNECTIONS}snapCount=100\n"),
    );
    let mut client = connect(&process);
    client.create_ok("/a", b"", 0);
    let mut idle_conns: Vec<_> = (0..200)
        .map(|_| RawConnection::open(process.addr()).unwrap())
        .collect();
    wait_until("the server logs the file descriptor shortage", || {
        let text = process.log();
        text.contains("not accepting new connections") && text.contains("limit=160")
    });
    write_until_log_rolls(&mut client, dir.path());
    assert!(process.exit_status().is_none());
    // A connection in the listen backlog is accepted once other connections close.
    let mut last = idle_conns.pop().unwrap();
    idle_conns.truncate(80);
    let session = last.attach(10_000, zk_proto::SessionId(0), &[0; 16]);
    assert!(session.unwrap().is_some());
    write_until_log_rolls(&mut client, dir.path());
}

#[test]
fn server_raises_soft_open_file_limit() {
    if !testkit::process::isolate(None) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let process = start_with_ulimit(dir.path(), "ulimit -S -n 160", ALLOW_IDLE_CONNECTIONS);
    let mut idle_conns: Vec<_> = (0..200)
        .map(|_| RawConnection::open(process.addr()).unwrap())
        .collect();
    let last = idle_conns.last_mut().unwrap();
    let session = last.attach(10_000, zk_proto::SessionId(0), &[0; 16]);
    assert!(session.unwrap().is_some());
}

#[test]
#[ignore = "slow: runs until the CPU time limit is reached"]
fn server_stops_with_error_but_loses_no_data_when_cpu_limit_is_reached() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = start_with_ulimit(dir.path(), "ulimit -S -t 1", "");
    let mut client = connect(&process);
    client.create_ok("/a", b"", 0);
    let set = request::set_data("/a", Some(vec![7; 1000].into()), -1);
    let burst: Vec<_> = (0..200)
        .flat_map(|xid| raw::request(Xid(xid), OpCode::SET_DATA, &set))
        .collect();
    let mut version = 0;
    'served: while std::io::Write::write_all(&mut client.stream, &burst).is_ok() {
        for _ in 0..200 {
            let Some(reply) = client.reply() else {
                break 'served;
            };
            assert_eq!(reply.header.err, ErrorCode::OK);
            version += 1;
        }
    }
    assert_eq!(process.wait().code(), Some(1));
    let text = process.log();
    assert!(text.contains("ulimit -t"), "{text}");
    let process = start(dir.path(), "");
    let mut client = connect(&process);
    let get = request::read("/a", false);
    let reply = client.call(OpCode::EXISTS, &get).unwrap();
    let stat = Stat::decode(&mut Reader::new(&reply.body, "Stat")).unwrap();
    assert!(stat.version >= version, "{} of {version}", stat.version);
}

#[test]
fn disconnect_reasons_are_logged_and_rate_limited() {
    let dir = tempfile::tempdir().unwrap();
    let process = start(dir.path(), "maxClientCnxns=2\n");
    let (mut client, session) = RawConnection::session(process.addr(), 10_000).unwrap();
    let peer = client.stream.local_addr().unwrap();
    client.send_bytes(&0x10_0000_i32.to_be_bytes()).unwrap();
    client.expect_closed();
    let reason = format!(
        "peer={peer} session_id={} reason=frame length exceeds",
        session.session_id
    );
    wait_until("the oversized frame is logged", || {
        let text = process.log();
        text.lines().any(|line| {
            line.contains(&reason) && line.contains("jute.maxbuffer") && line.contains("1048576")
        })
    });
    let _open = [
        RawConnection::open(process.addr()).unwrap(),
        RawConnection::open(process.addr()).unwrap(),
    ];
    for _ in 0..100 {
        RawConnection::open(process.addr()).unwrap().expect_closed();
    }
    let text = process.log();
    let lines = text
        .lines()
        .filter(|line| line.contains("(maxClientCnxns=2)"));
    assert_eq!(lines.count(), 10, "{text}");
}

#[test]
fn server_stops_with_error_when_log_exceeds_file_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    // `ulimit -f` counts 512-byte blocks.
    let mut process = start_with_ulimit(dir.path(), "ulimit -f 2000", "");
    let mut client = connect(&process);
    client.create_ok("/a", b"", 0);
    let set = request::set_data("/a", Some(vec![7; 100_000].into()), -1);
    let mut acknowledged = 0;
    loop {
        client.send(OpCode::SET_DATA, &set).unwrap();
        match client.reply() {
            Some(reply) => assert_eq!(reply.header.err, ErrorCode::OK),
            None => break,
        }
        acknowledged += 1;
        assert!(
            acknowledged < 100,
            "the log should have reached the 1 MB file size limit"
        );
    }
    assert_eq!(process.wait().code(), Some(1));
    let text = process.log();
    assert!(
        text.contains("storage failure in the data directory") && text.contains("File too large"),
        "{text}"
    );
    let process = start(dir.path(), "");
    let mut client = connect(&process);
    assert_eq!(client.get("/a").map(|data| data.len()), Some(100_000));
}

#[test]
fn help_text_and_usage_errors_explain_how_to_start_the_server() {
    let output = Command::new(BINARY).arg("--help").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && text.contains("zoo.cfg") && text.contains("RUST_LOG"),
        "{text}"
    );
    let no_args = Command::new(BINARY).output().unwrap();
    let text = String::from_utf8(no_args.stderr).unwrap();
    assert_eq!(no_args.status.code(), Some(2));
    for usage in ["zk-server --data-dir", "zk-server zoo.cfg"] {
        assert!(text.contains(usage), "{text}");
    }
}

#[test]
fn data_dir_option_starts_server_without_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("new");
    let mut server = Server::new(&Options::empty(), dir.path()).unwrap();
    let mut restart = || {
        let mut command = Command::new(BINARY);
        command.args(["--port", "0", "--data-dir"]).arg(&data);
        let port = launch(&mut server, command).port();
        let address = (std::net::Ipv4Addr::LOCALHOST, port);
        RawConnection::session(address.into(), 10_000).unwrap().0
    };
    assert_eq!(restart().create("/a", b"kept", 0), ErrorCode::OK);
    assert_eq!(restart().get("/a").as_deref(), Some(&b"kept"[..]));
}

#[test]
fn data_dir_option_applies_flags_and_purges() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("new");
    let command = |flags: &[&str]| {
        let mut command = Command::new(BINARY);
        command.args(flags).args(["--port", "0", "--data-dir"]);
        command.arg(&data).env("ZK_LOG_FORMAT", "text\r");
        command
    };
    for (flag, expected) in [
        ("-Dzookeeper.sessionRequireClientSASLAuth=true", "option -D"),
        ("-DdataDir=/other", "conflicts with --data-dir"),
        ("-DclientPort=1", "conflicts with --port"),
    ] {
        let output = command(&["--check", flag]).output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{log}");
        assert!(log.contains(expected), "{log}");
    }

    let snapshots = || {
        let names = std::fs::read_dir(data.join("version-2")).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let names = names.filter(|name| name.starts_with("snapshot.") && !name.ends_with("tmp"));
        names.count()
    };
    let mut server = Server::new(&Options::empty(), dir.path()).unwrap();
    let address = launch(&mut server, command(&["-DsnapCount=2"]));
    let mut session = RawConnection::session(address, 10_000).unwrap().0;
    let mut created = 0;
    wait_until("there are more than three snapshots", || {
        created += 1;
        let code = session.create(&format!("/{created}"), b"", 0);
        assert_eq!(code, ErrorCode::OK);
        snapshots() > 4
    });
    launch(&mut server, command(&[]));
    assert!(snapshots() <= 4, "startup may add one after it has purged");
}

#[test]
fn data_log_dir_on_a_marked_first_line_does_not_hide_the_logs() {
    let dir = tempfile::tempdir().unwrap();
    let [data, logs, file] = ["data", "logs", "marked.cfg"].map(|name| dir.path().join(name));
    let command = |first_line: &str| {
        let rest = "clientPort=0\nclientPortAddress=127.0.0.1";
        let data = config_path(&data);
        std::fs::write(
            &file,
            format!("\u{feff}{first_line}\ndataDir={data}\n{rest}"),
        )
        .unwrap();
        let mut command = Command::new(BINARY);
        command.arg(&file);
        command
    };
    let session = |address| RawConnection::session(address, 10_000).unwrap().0;
    let mut server = Server::new(&Options::empty(), dir.path()).unwrap();
    let address = launch(&mut server, command(""));
    assert_eq!(session(address).create("/a", b"kept", 0), ErrorCode::OK);
    server.kill();

    let first_line = format!("dataLogDir={}", config_path(&logs));
    server.spawn(command(&first_line)).unwrap();
    assert_eq!(server.wait().code(), Some(1));
    assert!(
        server
            .log()
            .contains("move log.*, txnLogToken and txnLogWatermark")
    );
    for entry in std::fs::read_dir(data.join("version-2")).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if name.starts_with("log.") || ["txnLogToken", "txnLogWatermark"].contains(&&*name) {
            std::fs::rename(entry.path(), logs.join("version-2").join(name)).unwrap();
        }
    }
    let address = launch(&mut server, command(&first_line));
    assert_eq!(session(address).get("/a").as_deref(), Some(&b"kept"[..]));
}

#[test]
fn failed_name_lookup_exits_with_a_status_that_systemd_restarts() {
    // This is not a valid host name, so no DNS server is involved.
    for (line, status) in [
        ("clientPortAddress=not..resolvable", 1),
        ("admin.serverAddress=not..resolvable", 1),
        ("clientPortAddress=not..resolvable\ntickTime=0", 2),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (mut server, command) = prepare(dir.path(), line);
        server.spawn(command).unwrap();
        assert_eq!(server.wait().code(), Some(status), "{}", server.log());
        assert!(server.log().contains("failed to resolve not..resolvable"));
    }
}

#[test]
fn server_without_config_file_listens_on_loopback_unless_bind_is_given() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(&Options::empty(), dir.path()).unwrap();
    for (bind, is_public) in [(&[][..], false), (&["--bind", "0.0.0.0"], true)] {
        let mut command = Command::new(BINARY);
        command.args(bind).args(["--port", "0", "--data-dir"]);
        command.arg(dir.path().join("new"));
        let addr = launch(&mut server, command);
        assert_eq!(addr.ip().is_unspecified(), is_public, "{addr}");
        assert_eq!(addr.ip().is_loopback(), !is_public, "{addr}");
    }
}

#[test]
fn server_exits_with_status_2_if_auth_setting_cannot_be_enforced() {
    let dir = tempfile::tempdir().unwrap();
    for key in ["sessionRequireClientSASLAuth", "enforce.auth.enabled"] {
        let (mut server, command) = prepare(dir.path(), &format!("{key}=true"));
        let config = std::fs::read_to_string(server.write_config().unwrap()).unwrap();
        let line = config.lines().position(|line| line.starts_with(key));
        server.spawn(command).unwrap();
        wait_until("the server exits", || {
            assert!(!server.log().contains("ready on"), "{}", server.log());
            server.exit_status().is_some()
        });
        assert_eq!(server.wait().code(), Some(2));
        let expected = format!("line {}: {key}", line.unwrap() + 1);
        assert!(server.log().contains(&expected), "{}", server.log());
    }
}

/// Starts a single-member ensemble with trace logging.
fn start_member(dir: &Path, extra_config: &str) -> Server {
    let options = Options::default().with_lines("initLimit=10\nsyncLimit=5");
    let options = options
        .set("standaloneEnabled", false)
        .with_lines(extra_config);
    let cluster = testkit::process::Cluster::new(&options, dir, 1, 0);
    let mut server = cluster.unwrap().members.remove(0);
    let mut command = server.command(&Program::Ours(BINARY.into())).unwrap();
    command.env("RUST_LOG", "trace");
    server.spawn(command).unwrap();
    server.wait_until_serving().unwrap();
    server
}

#[test]
fn member_warns_if_min_session_timeout_is_below_two_ticks() {
    for (extra_config, warns) in [("", false), ("minSessionTimeout=1", true)] {
        let dir = tempfile::tempdir().unwrap();
        let log = start_member(dir.path(), extra_config).log();
        assert_eq!(log.contains("less than two ticks"), warns, "{log}");
    }
}

#[test]
fn member_warns_about_session_hijacking_if_secret_is_not_set() {
    let secret = "zkServerLite.sessionSecret=0123456789abcdef";
    for (extra_config, warns) in [("", true), (secret, false)] {
        let dir = tempfile::tempdir().unwrap();
        let log = start_member(dir.path(), extra_config).log();
        let is_warning = |line: &str| line.contains("WARN") && line.contains("hijack");
        assert_eq!(log.lines().any(is_warning), warns, "{log}");
    }
}

#[test]
fn cve_2026_24308_secrets_do_not_leak_into_logs_or_four_letter_words() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_member(
        dir.path(),
        "ssl.keyStore.password=\"hunter2\"\n\
         ssl.quorum.trustStore.password=$hunter2\n\
         mistyped.pasword=hunter2 # comment\n\
         zkServerLite.sessionSecret='hunter2-hunter2-hunter2'\n\
         DigestAuthenticationProvider.superDigest=\"super:hunter2\"",
    );
    let commands = ["conf", "envi", "mntr", "stat", "cons", "dump"];
    let replies = commands.map(|command| raw::four_letter(server.addr(), command).unwrap());
    let log = server.log();
    assert_contains(&log, "sessionSecret: the quotes are part");
    for text in replies.iter().chain([&log]) {
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn cve_2026_84501_auth_packets_cannot_forge_log_lines() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_member(dir.path(), "");
    for scheme in ["digest", "ensemble", "x\nforged"] {
        let mut client = connect(&server);
        let auth = request::auth(scheme, "bob\r\nforged:hunter2");
        let auth = raw::request(Xid::AUTH, OpCode::AUTH, &auth);
        client.send_bytes(&auth).unwrap();
        assert!(client.reply().is_some());
    }
    wait_until("both authentication failures are logged", || {
        server.log().matches("authentication failed").count() == 2
    });
    let log = server.log();
    assert!(!log.contains("forged") && !log.contains("hunter2"), "{log}");
}

#[test]
#[cfg(target_os = "linux")]
fn mntr_reports_open_and_max_file_descriptor_counts() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_with_ulimit(dir.path(), "ulimit -n 123", "4lw.commands.whitelist=mntr");
    let metric = |key: &str| -> usize {
        let reply = raw::four_letter(server.addr(), "mntr").unwrap();
        let value = reply.lines().find_map(|line| line.strip_prefix(key));
        value.unwrap().trim().parse().unwrap()
    };
    assert_eq!(metric("zk_max_file_descriptor_count"), 123);
    let before = metric("zk_open_file_descriptor_count");
    let _open = [(); 20].map(|()| RawConnection::open(server.addr()).unwrap());
    wait_until("the connections are counted", || {
        metric("zk_open_file_descriptor_count") >= before + 15
    });
}

#[cfg(feature = "http")]
#[test]
fn json_log_has_one_object_per_line_despite_hostile_text() {
    const FORGED: &str = "x\"}\r\n{\"level\":\"FORGED\"}";
    let dir = tempfile::tempdir().unwrap();
    // The path is logged as a field, and then in the message of a fatal error.
    let file = dir.path().join(FORGED);
    std::fs::write(&file, "").unwrap();
    let mut command = Command::new(BINARY);
    command.args(["--port", "0", "--data-dir"]).arg(&file);
    let output = (command.env("ZK_LOG_FORMAT", "json").env_remove("RUST_LOG")).output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    let log = String::from_utf8(output.stderr).unwrap();
    let parse = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
    let records: Vec<_> = log.lines().map(parse).collect();
    assert!(
        records.iter().all(|it| it["timestamp"].is_string()),
        "{log}"
    );
    let path = file.to_str().unwrap();
    assert!(records.iter().any(|it| it["data_dir"] == path), "{log}");
    let fatal = records.last().unwrap();
    assert_eq!(fatal["level"], "ERROR");
    assert!(fatal["message"].as_str().unwrap().contains(FORGED), "{log}");
}
