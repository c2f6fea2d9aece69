//! Tests of dynamic reconfiguration with server processes, the test kit and the simulator.

use std::assert_matches;
use std::fs;
#[cfg(unix)]
use std::os::unix::fs::PermissionsExt as _;

use sim::reconfig::reconfig_seed;
use sim::run::run;
use system::mixed::Kind::Process;
use system::mixed::MixedEnsemble;
use system::reconfig::DynamicEnsemble;
use testkit::ports::reserve_loopback_port;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_server_lite::{MembershipError, ReconfigError};

use crate::support::{
    builder_for, connect, connect_to, ensemble_builder, start_ensemble, wait_for,
};

#[tokio::test]
async fn ensemble_grows_shrinks_and_changes_roles_and_ports() {
    let mut ensemble = DynamicEnsemble::grow_shrink_and_restart("", None, [Process; 5]).await;
    ensemble.change_roles_and_ports().await;
}

#[tokio::test]
async fn failed_member_is_replaced_by_joiner_that_restarted_before_it_was_added() {
    let mut dynamic = DynamicEnsemble::start("", None, &[Process; 4], 3).await;
    dynamic.change(&[], "participant", &[]).await;
    dynamic.start_joiners(&[3]).await;
    dynamic.restart_all().await;
    dynamic.stop(1).await;
    dynamic.change(&[3], "participant", &[1]).await;
    dynamic.stop(0).await;
    dynamic.restart_all().await;
}

#[tokio::test]
async fn member_survives_unavailable_port_until_it_is_corrected() {
    let mut dynamic =
        DynamicEnsemble::start("electionPortBindRetry=1", None, &[Process; 3], 3).await;
    let member = (dynamic.ensemble.wait_all_serving().await + 1) % 3;
    dynamic.ensemble.cluster().change_ports(member).unwrap();
    let _taken = std::net::TcpListener::bind(dynamic.ensemble.peer_addrs(member)[0]).unwrap();
    dynamic.change(&[member], "participant", &[]).await;
    let has_failed = || dynamic.ensemble.log(member).contains("failed to listen");
    wait_for("the member fails to bind the port", has_failed).await;
    dynamic.ensemble.cluster().change_ports(member).unwrap();
    dynamic.change(&[member], "participant", &[]).await;
    dynamic.restart_all().await;
}

#[tokio::test]
async fn ensemble_tolerates_a_failure_while_reconfiguration_is_enabled_on_one_member() {
    let mut ensemble = MixedEnsemble::start(None, &[Process; 3], 0).await;
    ensemble.kill(0).await;
    (ensemble.cluster().members[0].options).put("reconfigEnabled", true);
    ensemble.start_member(0, Process).await;
    ensemble.wait_all_serving().await;
    ensemble.kill(1).await;
    let client = Client::connect(ensemble.addr(0)).await.unwrap();
    client.create("/a", "").await.unwrap();
    // The survivor has the later history, so it leads. Member 0 assigns a version when it does.
    for (stopped, started, leader) in [(2, 1, 0), (0, 2, 1), (2, 0, 1)] {
        ensemble.kill(stopped).await;
        ensemble.start_member(started, Process).await;
        let is_leading = async || (ensemble.wait_all_serving().await == leader).then_some(());
        eventually("the survivor leads", WAIT_TIMEOUT, is_leading).await;
    }
}

#[tokio::test]
async fn client_port_moves_and_zoo_cfg_keeps_its_comments_and_mode() {
    let mut dynamic = DynamicEnsemble::start("", None, &[Process], 1).await;
    let file = dynamic.ensemble.data_dir(0).with_file_name("zoo.cfg");
    let original = fs::read_to_string(file.with_extension("cfg.bak")).unwrap();
    assert!(original.contains("server.1="), "{original}");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(
        &file,
        format!("# caf\u{e9}\npeerType=\\\n  participant\n{text}"),
    )
    .unwrap();
    #[cfg(unix)]
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();

    let (_, watch) = dynamic
        .client
        .get_data("/zookeeper/config")
        .watch()
        .await
        .unwrap();
    let (old, new) = (
        dynamic.ensemble.addr(0),
        reserve_loopback_port().unwrap().to_string(),
    );
    let line = dynamic
        .ensemble
        .cluster()
        .server_line(0, "participant")
        .replace(&old, &new);
    dynamic.client.reconfig().joining(line).await.unwrap();
    with_timeout(watch).await;
    // A write is logged after the files, so they are complete once it commits.
    let client = Client::connect(&new).await.unwrap();
    assert!(tokio::net::TcpStream::connect(&old).await.is_err());
    let version = client.get_config().await.unwrap().stat.mzxid.0;
    let text = fs::read_to_string(&file).unwrap();
    assert!(
        text.starts_with("# caf\u{e9}\n") && !text.contains("participant"),
        "{text}"
    );
    assert!(
        text.ends_with(&format!("zoo.cfg.dynamic.{version:x}\n")),
        "{text}"
    );
    #[cfg(unix)]
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o640
    );
    assert!(!file.with_extension("cfg.dynamic.next").exists());
}

