//! Tests for `zk dump`, `verify` and `repair`, on files written by Apache ZooKeeper.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use serde_json::Value;
use zk_proto::txn::{CreateTxn, FileHeader, Txn, TxnDigest, TxnHeader, encode_txn};
use zk_proto::{OpCode, SessionId, Xid, Zxid};
use zk_server_lite::ZkServer;

use crate::support::{Process, ProcessOutput, zk};

fn data_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../zk-server-lite/tests/data")
}

fn run(dir: &Path, args: &str) -> ProcessOutput {
    let args: Vec<_> = args.split(' ').collect();
    let mut command = zk(([127, 0, 0, 1], 1).into(), &args);
    command.env_remove("ZK_SERVERS").current_dir(dir);
    Process::spawn(command).finish()
}

#[test]
fn verify_tells_intact_torn_and_corrupt_files_apart() {
    for (files, status, expected) in [
        ("standalone-plain", 0, ""),
        ("standalone-gz", 0, ""),
        ("standalone-snappy/version-2/snapshot.13.snappy", 0, ""),
        ("empty-last-log", 0, ""),
        ("repeats", 0, ""),
        ("ensemble/node1/data ensemble/node1/log", 0, ""),
        ("ensemble/node2/data ensemble/node2/log", 0, ""),
        ("ensemble/node3/data ensemble/node3/log", 0, ""),
        ("ensemble/node4/data ensemble/node4/log", 0, ""),
        ("ensemble/node1/log ensemble/node2/log", 1, "another server"),
        ("torn-cut", 3, "log.14: torn-tail at byte "),
        ("torn-zeroed", 3, "(last good zxid 0x"),
        ("crc-flip", 1, ": corrupt at byte "),
        ("bad-snapshot", 1, "snapshot.13: corrupt at byte "),
        ("ensemble/node1/zoo.cfg.dynamic", 1, "log or a snapshot"),
    ] {
        let output = run(&data_dir(), &format!("verify {files}"));
        assert_eq!(output.status, status, "{files}: {}", output.stderr);
        output.assert_stderr_has(expected);
    }
}

#[test]
fn dump_prints_same_nodes_for_every_compression() {
    let paths = |file: &str| {
        let output = run(&data_dir(), &format!("dump -o json standalone-{file}"));
        output.assert_status(0);
        let text = output.stdout_text();
        let records = text.lines().map(serde_json::from_str::<Value>);
        let paths = records.filter_map(|record| Some(record.unwrap()["path"].as_str()?.to_owned()));
        paths.collect::<std::collections::BTreeSet<_>>()
    };
    let plain = paths("plain/version-2/snapshot.0");
    assert!(plain.contains("/zookeeper/quota"));
    assert_eq!(paths("gz/version-2/snapshot.0.gz"), plain);
    assert_eq!(paths("snappy/version-2/snapshot.0.snappy"), plain);
}

/// Creates a data directory whose log has a hostile `create` with a wrong digest at each zxid.
fn forge(zxids: &[i64]) -> std::io::Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    let original = data_dir().join("standalone-plain/version-2");
    fs::copy(original.join("snapshot.0"), dir.path().join("snapshot.0"))?;
    let mut log = fs::read(original.join("log.1"))?;
    log.truncate(FileHeader::LENGTH);
    for zxid in zxids {
        let header = TxnHeader {
            client_id: SessionId(1),
            cxid: Xid(1),
            zxid: Zxid(*zxid),
            time: 0,
            op: OpCode::CREATE,
        };
        let txn = Txn::Create(CreateTxn {
            path: "/a".into(),
            data: Some("\u{1b}[2J\u{9b}\n".into()),
            acl: "digest:ann:c2VjcmV0:r".parse().ok().map(|acl| vec![acl]),
            ephemeral: false,
            parent_cversion: Some(1),
        });
        let digest = TxnDigest {
            version: TxnDigest::VERSION,
            tree_digest: 7,
        };
        let mut payload = BytesMut::new();
        encode_txn(&header, &txn, Some(digest), &mut payload);
        let (low, high) = payload.iter().fold((1, 0), |(low, high), byte| {
            let low = (low + u64::from(*byte)) % 65_521;
            (low, (high + low) % 65_521)
        });
        log.extend((high << 16 | low).to_be_bytes());
        log.extend((payload.len() as u32).to_be_bytes());
        log.extend(payload);
        log.push(b'B');
    }
    fs::write(dir.path().join("log.1"), log)?;
    Ok(dir)
}

