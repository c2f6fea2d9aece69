//! TLS and DIGEST-MD5 between members, with `zk-server` and Apache ZooKeeper processes.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::{Bytes, BytesMut};
use system::mixed::Kind::{Apache, Process};
use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, wait_until, with_timeout};
use zk_auth::sasl::{Initiator, Login, Port, Service};
use zk_auth::tls::rustls::{ClientConnection, StreamOwned};
use zk_auth::tls::{Store, TlsContext, TlsSettings};
use zk_client::Client;
use zk_proto::Zxid;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode as _;
use zk_proto::quorum::{
    AUTH_MAGIC, AuthPacket, InitialMessage, LearnerInfo, Notification, PeerState, ProtocolVersion,
    QuorumMessage, ServerId, Vote,
};

use crate::credentials::{Credentials, JAAS_KEY, SECRET};
use crate::support::until;

const PASSWORD: &str = "member-s3cret";
const WRONG_PASSWORD: &str = "wrong-s3cret";
const LOOPBACK: &str = "DNS:localhost,IP:127.0.0.1";
const SECURED: &str = "sslQuorum=true
quorum.auth.enableSasl=true
quorum.auth.learnerRequireSasl=true
quorum.auth.serverRequireSasl=true";

/// Configures three voters with the key store `member.pem`, a JAAS file and `settings`.
pub(crate) fn prepare(
    settings: &str,
    apache: Option<&Distribution>,
) -> (Credentials, MixedEnsemble) {
    let files = Credentials::new();
    files.issue("member", "ca", "/CN=member", LOOPBACK, 2);
    let settings = format!(
        "ssl.quorum.trustStore.location={}\n{}\n{}\n{settings}",
        files.path("ca.pem"),
        key_store(&files, "member"),
        login(&files, PASSWORD)
    );
    let ensemble = MixedEnsemble::prepare(&settings, apache, 3, 0);
    for member in 0..3 {
        // Without this file, an empty member waits for all the others before it votes.
        fs::write(ensemble.data_dir(member).join("initialize"), "").unwrap();
    }
    (files, ensemble)
}

fn key_store(files: &Credentials, name: &str) -> String {
    format!("ssl.quorum.keyStore.location={}.pem", files.path(name))
}

/// Returns the setting for a JAAS file that both sends and expects `password`.
fn login(files: &Credentials, password: &str) -> String {
    let users = format!(r#"user_member="{password}""#);
    let login = format!(r#"username="member" password="{password}""#);
    let sections = [("QuorumServer", &*users), ("QuorumLearner", &*login)];
    let file = format!("{}.conf", password.trim_end_matches(SECRET));
    format!("{JAAS_KEY}={}", files.jaas(&file, &sections))
}

/// Writes the key stores `untrusted`, `expired`, `elsewhere` and `localhost`.
fn issue_invalid_certificates(files: &Credentials) {
    files.create_ca("other-ca");
    files.issue("untrusted", "other-ca", "/CN=member", LOOPBACK, 2);
    files.issue("expired", "ca", "/CN=member", LOOPBACK, -1);
    files.issue("elsewhere", "ca", "/CN=127.0.0.1", "DNS:example.org", 2);
    files.issue("localhost", "ca", "/CN=member", "DNS:localhost", 2);
}

/// Returns a `server.N` line that has the host name `localhost` instead of an address.
fn on_localhost(ensemble: &MixedEnsemble, member: usize) -> String {
    let [quorum, election] = ensemble.peer_addrs(member).map(|addr| addr.port());
    let (sid, clients) = (member + 1, ensemble.addr(member));
    format!("server.{sid}=localhost:{quorum}:{election};{clients}")
}

pub(crate) fn configure(ensemble: &mut MixedEnsemble, member: usize, settings: &str) {
    let options = &mut ensemble.cluster().members[member].options;
    *options = options.clone().with_lines(settings);
}

/// Starts or restarts `members`, and returns the leader once all running members are serving.
async fn start(ensemble: &mut MixedEnsemble, members: &[(usize, Kind)]) -> usize {
    for (member, kind) in members {
        ensemble.kill(*member).await;
        ensemble.start_member(*member, *kind).await;
    }
    ensemble.wait_all_serving().await
}

/// Writes through `member`, and returns the epoch of the write.
async fn write(ensemble: &MixedEnsemble, member: usize) -> i64 {
    let client = Client::connect(ensemble.addr(member)).await.unwrap();
    let stat = with_timeout(client.set_data("/", "x").send())
        .await
        .unwrap();
    client.close().await.unwrap();
    stat.mzxid.0 >> 32
}

/// Prints a member's log if the test fails.
struct LogOnPanic<'a>(&'a MixedEnsemble, usize);

impl Drop for LogOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.0.log(self.1));
        }
    }
}

