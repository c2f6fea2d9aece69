//! Tests for the bootstrap and disk loss procedures in `docs/operations/server.md`.

use std::time::Duration;

use sim::disk_loss::disk_loss_seed;
use sim::run::run;
use system::disk_loss::{
    self, Damage, create, data_files, foreign_volume, nodes, restore, wait_for_log,
};
use system::mixed::{Kind, MixedEnsemble};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, CreateMode};
use zk_server_lite::inspect::repair;

use crate::support::{connect, connect_to, start_ensemble};

const STRICT: &str = "zkServerLite.strictBootstrap=true\n";

async fn start(ensemble: &mut MixedEnsemble, members: &[usize]) {
    for member in members {
        ensemble.start_member(*member, Kind::Process).await;
    }
}

async fn kill(ensemble: &mut MixedEnsemble, members: &[usize]) {
    for member in members {
        ensemble.kill(*member).await;
    }
}

/// Returns a stopped ensemble in which member 0 has the node `/a` and the others are empty.
async fn lone_survivor(settings: &str) -> MixedEnsemble {
    let mut ensemble = MixedEnsemble::prepare(settings, None, 3, 0);
    start(&mut ensemble, &[0, 1, 2]).await;
    ensemble.wait_all_serving().await;
    create(&ensemble, 0, "/a").await;
    // A member can apply a commit before it has logged the transaction.
    let is_logged = async || ensemble.has_written(0, b"\0\0\0\x02/a").then_some(());
    eventually("/a is logged", WAIT_TIMEOUT, is_logged).await;
    kill(&mut ensemble, &[0, 1, 2]).await;
    [1, 2].into_iter().for_each(|member| ensemble.wipe(member));
    ensemble
}

async fn assert_all_serve(ensemble: &MixedEnsemble, expected: &[&str]) {
    ensemble.wait_all_serving().await;
    for member in 0..3 {
        assert_eq!(nodes(ensemble, member).await, expected, "member {member}");
    }
}

async fn assert_no_quorum(ensemble: &MixedEnsemble) {
    let client = Client::builder(ensemble.connect_string()).unwrap();
    let client = client.connection_timeout(Duration::from_secs(2));
    assert!(client.connect().await.is_err(), "a leader was elected");
}

/// Altinity's manifest starts each pod once the previous one serves. The first pod's weight makes
/// it a quorum on its own, so only its member needs the `initialize` file.
#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn members_that_start_one_after_another_form_an_ensemble() {
    let settings =
        "skipACL=true\ninitLimit=300\ngroup.1=1:2:3\nweight.1=10\nweight.2=1\nweight.3=1\n";
    let mut ensemble = MixedEnsemble::prepare(settings, None, 3, 0);
    std::fs::write(ensemble.data_dir(0).join("initialize"), "").unwrap();
    for member in 0..3 {
        start(&mut ensemble, &[member]).await;
        assert_eq!(ensemble.wait_all_serving().await, 0);
        create(&ensemble, member, &format!("/{member}")).await;
    }
    assert_all_serve(&ensemble, &["0", "1", "2"]).await;
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn empty_majority_starts_only_with_initialize_and_survivor_keeps_its_files() {
    let mut ensemble = lone_survivor("").await;
    let files = data_files(&ensemble.data_dir(0));
    start(&mut ensemble, &[1, 2]).await;
    wait_for_log(&ensemble, 1, "the voters [1] may have data").await;
    wait_for_log(&ensemble, 1, "create the file `initialize`").await;
    assert_no_quorum(&ensemble).await;
    for member in [1, 2] {
        std::fs::write(ensemble.data_dir(member).join("initialize"), "").unwrap();
        kill(&mut ensemble, &[member]).await;
        start(&mut ensemble, &[member]).await;
    }
    ensemble.wait_all_serving().await;
    create(&ensemble, 1, "/new").await;
    start(&mut ensemble, &[0]).await;
    wait_for_log(&ensemble, 0, "its data belongs to ensemble").await;
    assert_eq!(ensemble.mode(0).await, None);
    kill(&mut ensemble, &[0, 1, 2]).await;
    disk_loss::assert_unchanged(&ensemble.data_dir(0), &files);

    [1, 2].into_iter().for_each(|member| ensemble.wipe(member));
    start(&mut ensemble, &[0, 1, 2]).await;
    assert_all_serve(&ensemble, &["a"]).await;
}