#[test]
fn verify_reports_digest_mismatch_and_zxid_gap() {
    let dir = forge(&[1]).unwrap();
    let output = run(dir.path(), "verify --digests .");
    output.assert_status(1);
    let expected = "log.1: digest-mismatch at byte 16";
    output.assert_stderr_has(expected);
    assert_eq!(run(dir.path(), "verify .").status, 0);

    let output = run(forge(&[1, 3]).unwrap().path(), "verify log.1");
    output.assert_error(1, "zxid-gap at byte");
    output.assert_stderr_has("last good zxid 0x1");
}

#[test]
fn verify_accepts_an_empty_log_directory_only_beside_snapshots() {
    let dir = forge(&[]).unwrap();
    fs::remove_file(dir.path().join("log.1")).unwrap();
    fs::create_dir_all(dir.path().join("logs/version-2")).unwrap();
    let output = run(dir.path(), "verify . logs");
    output.assert_status(0);
    assert!(output.stdout_text().contains("the data is at zxid 0x0"));
    run(dir.path(), "verify logs").assert_error(1, "is not a directory with snapshot.*");
}

#[test]
fn dump_hides_password_hashes_and_control_characters() {
    let dir = forge(&[1]).unwrap();
    for format in ["text", "json"] {
        let text = run(dir.path(), &format!("dump --data -o {format} log.1")).stdout_text();
        assert!(text.contains("digest:ann:<hidden>:r"), "{text}");
        assert!(text.contains("[2J"), "{text}");
        assert!(!text.trim_end().contains(char::is_control), "{text:?}");
    }
    assert!(!run(dir.path(), "dump log.1").stdout_text().contains("[2J"));
}

#[test]
fn verify_leaves_torn_log_unchanged() {
    let dir = forge(&[1]).unwrap();
    let path = dir.path().join("log.1");
    let mut torn = fs::read(&path).unwrap();
    torn.pop();
    fs::write(&path, &torn).unwrap();
    assert_eq!(run(dir.path(), "verify .").status, 3);
    assert_eq!(fs::read(&path).unwrap(), torn);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
}

#[tokio::test]
async fn repair_reports_the_loss_and_keeps_the_dropped_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().join("version-2");
    fs::create_dir(&files).unwrap();
    for file in fs::read_dir(data_dir().join("crc-flip/version-2")).unwrap() {
        let file = file.unwrap();
        fs::write(files.join(file.file_name()), fs::read(file.path()).unwrap()).unwrap();
    }
    let report = run(dir.path(), "repair .");
    report.assert_status(1);
    assert!(report.stdout_text().contains("up to zxid 0x19 or later"));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);

    let start = || ZkServer::builder().data_dir(dir.path()).start();
    let refusal = start().await.unwrap_err().to_string();
    let command = refusal.split('`').nth(1).unwrap();
    run(dir.path(), command.strip_prefix("zk ").unwrap()).assert_status(0);
    start().await.unwrap().stop().await;
    run(dir.path(), "verify .").assert_status(0);
    let report = run(dir.path(), "repair .");
    report.assert_status(0);
    assert_eq!(
        report.stdout_text(),
        "nothing needs repair: the history is intact up to zxid 0x3e800000000\n"
    );
    let applied = run(dir.path(), "repair --apply .").stdout_text();
    assert!(applied.starts_with("nothing needs repair") && applied.contains("all sessions end"));
    let names = fs::read_dir(&dir)
        .unwrap()
        .map(|it| it.unwrap().file_name());
    let displaced = names.min().unwrap().into_string().unwrap();
    let dump = run(dir.path(), &format!("dump {displaced}")).stdout_text();
    assert!(dump.contains("0x19"), "{dump}");
}

#[tokio::test]
async fn verify_tells_a_torn_write_from_damage_by_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    // Without preallocation, there is a single log.
    let builder = ZkServer::builder().configure(|config| config.pre_alloc_kb = 0);
    let server = builder.data_dir(dir.path()).start().await.unwrap();
    let client = zk_client::Client::connect(server.connect_string())
        .await
        .unwrap();
    let files = dir.path().join("version-2");
    let mut watermarks = Vec::new();
    for path in ["/first", "/second", "/third"] {
        client.create(path, "").await.unwrap();
        watermarks.push(fs::read(files.join("txnLogWatermark")).unwrap());
    }
    server.crash().await;
    let mut log = fs::read(files.join("log.1")).unwrap();
    let at = log.windows(7).position(|it| it == b"/second").unwrap();
    log[at] = 0;
    fs::write(files.join("log.1"), log).unwrap();
    for (watermark, status) in watermarks.iter().zip([3, 1, 1]) {
        fs::write(files.join("txnLogWatermark"), watermark).unwrap();
        run(dir.path(), "verify .").assert_status(status);
    }
}
