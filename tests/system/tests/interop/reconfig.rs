//! Dynamic reconfiguration, compared with and mixed with Apache ZooKeeper.

use system::mixed::Kind::{self, Apache, Process};
use system::reconfig::DynamicEnsemble;
use testkit::apache::Distribution;
use testkit::dump::SUPER_PASSWORD;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use zk_client::{Client, ErrorCode};

use crate::credentials::Credentials;

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn apache_leader_reconfigures_our_members() {
    let apache = Distribution::from_env().unwrap();
    let kinds = [Apache, Process, Process, Apache, Process];
    let mut ensemble = DynamicEnsemble::grow_shrink_and_restart("", Some(&apache), kinds).await;
    ensemble.change_roles_and_ports().await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn our_leader_reconfigures_apache_members_over_tls() {
    let (apache, files) = (Distribution::from_env().unwrap(), Credentials::new());
    let alt_names = "DNS:localhost,IP:127.0.0.1";
    files.issue("member", "ca", "/CN=member", alt_names, 2);
    let settings = format!(
        "sslQuorum=true\nssl.quorum.trustStore.location={}\nssl.quorum.keyStore.location={}",
        files.path("ca.pem"),
        files.path("member.pem")
    );
    let kinds = [Process, Process, Apache, Process, Apache];
    DynamicEnsemble::grow_shrink_and_restart(&settings, Some(&apache), kinds).await;
}

async fn check_validation(kind: Kind) {
    use ErrorCode as E;
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = DynamicEnsemble::start("", Some(&apache), &[kind; 2], 1).await;
    let absent = ensemble.ensemble.cluster().server_line(1, "participant");
    // The fixture's client follows the configuration, so it may move to the made-up members below.
    let admin = Client::builder(ensemble.ensemble.addr(0)).unwrap();
    let admin = admin.auth("digest", format!("super:{SUPER_PASSWORD}"));
    let admin = admin.connect().await.unwrap();
    let before = admin.get_config().await.unwrap();
    let anonymous = Client::connect(ensemble.ensemble.addr(0)).await.unwrap();
    let duplicate = "server.2=192.0.2.1:1:2:observer;3,server.3=192.0.2.1:2:4:observer;5";
    let join = |line: &str| admin.reconfig().joining(line);
    let requests = [
        (anonymous.reconfig().leaving("9"), E::NO_AUTH),
        (anonymous.reconfig().joining("some thing"), E::BAD_ARGUMENTS),
        (
            anonymous.reconfig().joining(&absent),
            E::NEW_CONFIG_NO_QUORUM,
        ),
        (admin.reconfig().leaving("9").from_config(7), E::BAD_VERSION),
        (join(&absent), E::NEW_CONFIG_NO_QUORUM),
        (admin.reconfig().members(&absent), E::NEW_CONFIG_NO_QUORUM),
        (admin.reconfig().leaving("1"), E::BAD_ARGUMENTS),
        (admin.reconfig().leaving("one"), E::MARSHALLING_ERROR),
        (join("server.x=127.0.0.1:1:2;3"), E::MARSHALLING_ERROR),
        (join("nonsense"), E::BAD_ARGUMENTS),
        (join("server.2=127.0.0.1:1:2"), E::BAD_ARGUMENTS),
        (join("server.2=127.0.0.1:1:1;3"), E::BAD_ARGUMENTS),
        (join("server.2=127.0.0.1:1:2:chief;3"), E::BAD_ARGUMENTS),
        (join(duplicate), E::BAD_ARGUMENTS),
        (admin.reconfig().members("tickTime=1"), E::BAD_ARGUMENTS),
    ];
    for (index, (request, code)) in requests.into_iter().enumerate() {
        assert_eq!(
            request.await.unwrap_err().code(),
            Some(code),
            "request {index}"
        );
    }
    assert_eq!(admin.get_config().await.unwrap(), before);

    let own = ensemble.ensemble.cluster().server_line(0, "participant");
    let whole = format!("{own},{duplicate},server.4=127.0.0.1:6:7:observer;");
    admin.reconfig().members(whole).await.unwrap();
    for lines in [
        "server.100=0.0.0.0:2888:3888:observer;0.0.0.0:2181",
        "server.5=192.0.2.2:1:0:observer;1",
        "server.6=192.0.2.3:1:2:observer;3,server.7=192.0.2.3:4:5:observer;3",
        "server.8=127.0.0.1:1:2:observer;3,server.9=127.0.0.1:1:2:observer;3",
    ] {
        let result = admin.reconfig().joining(lines).await;
        result.unwrap_or_else(|error| panic!("{kind:?}, {lines}: {error}"));
    }
    ensemble.ensemble.kill(0).await;
    ensemble.ensemble.start_member(0, kind).await;
    ensemble.ensemble.wait_all_serving().await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn both_servers_accept_and_reject_the_same_reconfigs() {
    tokio::join!(check_validation(Apache), check_validation(Process));
}

/// Member 2 has proposed to promote member 3, and has died. Only the two followers know of that.
async fn check_interrupted_promotion(voter: Kind, observer: Kind) {
    let apache = Distribution::from_env().unwrap();
    let kinds = [voter, voter, Process, observer];
    let mut dynamic = DynamicEnsemble::start("", Some(&apache), &kinds, 3).await;
    dynamic.start_joiners(&[3]).await;
    dynamic.change(&[3], "observer", &[]).await;
    let config = dynamic.client.get_config().await.unwrap();
    let config = String::from_utf8_lossy(&config.data).into_owned();
    let (lines, version) = config.rsplit_once("version=").unwrap();
    let version = i64::from_str_radix(version, 16).unwrap() + 1;
    let lines = lines.replace(":observer", ":participant");

    let ensemble = &mut dynamic.ensemble;
    for member in 0..kinds.len() {
        ensemble.kill(member).await;
    }
    for member in [0, 1] {
        let data_dir = ensemble.data_dir(member);
        let file = data_dir.with_file_name("zoo.cfg.dynamic.next");
        std::fs::write(file, format!("{lines}version={version:x}")).unwrap();
    }
    for member in [3, 0, 1] {
        ensemble.start_member(member, kinds[member]).await;
    }
    eventually("the observer is promoted", 4 * WAIT_TIMEOUT, async || {
        let mode = ensemble.mode(3).await;
        mode.filter(|mode| mode == "follower" || mode == "leader")
    })
    .await;
    ensemble.wait_all_serving().await;
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn interrupted_promotion_completes_with_either_server() {
    tokio::join!(
        check_interrupted_promotion(Process, Apache),
        check_interrupted_promotion(Apache, Process),
    );
}
