//! Tests for ensembles whose members run as separate processes and communicate over TCP.

use std::io::Write as _;
use std::net::TcpStream;

use system::guarantees;
use system::mixed::{Kind, MixedEnsemble};
use testkit::options::config_path;
use testkit::raw::four_letter;
use testkit::wait::{blocking, with_timeout};
use zk_client::Client;
use zk_server_lite::{ZkServer, ZkServerBuilder, zoo_cfg};

const THREE_PROCESSES: [Kind; 3] = [Kind::Process; 3];

#[tokio::test]
async fn follower_sessions_resume_when_leader_is_killed() {
    guarantees::sessions_resume_when_leader_is_killed(None, &THREE_PROCESSES).await;
}

#[tokio::test]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn paused_leader_is_replaced() {
    guarantees::paused_leader_is_replaced(None, &THREE_PROCESSES).await;
}

#[tokio::test]
async fn wiped_member_does_not_form_quorum_with_lagging_member() {
    guarantees::wiped_member_does_not_form_quorum(None, &THREE_PROCESSES).await;
}

/// Connecting to the quorum or election port and then sending garbage, or nothing at all, must not
/// affect the ensemble (fs M9).
#[tokio::test]
async fn fs_m9_garbage_on_peer_ports_does_not_disrupt_ensemble() {
    let ensemble = MixedEnsemble::start(None, &THREE_PROCESSES, 0).await;
    let client = Client::connect(ensemble.addr(0)).await.unwrap();
    client.create("/a", "").await.unwrap();
    let payloads: [&[u8]; 6] = [
        b"GET / HTTP/1.0\r\n\r\n",
        &[0xff; 64],
        &[0; 64],
        // An election handshake from sid 1 that announces an address but never sends it.
        b"\xff\xff\xff\xff\xff\xff\x00\x00\0\0\0\0\0\0\0\x01\x7f\xff\xff\xff",
        // A quorum packet with a 2 GiB length field.
        b"\0\0\0\x0b\0\0\0\0\0\0\0\0\x7f\xff\xff\xff",
        b"",
    ];
    let mut streams = Vec::new();
    for member in 0..3 {
        for port in ensemble.peer_addrs(member) {
            for round in 0..20 {
                let mut stream = TcpStream::connect(port).unwrap();
                // The member may already have closed the connection.
                drop(stream.write_all(payloads[round % payloads.len()]));
                streams.push(stream);
            }
        }
    }
    for version in 1..100 {
        let written = with_timeout(client.set_data("/a", "x").send())
            .await
            .unwrap();
        assert_eq!(written.version, version);
    }
    assert_eq!(ensemble.wait_all_serving().await, 2);
    assert!(client.state().is_connected());
}

/// Adds two empty members to a standalone server.
#[tokio::test]
async fn converting_standalone_server_to_ensemble_preserves_data() {
    let mut ensemble = MixedEnsemble::prepare("", None, 3, 0);
    let data = ensemble.data_dir(0);
    let config = format!("dataDir={}\nclientPort=0\n", config_path(&data));
    let builder = ZkServerBuilder::from_config(zoo_cfg::parse(&config).config.unwrap());
    let standalone: ZkServer = builder.start().await.unwrap();
    let client = Client::connect(standalone.connect_string()).await.unwrap();
    client.create("/a", "old").await.unwrap();
    client.close().await.unwrap();
    standalone.stop().await;
    for member in 0..3 {
        ensemble.start_member(member, Kind::Process).await;
    }
    let leader = ensemble.wait_all_serving().await;
    assert_eq!(leader, 0, "the member with the data should lead");
    for member in 0..3 {
        let client = Client::connect(ensemble.addr(member)).await.unwrap();
        client.sync("/a").await.unwrap();
        assert_eq!(client.get_data("/a").await.unwrap().data, "old");
    }
    let addr = ensemble.addr(0).parse().unwrap();
    let metrics = blocking(move || four_letter(addr, "mntr").unwrap()).await;
    for line in ["zk_quorum_size\t3\n", "zk_synced_followers\t2\n"] {
        assert!(metrics.contains(line), "{metrics}");
    }
}