#[tokio::test]
async fn lone_survivor_leads_when_all_voters_are_present() {
    let mut ensemble = lone_survivor("").await;
    start(&mut ensemble, &[0, 1, 2]).await;
    assert_all_serve(&ensemble, &["a"]).await;
    let logs = ensemble.log(1) + &ensemble.log(2);
    assert!(logs.contains("voting for the newest surviving history"));
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn strict_bootstrap_waits_for_initialize_file_after_majority_is_lost() {
    let mut ensemble = lone_survivor(STRICT).await;
    start(&mut ensemble, &[0, 1, 2]).await;
    wait_for_log(&ensemble, 1, "strictBootstrap is enabled").await;
    assert_eq!(ensemble.mode(0).await, None);
    kill(&mut ensemble, &[1]).await;
    std::fs::write(ensemble.data_dir(1).join("initialize"), "").unwrap();
    start(&mut ensemble, &[1]).await;
    assert_all_serve(&ensemble, &["a"]).await;
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn member_that_lost_one_directory_does_not_form_quorum_with_lagging_member() {
    for lost in ["logs", "."] {
        let mut ensemble = MixedEnsemble::prepare("", None, 3, 0);
        ensemble.separate_log_dirs();
        start(&mut ensemble, &[0, 1, 2]).await;
        ensemble.wait_all_serving().await;
        kill(&mut ensemble, &[0]).await;
        ensemble.wait_all_serving().await;
        create(&ensemble, 2, "/a").await;
        kill(&mut ensemble, &[1, 2]).await;
        std::fs::remove_dir_all(ensemble.data_dir(2).join(lost).join("version-2")).unwrap();
        start(&mut ensemble, &[0, 2]).await;
        wait_for_log(&ensemble, 2, "the data directory is damaged").await;
        assert_no_quorum(&ensemble).await;
        start(&mut ensemble, &[1]).await;
        assert_all_serve(&ensemble, &["a"]).await;
    }
}

/// Zxids do not show such a gap, because any transaction can be the last of its epoch.
#[tokio::test]
async fn member_that_lost_the_end_of_an_epoch_does_not_lead() {
    let mut ensemble = MixedEnsemble::prepare("", None, 3, 0);
    start(&mut ensemble, &[0, 1, 2]).await;
    ensemble.wait_all_serving().await;
    kill(&mut ensemble, &[0]).await;
    // Each restart begins a new epoch and a new log file.
    for path in ["/a", "/b", "/c"] {
        kill(&mut ensemble, &[1, 2]).await;
        start(&mut ensemble, &[1, 2]).await;
        ensemble.wait_all_serving().await;
        create(&ensemble, 2, path).await;
    }
    kill(&mut ensemble, &[1, 2]).await;
    let mut files = data_files(&ensemble.data_dir(2));
    let has_b = |bytes: &[u8]| bytes.windows(6).any(|path| path == b"\0\0\0\x02/b");
    files.retain(|(_, bytes)| !has_b(bytes));
    restore(&ensemble.data_dir(2), &files);
    start(&mut ensemble, &[0, 2]).await;
    wait_for_log(&ensemble, 2, "the data directory is damaged").await;
    assert_no_quorum(&ensemble).await;
    start(&mut ensemble, &[1]).await;
    assert_all_serve(&ensemble, &["a", "b", "c"]).await;
}

#[tokio::test]
async fn member_with_foreign_volume_stays_out() {
    disk_loss::foreign_volume_stays_out(None, &[Kind::Process; 3]).await;
}

#[tokio::test]
async fn restored_backup_replaces_the_data_and_locks_out_old_volumes() {
    let mut ensemble = lone_survivor("").await;
    let old_volume = data_files(&ensemble.data_dir(0));
    let mut own_backup = old_volume.clone();
    own_backup.retain(|(name, _)| name != "ensembleId");
    let mut foreign_backup = foreign_volume().await;
    foreign_backup.retain(|(name, _)| name != "ensembleId");
    for (backup, expected) in [(foreign_backup, "foreign"), (own_backup, "a")] {
        (0..3).for_each(|member| restore(&ensemble.data_dir(member), &[]));
        restore(&ensemble.data_dir(0), &backup);
        start(&mut ensemble, &[0, 1, 2]).await;
        assert_all_serve(&ensemble, &[expected]).await;
        kill(&mut ensemble, &[2]).await;
        restore(&ensemble.data_dir(2), &old_volume);
        start(&mut ensemble, &[2]).await;
        wait_for_log(&ensemble, 2, "its data belongs to ensemble").await;
        kill(&mut ensemble, &[0, 1, 2]).await;
    }
}

#[tokio::test]
async fn backup_of_running_member_is_restored_in_strict_mode() {
    let mut ensemble = MixedEnsemble::prepare(STRICT, None, 3, 0);
    ensemble.separate_log_dirs();
    let dirs = |member| [".", "logs"].map(|name| ensemble.data_dir(member).join(name));
    let dirs: Vec<_> = (0..3).map(dirs).collect();
    start(&mut ensemble, &[0, 1, 2]).await;
    ensemble.wait_all_serving().await;
    // With one member stopped, member 0 must log the write before it commits.
    kill(&mut ensemble, &[1]).await;
    ensemble.wait_all_serving().await;
    create(&ensemble, 0, "/a").await;
    let mut backup = dirs[0].each_ref().map(|dir| data_files(dir));
    create(&ensemble, 0, "/after-backup").await;

    kill(&mut ensemble, &[0, 2]).await;
    dirs.iter().flatten().for_each(|dir| restore(dir, &[]));
    backup[0].retain(|(name, _)| name != "ensembleId");
    for (dir, files) in dirs[0].iter().zip(&backup) {
        restore(dir, files);
    }
    std::fs::write(ensemble.data_dir(1).join("initialize"), "").unwrap();
    start(&mut ensemble, &[0, 1, 2]).await;
    assert_all_serve(&ensemble, &["a"]).await;
}

#[tokio::test(start_paused = true)]
async fn in_process_ensemble_recovers_from_wiped_majority() {
    let mut ensemble = start_ensemble(3).await;
    // With one member stopped, the survivor must log the write before it commits.
    ensemble.wipe(1).await.unwrap();
    with_timeout(ensemble.wait_until_serving()).await;
    let client = connect(&ensemble).await;
    client.create("/a", "").await.unwrap();
    ensemble.wipe(2).await.unwrap();
    for member in [1, 2] {
        ensemble.restart(member).await.unwrap();
    }
    with_timeout(ensemble.wait_until_serving()).await;
    let reader = connect_to(&ensemble, 2).await;
    assert!(reader.exists("/a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn l6_session_ends_with_a_lost_majority_but_keeps_its_nodes_until_its_timeout() {
    let mut ensemble = start_ensemble(3).await;
    ensemble.wipe(1).await.unwrap();
    with_timeout(ensemble.wait_until_serving()).await;
    // This member gets the session from the survivor.
    let client = connect_to(&ensemble, 2).await;
    client
        .create("/lock", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let session = client.session_id();
    ensemble.wipe(2).await.unwrap();
    for member in [1, 2] {
        ensemble.restart(member).await.unwrap();
    }
    with_timeout(ensemble.wait_until_serving()).await;
    let lock = async || client.exists("/lock").await.ok();
    assert!(
        eventually("the client reconnects", WAIT_TIMEOUT, lock)
            .await
            .is_some()
    );
    assert_ne!(client.session_id(), session);
    let is_gone = async || lock().await.filter(Option::is_none);
    eventually("the old session expires", 2 * WAIT_TIMEOUT, is_gone).await;
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_ensembles_survive_empty_partly_lost_and_foreign_disks() {
    for seed in (0..testkit::scaled(4, 8)).map(disk_loss_seed) {
        assert_eq!(run(seed, None).1, Ok(()));
    }
}

#[tokio::test]
#[ignore = "slow: restarts processes"]
async fn damaged_member_resyncs_from_the_others() {
    for damage in [Damage::Flip, Damage::Cut, Damage::Remove] {
        disk_loss::damaged_member_resyncs(None, Kind::Process, damage).await;
    }
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn l2_damaged_majority_waits_for_the_operator_if_no_voter_has_what_it_logged() {
    let mut ensemble = MixedEnsemble::prepare("", None, 3, 0);
    start(&mut ensemble, &[0, 1, 2]).await;
    ensemble.wait_all_serving().await;
    create(&ensemble, 0, "/a").await;
    kill(&mut ensemble, &[0, 1, 2]).await;
    start(&mut ensemble, &[1, 2]).await;
    ensemble.wait_all_serving().await;
    create(&ensemble, 1, "/b").await;
    kill(&mut ensemble, &[1, 2]).await;
    for dir in [1, 2].map(|member| ensemble.data_dir(member)) {
        let mut files = data_files(&dir);
        files.retain(|(_, bytes)| !bytes.windows(6).any(|it| it == b"\0\0\0\x02/b"));
        restore(&dir, &files);
    }
    start(&mut ensemble, &[0, 1, 2]).await;
    assert_no_quorum(&ensemble).await;
    wait_for_log(&ensemble, 1, "but no voter still has it").await;
    assert!(ensemble.log(1).contains("run `zk repair --apply /"));
    repair(&ensemble.data_dir(1), None, true).unwrap();
    kill(&mut ensemble, &[1]).await;
    start(&mut ensemble, &[1]).await;
    assert_all_serve(&ensemble, &["a"]).await;
}

#[tokio::test]
#[ignore = "slow: waits for real timeouts"]
async fn l2_empty_majority_does_not_start_over_if_a_voter_has_lost_its_log() {
    let mut ensemble = lone_survivor("").await;
    let mut files = data_files(&ensemble.data_dir(0));
    files.retain(|(name, _)| !name.starts_with("log.") && name != "ensembleId");
    restore(&ensemble.data_dir(0), &files);
    start(&mut ensemble, &[0, 1, 2]).await;
    wait_for_log(&ensemble, 1, "but no voter still has it").await;
    assert_no_quorum(&ensemble).await;
}

#[tokio::test]
#[ignore = "slow: restarts processes"]
async fn h18_member_that_only_lagged_displaces_nothing() {
    let mut ensemble = MixedEnsemble::prepare("snapCount=20\nforceSync=no\n", None, 3, 0);
    start(&mut ensemble, &[0, 1, 2]).await;
    let leader = ensemble.wait_all_serving().await;
    let other = (leader + 1) % 3;
    create(&ensemble, leader, "/a").await;
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    client.create("/b", "").await.unwrap();
    kill(&mut ensemble, &[leader]).await;
    ensemble.wait_all_serving().await;
    for _ in 0..100 {
        client.set_data("/b", "data").await.unwrap();
    }
    // The next leader then knows only from its manifest where the first epoch ended.
    let others = [other, (leader + 2) % 3];
    kill(&mut ensemble, &others).await;
    start(&mut ensemble, &others).await;
    ensemble.wait_all_serving().await;
    start(&mut ensemble, &[leader]).await;
    assert_all_serve(&ensemble, &["a", "b"]).await;
    assert!(
        ensemble
            .log(leader)
            .contains("syncing from the leader with SNAP")
    );
    let names = std::fs::read_dir(ensemble.data_dir(leader)).unwrap();
    let mut names = names.map(|it| it.unwrap().file_name().into_string().unwrap());
    assert!(!names.any(|name| name.starts_with("displaced-")));

    // A kill does not make a member without fsyncs abstain.
    kill(&mut ensemble, &[leader, other]).await;
    start(&mut ensemble, &[leader]).await;
    ensemble.wait_all_serving().await;
}

#[tokio::test]
#[ignore = "slow: restarts processes"]
async fn repaired_observer_rejoins_its_ensemble() {
    let mut ensemble = MixedEnsemble::prepare("", None, 3, 1);
    start(&mut ensemble, &[0, 1, 2, 3]).await;
    ensemble.wait_all_serving().await;
    kill(&mut ensemble, &[3]).await;
    repair(&ensemble.data_dir(3), None, true).unwrap();
    start(&mut ensemble, &[3]).await;
    ensemble.wait_all_serving().await;
}