#[track_caller]
fn wait_logged(ensemble: &MixedEnsemble, member: usize, text: &str) {
    let _log = LogOnPanic(ensemble, member);
    wait_until(text, || ensemble.log(member).contains(text));
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper and OpenSSL"]
async fn secured_mixed_ensemble_syncs_by_snapshot_with_either_leader() {
    let apache = Distribution::from_env().unwrap();
    // Our leader sends a snapshot only after it has purged its log, which it does at startup.
    // Apache 3.9.5 is in FIPS mode by default, which disables DIGEST-MD5.
    let settings = format!("{SECURED}\nsnapCount=10\nautopurge.purgeInterval=1\nfips-mode=false");
    let (files, mut ensemble) = prepare(&settings, Some(&apache));
    let mut lines = vec![files.create_java_stores("ssl.quorum.")];
    lines.extend((0..3).map(|member| on_localhost(&ensemble, member)));
    for member in 0..3 {
        configure(&mut ensemble, member, &lines.join("\n"));
    }
    assert_eq!(start(&mut ensemble, &[(0, Process), (1, Apache)]).await, 1);
    let client = Client::connect(ensemble.addr(0)).await.unwrap();
    // The snapshot spans many TLS records and exceeds the socket buffers.
    let data = Bytes::from(vec![b'x'; 50_000]);
    for number in 0..100 {
        let path = format!("/{number}");
        client.create(path, data.clone()).await.unwrap();
    }
    client.close().await.unwrap();
    let check_synced = async |ensemble: &MixedEnsemble, member| {
        write(ensemble, member).await;
        let client = Client::connect(ensemble.addr(member)).await.unwrap();
        for number in 0..100 {
            let node = client.get_data(format!("/{number}")).await.unwrap();
            assert!(node.data == data, "/{number} differs");
        }
    };
    assert_eq!(start(&mut ensemble, &[(2, Process)]).await, 1);
    wait_logged(&ensemble, 1, "Sending snapshot");
    check_synced(&ensemble, 2).await;

    ensemble.kill(1).await;
    ensemble.wipe(1);
    start(&mut ensemble, &[(0, Process), (2, Process)]).await;
    until("the first log file is purged", async || {
        let first = ensemble.data_dir(0).join("version-2/log.100000001");
        !first.exists()
    })
    .await;
    assert_ne!(start(&mut ensemble, &[(1, Apache)]).await, 1);
    wait_logged(&ensemble, 1, "Getting a snapshot from leader");
    check_synced(&ensemble, 1).await;
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn rolling_upgrade_to_tls_and_sasl_accepts_writes_after_every_restart() {
    let (_files, mut ensemble) = prepare("", None);
    start(&mut ensemble, &[(0, Process), (1, Process), (2, Process)]).await;
    for step in [
        "portUnification=true",
        "sslQuorum=true",
        "portUnification=false",
        "quorum.auth.enableSasl=true",
        "quorum.auth.learnerRequireSasl=true",
        "quorum.auth.serverRequireSasl=true",
    ] {
        for member in 0..3 {
            println!("{step} on member {member}");
            // The other two must form a quorum, although only one of them may have the setting.
            ensemble.kill(member).await;
            write(&ensemble, ensemble.wait_all_serving().await).await;
            configure(&mut ensemble, member, step);
            start(&mut ensemble, &[(member, Process)]).await;
            write(&ensemble, member).await;
        }
    }
}

/// In Apache ZooKeeper, such an observer cannot join if SASL is required (ZOOKEEPER-4886).
#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn observer_with_lowest_id_joins_secured_ensemble() {
    let (_files, mut ensemble) = prepare(SECURED, None);
    for member in 0..3 {
        ensemble.cluster().configure(member, &[1, 2], &[0]);
    }
    start(&mut ensemble, &[(1, Process), (2, Process)]).await;
    start(&mut ensemble, &[(0, Process)]).await;
    assert_eq!(ensemble.mode(0).await.unwrap(), "observer");
    write(&ensemble, 0).await;
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn replaced_stores_admit_member_of_new_ca_without_election() {
    let settings = format!("{SECURED}\nsslQuorumReloadCertFiles=true");
    let (files, mut ensemble) = prepare(&settings, None);
    start(&mut ensemble, &[(0, Process), (1, Process)]).await;
    let epoch = write(&ensemble, 0).await;
    // This overwrites both stores. The new member trusts no certificate that the others started
    // with, and they did not trust its CA.
    files.create_ca("ca");
    files.issue("member", "ca", "/CN=member", LOOPBACK, 2);
    start(&mut ensemble, &[(2, Process)]).await;
    assert_eq!(write(&ensemble, 2).await, epoch);
}

trait Duplex: Read + Write {}

impl<T: Read + Write> Duplex for T {}

fn connect(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// A peer that claims to be server 3, and continues with the protocol even after a failed login.
struct RawPeer<'a> {
    files: &'a Credentials,
    /// The name of a key store, which is empty for no certificate, or `None` for plaintext.
    certificate: Option<&'a str>,
    password: Option<&'a str>,
}

impl RawPeer<'_> {
    /// Returns whether the member replies to a vote.
    fn can_vote(&self, addr: SocketAddr, own_addr: SocketAddr) -> bool {
        let (mut greeting, mut vote) = (BytesMut::new(), BytesMut::new());
        let message = InitialMessage {
            version: ProtocolVersion::V1,
            sid: ServerId(3),
            addresses: vec![own_addr.to_string()],
        };
        message.encode(&mut greeting);
        let notification = Notification {
            state: PeerState::Looking,
            vote: Vote {
                leader: ServerId(3),
                zxid: Zxid(0),
                peer_epoch: 0,
            },
            round: 1,
            config: None,
            extension: Bytes::new(),
        };
        let mark = begin_frame(&mut vote);
        notification.encode(&mut vote);
        end_frame(&mut vote, mark);
        self.gets_reply(addr, &greeting, &vote)
    }

    /// Returns whether the leader replies to FOLLOWERINFO.
    fn can_follow(&self, addr: SocketAddr) -> bool {
        let info = LearnerInfo {
            id: ServerId(3),
            protocol: LearnerInfo::PROTOCOL,
            config_version: Some(0),
            extension: Bytes::new(),
        };
        let mut packet = BytesMut::new();
        QuorumMessage::FollowerInfo(Zxid(0), info).encode(&mut packet);
        self.gets_reply(addr, &[], &packet)
    }

    fn gets_reply(&self, addr: SocketAddr, greeting: &[u8], message: &[u8]) -> bool {
        let mut stream = self.open(addr);
        let mut exchange = || {
            stream.write_all(greeting)?;
            if let Some(password) = self.password {
                log_in(&mut *stream, password)?;
            }
            stream.write_all(message)?;
            // A TLS alert is shorter than this, and every protocol message is longer.
            let mut reply = [0; 8];
            stream.read_exact(&mut reply)?;
            if reply == AUTH_MAGIC.to_be_bytes() {
                // Nothing may follow the SASL error.
                stream.read_exact(&mut [0; 8 + 1])?;
            }
            Ok(())
        };
        exchange().inspect_err(assert_closed).is_ok()
    }

    fn open(&self, addr: SocketAddr) -> Box<dyn Duplex> {
        let Some(name) = self.certificate else {
            return Box::new(connect(addr));
        };
        let mut settings = TlsSettings::default();
        settings.trust_store = Store::at(self.files.path("ca.pem"));
        if !name.is_empty() {
            settings.key_store = Store::at(self.files.path(&format!("{name}.pem")));
        }
        let config = TlsContext::load(&settings)
            .unwrap()
            .client_config()
            .unwrap();
        let tls = ClientConnection::new(config.into(), addr.ip().into()).unwrap();
        Box::new(StreamOwned::new(tls, connect(addr)))
    }
}

/// Runs both rounds of DIGEST-MD5, and ignores the result.
fn log_in(stream: &mut dyn Duplex, password: &str) -> io::Result<()> {
    let login = Login::DigestMd5 {
        user: "member".to_owned(),
        password: password.into(),
    };
    let initiator = Initiator::new(&login, Port::Quorum, Service::default()).unwrap();
    let (mut exchange, first) = initiator.start_blocking("localhost").unwrap();
    let mut round = |token: Vec<u8>| {
        let (mut out, mut header) = (BytesMut::new(), [0; 16]);
        let packet = AuthPacket {
            magic: AUTH_MAGIC,
            status: 0,
            token: Some(token.into()),
        };
        packet.encode(&mut out);
        stream.write_all(&out)?;
        stream.read_exact(&mut header)?;
        let len = i32::from_be_bytes(header[12..].try_into().unwrap());
        let mut reply = vec![0; len.try_into().unwrap_or(0)];
        stream.read_exact(&mut reply).map(|()| reply)
    };
    let challenge = round(first)?;
    round(exchange.step(Some(&challenge)).unwrap().unwrap()).map(drop)
}

fn assert_closed(error: &io::Error) {
    let is_timeout = matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    );
    assert!(!is_timeout, "the member kept the connection open");
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn cve_2018_8012_unauthenticated_peer_can_neither_vote_nor_follow() {
    let (files, mut ensemble) = prepare(SECURED, None);
    issue_invalid_certificates(&files);
    // Each mechanism must also suffice alone. The valid peer shows that the messages are correct.
    let (member, password) = (Some("member"), Some(PASSWORD));
    let without_tls = format!("{SECURED}\nsslQuorum=false");
    let without_sasl = SECURED.replace("Sasl=true", "Sasl=false");
    let configurations: [(&str, &[_]); 3] = [
        (
            SECURED,
            &[
                (member, None, false),
                (member, Some(WRONG_PASSWORD), false),
                (Some("untrusted"), password, false),
                (None, password, false),
                (member, password, true),
            ],
        ),
        (
            &without_tls,
            &[
                (None, None, false),
                (None, Some(WRONG_PASSWORD), false),
                (None, password, true),
            ],
        ),
        (
            &without_sasl,
            &[
                (None, None, false),
                (Some(""), None, false),
                (Some("untrusted"), None, false),
                (Some("expired"), None, false),
                (Some("elsewhere"), None, false),
                (member, None, true),
            ],
        ),
    ];
    for (settings, peers) in configurations {
        for member in [0, 1] {
            ensemble.kill(member).await;
            configure(&mut ensemble, member, settings);
        }
        let leader = start(&mut ensemble, &[(0, Process), (1, Process)]).await;
        let [quorum_addr, election_addr] = ensemble.peer_addrs(leader);
        for &(certificate, password, is_valid) in peers {
            let peer = RawPeer {
                files: &files,
                certificate,
                password,
            };
            let can_vote = peer.can_vote(election_addr, ensemble.peer_addrs(2)[1]);
            let results = [can_vote, peer.can_follow(quorum_addr)];
            assert_eq!(
                results, [is_valid; 2],
                "{certificate:?}, {password:?}:\n{settings}"
            );
        }
    }
}

/// Runs a correct member and one with `settings`, which would form a quorum if they accepted each
/// other. `expected` has the messages that each of the two must log.
async fn check_rejected(ensemble: &mut MixedEnsemble, settings: &str, expected: [&[&str]; 2]) {
    let correct = ensemble.cluster().members[1].options.clone();
    configure(ensemble, 1, settings);
    for member in [0, 1] {
        ensemble.start_member(member, Process).await;
    }
    for (member, texts) in expected.into_iter().enumerate() {
        for text in texts {
            wait_logged(ensemble, member, text);
        }
    }
    for member in [0, 1] {
        assert_eq!(ensemble.mode(member).await, None, "{settings}");
        ensemble.kill(member).await;
        let log = ensemble.log(member);
        assert!(
            !log.contains(SECRET) && !log.contains("PRIVATE KEY"),
            "{log}"
        );
    }
    ensemble.cluster().members[1].options = correct;
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn cve_2018_8012_rejected_member_and_its_peer_log_cause_and_remedy() {
    let (files, mut ensemble) = prepare(SECURED, None);
    issue_invalid_certificates(&files);
    let cases: [(String, [&[&str]; 2]); 5] = [
        (
            SECURED.replace("Sasl=true", "Sasl=false"),
            [
                &["did not log in with SASL; set quorum.auth.learnerRequireSasl=true"],
                &["the peer requires a SASL login; set quorum.auth.enableSasl=true"],
            ],
        ),
        (
            login(&files, WRONG_PASSWORD),
            [
                &["rejected a peer connection: SASL login failed"],
                &["rejected the SASL login; compare the QuorumLearner section"],
            ],
        ),
        (
            key_store(&files, "untrusted"),
            [
                &[
                    "no trusted CA has signed it",
                    "add its CA to the trust store",
                ],
                &["rejected the client certificate", "trusts its CA"],
            ],
        ),
        (
            key_store(&files, "expired"),
            [
                &["it expired on", "renew it"],
                &["certificate as expired or not valid yet; renew it"],
            ],
        ),
        (
            "sslQuorum=false".to_owned(),
            [
                &["this server requires TLS; set sslQuorum=true on the peer"],
                &["the peer uses TLS, but this server does not; set portUnification=true"],
            ],
        ),
    ];
    for (settings, expected) in cases {
        check_rejected(&mut ensemble, &settings, expected).await;
    }
}

/// What a member logs about a certificate for another host, as initiator and as acceptor.
const WRONG_HOST: &[&str] = &[
    r#"it is not valid for "127.0.0.1""#,
    "certificate lists neither its address 127.0.0.1",
];

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn cve_2026_59969_certificate_for_other_host_is_rejected_in_any_fips_mode() {
    for fips_mode in [true, false] {
        let (files, mut ensemble) =
            prepare(&format!("sslQuorum=true\nfips-mode={fips_mode}"), None);
        issue_invalid_certificates(&files);
        let key_store = key_store(&files, "elsewhere");
        check_rejected(&mut ensemble, &key_store, [WRONG_HOST, &[]]).await;
    }
}

/// The reverse lookup of 127.0.0.1 gives `localhost`, the only name in the certificate.
#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn cve_2026_24281_host_name_counts_only_if_configured_and_not_by_reverse_dns() {
    let (files, mut ensemble) = prepare("sslQuorum=true", None);
    issue_invalid_certificates(&files);
    let key_store = key_store(&files, "localhost");
    check_rejected(&mut ensemble, &key_store, [WRONG_HOST, &[]]).await;

    let line = on_localhost(&ensemble, 1);
    configure(&mut ensemble, 0, &line);
    configure(&mut ensemble, 1, &format!("{line}\n{key_store}"));
    start(&mut ensemble, &[(0, Process), (1, Process)]).await;
    write(&ensemble, 1).await;
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.unwrap().trim_end_matches("kB").trim().parse().unwrap()
}

#[tokio::test]
#[ignore = "needs OpenSSL"]
async fn stalled_and_garbage_connections_cause_no_election_and_use_bounded_memory() {
    /// Half of these stall, which is more than the leader keeps.
    const OPEN_CONNECTIONS: usize = 200;
    // With this timeout, the leader closes a stalled connection only to make room.
    let (_files, mut ensemble) = prepare(&format!("{SECURED}\ncnxTimeout=600000"), None);
    let leader = start(&mut ensemble, &[(0, Process), (1, Process), (2, Process)]).await;
    let epoch = write(&ensemble, leader).await;
    let pid = ensemble.cluster().members[leader].pid().unwrap();
    let before_kib = resident_kib(pid);
    let unfinished_record = [&[22, 3, 1, 0x40, 0][..], &[1; 16_000]].concat();
    let payloads: [&[u8]; 4] = [b"", &unfinished_record, &[22; 6000], &[0xff; 100]];
    let mut open = VecDeque::new();
    for payload in payloads.iter().cycle().take(1000) {
        for addr in ensemble.peer_addrs(leader) {
            let mut stream = connect(addr);
            // The leader may close the connection before it has received everything.
            let _ = stream.write_all(payload);
            open.push_back(stream);
            if open.len() > OPEN_CONNECTIONS
                && let Err(error) = open.pop_front().unwrap().read_to_end(&mut Vec::new())
            {
                assert_closed(&error);
            }
        }
    }
    let growth_kib = resident_kib(pid).saturating_sub(before_kib);
    assert!(growth_kib < 8 << 10, "the leader grew by {growth_kib} KiB");

    // A member can still join while stalled connections take up every handshake slot.
    let follower = (leader + 1) % 3;
    start(&mut ensemble, &[(follower, Process)]).await;
    assert_eq!(write(&ensemble, follower).await, epoch);
    let log = ensemble.log(leader);
    assert!(log.lines().count() < 100, "{log}");
}
