//! Security tests that need a running server.
//!
//! These tests check that `Debug` output hides secrets and that only the owner can access the data
//! files. They also include regression tests for CVEs.

use std::fs;
use std::path::Path;

use testkit::options::config_path;
use testkit::raw::{RawConnection, four_letter};
use testkit::wait::{wait_until, with_timeout};
use zk_proto::session::{ReconfigRequest, SetWatches};
use zk_proto::{ErrorCode, OpCode, Zxid};
use zk_server_lite::{ServerConfig, ZkEnsemble, ZkServer, ZkServerBuilder, zoo_cfg};

use crate::modes::{Mode, in_every_mode};
use crate::wire::Calls;

in_every_mode! {
    cve_2017_5637_watch_listings_are_disabled_by_default,
    cve_2017_5637_unread_watch_listings_do_not_stall_other_clients #[ignore = "slow"],
    watched_paths_cannot_forge_lines_in_listings,
    cve_2026_100300_malformed_quota_nodes_do_not_break_server_or_restart #[ignore = "slow"],
}

/// The hash of `super:hunter2`.
const SUPER_HASH: &str = "V1o6/gHR24bI2f+NOZanWPgr+eg=";

fn connect(server: &ZkServer) -> RawConnection {
    let session = RawConnection::session(server.addr().unwrap(), 10_000);
    session.unwrap().0
}

fn watch_missing(client: &mut RawConnection, paths: impl Iterator<Item = String>) {
    let request = SetWatches {
        relative_zxid: Zxid(0),
        data_watches: None,
        exist_watches: Some(paths.map(Into::into).collect()),
        child_watches: None,
    };
    client.ok(OpCode::SET_WATCHES, &request);
}

/// Covers both a standalone server and an ensemble.
#[tokio::test]
async fn debug_output_has_no_secrets_or_node_data() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("myid"), "1").unwrap();
    let parsed = zoo_cfg::parse(&format!(
        "dataDir={}\nclientPort=0\ninitLimit=5\nsyncLimit=5\nserver.1=a:1:2\nserver.2=b:1:2\n\
         zkServerLite.sessionSecret=hunter2-hunter2-hunter2\n\
         DigestAuthenticationProvider.superDigest=super:{SUPER_HASH}",
        config_path(&dir)
    ));
    assert!(parsed.config.is_ok());
    let builder = ZkServer::builder().super_digest(format!("super:{SUPER_HASH}"));
    let mut outputs = vec![format!("{parsed:?}"), format!("{builder:?}")];

    let server = builder.start().await.unwrap();
    let mut client = connect(&server);
    assert_eq!(client.log_in("super:hunter2"), Some(ErrorCode::OK));
    client.create_ok("/hunter2", b"hunter2", 0);
    outputs.push(format!("{server:?}"));
    outputs.push(format!("{:?}", server.stop().await));

    let ensemble = ZkEnsemble::start(1).await.unwrap();
    let mut client = connect(ensemble.member(0).unwrap());
    client.create_ok("/hunter2", b"hunter2", 0);
    outputs.push(format!("{ensemble:?}"));
    for text in outputs {
        // The last two patterns catch secrets printed as byte arrays: the start of a `secret`
        // field, and the first three bytes of "hunter2" in decimal.
        for secret in ["hunter2", SUPER_HASH, "secret: Some([", "104, 117, 110"] {
            assert!(!text.contains(secret), "{secret} in {text:.2000}");
        }
    }
}

/// Asserts that only the owner can access `path` and its contents, and returns the file names.
fn assert_private(path: &Path) -> Vec<String> {
    let metadata = fs::metadata(path).unwrap();
    #[cfg(unix)]
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&metadata) & 0o777,
        if metadata.is_file() { 0o600 } else { 0o700 },
        "{}",
        path.display()
    );
    if metadata.is_file() {
        return vec![path.file_name().unwrap().to_str().unwrap().to_owned()];
    }
    let entries = fs::read_dir(path).unwrap();
    let file_names = entries.flat_map(|entry| assert_private(&entry.unwrap().path()));
    file_names.collect()
}

/// Covers both a standalone server and an ensemble.
#[tokio::test]
async fn new_directories_and_files_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("new");
    let small = |config: &mut ServerConfig| (config.pre_alloc_kb, config.snap_count) = (4, 4);
    let server = ZkServer::builder().data_dir(root.join("data"));
    let server = server.data_log_dir(root.join("logs")).configure(small);
    let server = server.start().await.unwrap();
    let ensemble = ZkEnsemble::builder().members(1).configure(small);
    let mut ensemble = ensemble.data_dir(root.join("zk")).start().await.unwrap();
    for server in [&server, ensemble.member(0).unwrap()] {
        let mut client = connect(server);
        for _ in 0..20 {
            client.create_ok("/n", &[7; 1000], 2);
        }
    }
    server.stop().await;
    ensemble.kill(0).await;
    let names = assert_private(&root).join(" ");
    for kind in ["log.", "snapshot.", "Epoch", "session-secret", ".lock"] {
        assert!(names.contains(kind), "no {kind} file among {names}");
    }
}