#[tokio::test]
async fn embedded_member_reports_its_moved_client_port_and_restarts_on_it() {
    let builder = ensemble_builder().members(1).reconfig_enabled();
    let builder = builder.configure(|config| config.skip_acl = true);
    let mut ensemble = builder.start().await.unwrap();
    let old = ensemble.connect_string();
    let new = reserve_loopback_port().unwrap().to_string();
    let client = connect(&ensemble).await;
    let config = client.get_config().await.unwrap().data;
    let config = String::from_utf8_lossy(&config).replace(&old, &new);
    let line = config.lines().next().unwrap();
    client.reconfig().joining(line).await.unwrap();
    Client::connect(&new).await.unwrap();
    assert_eq!(ensemble.member(0).unwrap().connect_string(), new);

    ensemble.kill(0).await;
    assert_eq!(ensemble.connect_string(), new);
    assert!(std::net::TcpListener::bind(&new).is_err());
    ensemble.restart(0).await.unwrap();
    Client::connect(&new).await.unwrap();
    connect(&ensemble).await;
    // The connector still accepts the old address, which is all that this client knows.
    with_timeout(client.exists("/").into_future())
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_follows_configuration_and_keeps_its_lock_while_every_member_is_replaced() {
    let builder = ensemble_builder().reconfig_enabled();
    let mut ensemble = builder.start().await.unwrap();
    let builder = builder_for(&ensemble, &[0, 1, 2]);
    let client = builder.follow_ensemble().connect().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    for old in 0..3 {
        assert_eq!(with_timeout(ensemble.add_member()).await.unwrap(), old + 3);
        with_timeout(ensemble.remove_member(old)).await.unwrap();
        with_timeout(guard.verify().into_future()).await.unwrap();
    }
    assert_eq!(ensemble.connect_string().split(',').count(), 3);
    let rival = connect(&ensemble).await;
    let rival = InterProcessMutex::new(&rival, "/lock").unwrap();
    assert!(rival.try_acquire().await.is_err());

    // The new members restart from their own configurations.
    for member in 3..6 {
        ensemble.kill(member).await;
    }
    for member in 3..5 {
        ensemble.restart(member).await.unwrap();
    }
    with_timeout(guard.verify().into_future()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn test_ensemble_adds_observer_and_rejects_invalid_changes() {
    let mut fixed = start_ensemble(1).await;
    assert_matches!(fixed.add_member().await, Err(MembershipError::Disabled));

    let builder = ensemble_builder().reconfig_enabled();
    let mut ensemble = builder.start().await.unwrap();
    let observer = with_timeout(ensemble.add_observer()).await.unwrap();
    let client = connect_to(&ensemble, observer).await;
    eventually("the observer is listed", WAIT_TIMEOUT, async || {
        let config = client.get_config().await.ok()?;
        String::from_utf8_lossy(&config.data)
            .contains(":observer;")
            .then_some(())
    })
    .await;
    let leader = ensemble.wait_for_leader().await;
    ensemble.kill((leader + 1) % 3).await;
    // The leader has noticed the loss by the time it commits a later write.
    client.set_data("/", "").await.unwrap();
    let result = with_timeout(ensemble.remove_member((leader + 2) % 3)).await;
    assert_matches!(
        result,
        Err(MembershipError::Rejected(ReconfigError::NoQuorum))
    );
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_reconfigurations_are_safe_under_faults() {
    for index in 0..testkit::scaled(2, 12) {
        let (summary, result) = run(reconfig_seed(index), None);
        assert_eq!(result, Ok(()));
        assert!(summary.configs > 0);
    }
}
