//! Kerberos between ensemble members.

use std::fs;

use testkit::options::Options;
use testkit::process::{Cluster, Server};
use testkit::raw::four_letter;
use testkit::wait::wait_until;
use zk_client::Client;

use crate::kdc::{Kdc, with_kdc};
use crate::support::{apache, jaas_options, spawn, zk_server};

const MEMBER: &str = "zkquorum/localhost";
const SETTINGS: &str = "initLimit=50
syncLimit=10
quorum.auth.enableSasl=true
quorum.auth.learnerRequireSasl=true
quorum.auth.serverRequireSasl=true
quorum.auth.kerberos.servicePrincipal=zkquorum/_HOST";

/// Returns the JAAS file of a member that logs in to its peers as `learner`.
fn jaas(kdc: &Kdc, learner: &str) -> String {
    kdc.jaas_section("QuorumServer", MEMBER) + &kdc.jaas_section("QuorumLearner", learner)
}

/// Configures three voters whose `server.N` lines name `localhost`.
fn cluster(kdc: &Kdc, name: &str) -> Cluster {
    let options = jaas_options(kdc, name, &jaas(kdc, MEMBER)).with_lines(SETTINGS);
    let mut cluster = Cluster::new(&Options::empty(), &kdc.path(name), 3, 0).unwrap();
    for member in &mut cluster.members {
        let mut options = options.clone();
        for (key, line) in member.options.iter() {
            options.put(key, line.replacen("127.0.0.1", "localhost", 1));
        }
        member.options = options;
    }
    cluster
}

fn has_mode(member: &Server, mode: &str) -> bool {
    four_letter(member.addr(), "srvr").is_ok_and(|reply| reply.contains(&format!("Mode: {mode}")))
}

/// Creates `path` through the first of `members`, and reads it from each of them.
async fn assert_replicates(members: &[&Server], path: &str) {
    for (index, member) in members.iter().enumerate() {
        let client = Client::connect(member.addr().to_string()).await.unwrap();
        if index == 0 {
            client.create(path, "replicated").await.unwrap();
        }
        client.sync(path).await.unwrap();
        client.get_data(path).await.unwrap();
    }
}

#[test]
fn mixed_ensemble_replicates_under_either_leader() {
    with_kdc(&[MEMBER], async |kdc| {
        // The higher id opens an election connection, so Apache both initiates and accepts one.
        let mut cluster = cluster(kdc, "mixed");
        let [first, java, third] = &mut cluster.members[..] else {
            unreachable!("the ensemble has three members");
        };
        // The ensemble starts without the third voter, so that Apache has the highest id.
        fs::write(first.data_dir().join("initialize"), "").unwrap();
        spawn(first, &zk_server(), &[]);
        spawn(java, &apache(), &[]);
        java.wait_until_serving().unwrap();
        first.wait_until_serving().unwrap();
        spawn(third, &zk_server(), &[]);
        third.wait_until_serving().unwrap();
        assert!(has_mode(java, "leader"));
        assert_replicates(&[first, java, third], "/apache-leads").await;

        java.pause();
        wait_until("zk-server leads", || {
            has_mode(first, "leader") || has_mode(third, "leader")
        });
        java.resume();
        wait_until("Apache follows", || has_mode(java, "follower"));
        assert_replicates(&[java, first, third], "/zk-server-leads").await;
    });
}

#[test]
fn cve_2023_44981_member_principal_without_host_cannot_join() {
    assert_cannot_join("zkquorum", "does not name the host of a server.N line");
}

#[test]
fn member_principal_with_foreign_host_cannot_join() {
    let reason = "does not name the host of a server.N line";
    assert_cannot_join("zkquorum/elsewhere", reason);
}

#[test]
fn member_principal_with_other_service_name_cannot_join() {
    let reason = "differs from this server's principals in its service name or realm";
    assert_cannot_join("http/localhost", reason);
}

fn assert_cannot_join(principal: &str, reason: &str) {
    with_kdc(&[MEMBER, principal], async |kdc| {
        // With the highest id, the intruder fails on the election port. With the lowest, the other
        // members connect to it, so it learns of the leader and fails on the quorum port.
        for (index, failure) in [(2, "rejected the SASL login"), (0, "connection to leader")] {
            // A new ensemble starts only once all of its voters are present.
            let mut members = cluster(kdc, &format!("intruder-{index}")).members;
            for member in &mut members {
                spawn(member, &zk_server(), &[]);
            }
            for member in &mut members {
                member.wait_until_serving().unwrap();
            }
            let log = |members: &[Server]| members.iter().map(Server::log).collect::<String>();
            assert!(!log(&members).contains("rejected"), "{}", log(&members));

            let mut intruder = members.remove(index);
            intruder.kill();
            assert_replicates(&[&members[0], &members[1]], "/confidential").await;
            let jaas = kdc.write("intruder.jaas", &jaas(kdc, principal));
            intruder
                .options
                .put("java.security.auth.login.config", jaas);
            spawn(&mut intruder, &zk_server(), &[]);

            let rejection = format!("\"{principal}@EXAMPLE.ORG\" {reason}");
            wait_until(&rejection, || log(&members).contains(&rejection));
            wait_until(failure, || intruder.log().contains(failure));
            assert!(!has_mode(&intruder, ""), "the intruder is serving");
            assert!(!has_on_disk(&intruder, "/confidential"));
            wait_until("a member logs the write", || {
                has_on_disk(&members[0], "/confidential")
            });
        }
    });
}

fn has_on_disk(member: &Server, text: &str) -> bool {
    let mut files = fs::read_dir(member.data_dir().join("version-2")).unwrap();
    files.any(|file| {
        // A temporary file may have been renamed in the meantime.
        let contents = fs::read(file.unwrap().path()).unwrap_or_default();
        String::from_utf8_lossy(&contents).contains(text)
    })
}