fn cve_2017_5637_watch_listings_are_disabled_by_default(mode: Mode) {
    let mut config = ServerConfig::default();
    config.client_address = Some(([127, 0, 0, 1], 0).into());
    let server = mode
        .try_start(ZkServerBuilder::from_config(config))
        .unwrap();
    for word in ["wchp", "wchc"] {
        let reply = four_letter(server.addr().unwrap(), word).unwrap();
        assert!(reply.contains("not in the whitelist"), "{reply}");
    }
}

fn cve_2017_5637_unread_watch_listings_do_not_stall_other_clients(mode: Mode) {
    let server = mode.start(|_| ());
    let (addr, mut client) = (server.addr().unwrap(), connect(&server));
    // Each listing is 8 MB, which is more than the socket buffers can hold.
    for batch in 0..10 {
        let paths = (0..100).map(|number| format!("/{batch}-{number:08000}"));
        watch_missing(&mut client, paths);
    }
    let _unread = ["wchp", "wchc"].map(|word| {
        let mut reader = RawConnection::open(addr).unwrap();
        reader.send_bytes(word.as_bytes()).unwrap();
        wait_until("the listing starts", || !reader.is_silent().unwrap());
        reader
    });
    client.create_ok("/a", b"", 0);
    let mntr = four_letter(addr, "mntr").unwrap();
    assert!(mntr.contains("zk_watch_count\t1000\n"), "{mntr}");
}

fn watched_paths_cannot_forge_lines_in_listings(mode: Mode) {
    let server = mode.start(|_| ());
    let mut client = connect(&server);
    watch_missing(&mut client, ["/a\n0x1\n\t/forged".to_owned()].into_iter());
    for word in ["wchp", "wchc"] {
        let reply = four_letter(server.addr().unwrap(), word).unwrap();
        assert_eq!(reply.trim_end().lines().count(), 2, "{reply}");
        assert!(reply.contains(r"/a\n0x1\n\t/forged"), "{reply}");
    }
}

fn cve_2026_100300_malformed_quota_nodes_do_not_break_server_or_restart(mode: Mode) {
    let overflow = format!("count={0},bytes={0},countHardLimit={0}", i64::MAX);
    let negative = format!("count={0},bytes={0},byteHardLimit={0}", i64::MIN);
    let payloads = [
        &b""[..],
        b"=,=;count",
        b"count=x,bytes=1e99",
        b"\xff\xfe\0",
        overflow.as_bytes(),
        negative.as_bytes(),
    ];
    // Each suffix is appended to `/zookeeper/quota`. Parents are listed before their children. The
    // last two suffixes produce paths outside the quota subtree.
    let suffixes = [
        "",
        "/a",
        "/missing",
        "/zookeeper_limits",
        "/a/zookeeper_stats",
        "/zookeeper",
        "/zookeeper/quota",
        "s",
        "s/a",
    ];
    // Depending on `snap_count`, the restarted server either replays the log or loads a snapshot.
    for snap_count in [100_000, 10] {
        let dir = tempfile::tempdir().unwrap();
        let builder = ZkServer::builder()
            .data_dir(dir.path())
            .without_force_sync();
        let builder = builder.configure(|config| {
            config.enforce_quota = true;
            config.snap_count = snap_count;
        });
        let mut server = mode.try_start(builder).unwrap();
        assert_eq!(connect(&server).create("/a", b"", 0), ErrorCode::OK);
        for payload in payloads {
            let mut client = connect(&server);
            for suffix in suffixes {
                let parent = format!("/zookeeper/quota{suffix}");
                client.create(&parent, payload, 0);
                for name in ["zookeeper_limits", "zookeeper_stats"] {
                    let path = format!("{parent}/{name}");
                    client.delete(&path);
                    client.create(&path, payload, 0);
                    assert_eq!(client.set(&path, payload), ErrorCode::OK, "{path}");
                }
            }
            client.create_ok("/a/n", b"data", 2);
            let stopped = server.stop();
            assert_eq!(stopped.failure(), None);
            server = stopped.restart();
        }
        assert!(connect(&server).get("/a/n0000000005").is_some());
    }
}

#[tokio::test]
async fn reconfig_is_validated_before_permission_is_checked() {
    let builder = ZkEnsemble::builder().reconfig_enabled();
    let ensemble = builder.start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let mut client = connect(ensemble.member(leader).unwrap());
    let absent = "server.7=a:1:2;3,server.8=b:1:2;3,server.9=c:1:2;3";
    for (joining, cur_config_id, code) in [
        ("some thing", 7, ErrorCode::BAD_VERSION),
        ("some thing", -1, ErrorCode::BAD_ARGUMENTS),
        (absent, -1, ErrorCode::NEW_CONFIG_NO_QUORUM),
        ("server.9=c:1:2:observer;3", -1, ErrorCode::NO_AUTH),
    ] {
        let request = ReconfigRequest {
            joining_servers: joining.into(),
            cur_config_id,
            ..Default::default()
        };
        let reply = client.call(OpCode::RECONFIG, &request).unwrap();
        assert_eq!(reply.header.err, code, "{joining}");
    }
}
