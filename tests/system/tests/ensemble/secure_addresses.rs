//! Tests of the secure client addresses and the one-sided stores that ZooKeeper 3.10 has added.

use std::net::{SocketAddr, TcpStream};

use system::mixed::Kind::Process;
use system::mixed::MixedEnsemble;
use system::reconfig::DynamicEnsemble;
use testkit::dump::SUPER_PASSWORD;
use testkit::log::LogCapture;
use testkit::options::config_path;
use testkit::ports::reserve_loopback_port;
use testkit::raw::RawConnection;
use testkit::tls::Certificates;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tracing::Level;
use zk_client::{Client, ClientBuilder, Host, TlsConfig};
use zk_recipes::InterProcessMutex;

use crate::support::{ensemble_builder, wait_for};

/// Returns the lines that give the ports under `prefix` a server certificate and its CA.
fn stores(prefix: &str, certificates: &Certificates) -> String {
    format!(
        "{prefix}keyStore.location={}\n{prefix}trustStore.location={}\n",
        config_path(certificates.server()),
        config_path(certificates.ca())
    )
}

fn tls_client(addr: SocketAddr, trusted: &Certificates, own: &Certificates) -> ClientBuilder {
    let mut tls = TlsConfig::new(trusted.ca());
    tls.cert_file = Some(own.client());
    let builder = Client::builder(addr.to_string()).unwrap();
    builder.tls(tls.load().unwrap())
}

fn is_open(addr: SocketAddr) -> bool {
    TcpStream::connect(addr).is_ok()
}

/// Gives `member` the client addresses `fields`, such as `;;2281`.
async fn set_fields(dynamic: &mut DynamicEnsemble, client: &Client, member: usize, fields: &str) {
    let line = dynamic
        .ensemble
        .cluster()
        .server_line(member, "participant");
    let line = format!("{}{fields}", line.split_once(';').unwrap().0);
    let config = client.reconfig().joining(&line).await.unwrap().data;
    assert!(String::from_utf8_lossy(&config).contains(&format!("{line}\n")));
}

#[tokio::test]
async fn member_opens_moves_and_closes_its_ports_and_restarts_with_them() {
    let certificates = Certificates::generate();
    let settings = stores("ssl.", &certificates);
    let mut dynamic = DynamicEnsemble::start(&settings, None, &[Process; 3], 3).await;
    let client = dynamic.client.clone();
    let plaintext: SocketAddr = dynamic.ensemble.addr(2).parse().unwrap();
    let [first, second] = [(); 2].map(|()| reserve_loopback_port().unwrap());
    let (mut old_connection, _) = RawConnection::session(plaintext, 30_000).unwrap();

    set_fields(&mut dynamic, &client, 2, &format!(";{plaintext};{first}")).await;
    let secure = tls_client(first, &certificates, &certificates);
    let secure = secure.auth("digest", format!("super:{SUPER_PASSWORD}"));
    let secure = with_timeout(secure.connect()).await.unwrap();
    old_connection.ping();

    set_fields(&mut dynamic, &secure, 2, &format!(";;{second}")).await;
    old_connection.expect_closed();
    assert!(!is_open(plaintext) && !is_open(first));
    // A write is logged after the files, so they are complete once it commits.
    secure.set_data("/", "").await.unwrap();
    assert_eq!(secure.health().reconnects, 0);

    dynamic.ensemble.kill(2).await;
    dynamic.ensemble.start_member(2, Process).await;
    let restarted = tls_client(second, &certificates, &certificates).connect();
    with_timeout(restarted).await.unwrap();
    assert!(!is_open(plaintext));
}

#[tokio::test]
async fn member_without_a_key_keeps_serving_when_it_gets_a_secure_address() {
    let mut dynamic = DynamicEnsemble::start("", None, &[Process], 1).await;
    let client = dynamic.client.clone();
    let (plaintext, secure) = (dynamic.ensemble.addr(0), reserve_loopback_port().unwrap());
    set_fields(&mut dynamic, &client, 0, &format!(";{plaintext};{secure}")).await;
    let has_logged = || dynamic.ensemble.log(0).contains("without TLS settings");
    wait_for("the member reports the port", has_logged).await;
    dynamic.restart_all().await;
    assert!(!is_open(secure));
}

#[tokio::test]
async fn tls_client_follows_the_secure_addresses() {
    let mut ensemble = ensemble_builder().tls().start().await.unwrap();
    let vars = ensemble.member(0).unwrap().client_env();
    let config = zk_client::ClientConfig::default().with_vars(vars).unwrap();
    let client = config.builder().unwrap().follow_ensemble();
    let client = client.connect().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    wait_for("the client knows all members", || client.hosts().len() == 3).await;
    ensemble.kill(0).await;
    with_timeout(guard.verify().into_future()).await.unwrap();
}

#[tokio::test]
async fn tls_client_keeps_its_list_and_warns_once_without_secure_addresses() {
    let (log, _guard) = LogCapture::start(Level::DEBUG);
    let (certificates, secure) = (Certificates::generate(), reserve_loopback_port().unwrap());
    let settings = stores("ssl.", &certificates) + &format!("secureClientPort={}", secure.port());
    let mut dynamic = DynamicEnsemble::start(&settings, None, &[Process], 1).await;
    let client = tls_client(secure, &certificates, &certificates).follow_ensemble();
    let client = client.connect().await.unwrap();
    let count = |text| log.lines_with(text).len();
    wait_for("the client warns", || count("despite follow_ensemble") == 1).await;
    dynamic.change(&[], "participant", &[]).await;
    let has_read_again = || count("no usable client addresses") > 0;
    wait_for("the client reads the next configuration", has_read_again).await;
    assert_eq!(count("despite follow_ensemble"), 1);
    let hosts: Vec<_> = client.hosts().iter().map(Host::to_string).collect();
    assert_eq!(hosts, [secure.to_string()]);
}

#[tokio::test]
async fn server_trust_store_alone_decides_which_clients_connect() {
    let (shared, clients) = (Certificates::generate(), Certificates::generate());
    let secure = reserve_loopback_port().unwrap();
    let settings = format!(
        "{}secureClientPort={}\nssl.server.trustStore.location={}",
        stores("ssl.", &shared),
        secure.port(),
        config_path(clients.ca())
    );
    let dynamic = DynamicEnsemble::start(&settings, None, &[Process], 1).await;
    let trusted = tls_client(secure, &shared, &clients).connect();
    with_timeout(trusted).await.unwrap();
    let rejected = tls_client(secure, &shared, &shared).start().unwrap();
    let has_rejected = || dynamic.ensemble.log(0).contains("no trusted CA");
    wait_for("the server rejects the certificate", has_rejected).await;
    assert!(!rejected.state().is_connected());
}

#[tokio::test]
async fn members_connect_with_the_client_key_store_and_verify_with_the_server_trust_store() {
    let (incoming, outgoing) = (Certificates::generate(), Certificates::generate());
    let settings = format!(
        "sslQuorum=true\n{}ssl.quorum.server.trustStore.location={}\n\
         ssl.quorum.clientHostnameVerification=false",
        stores("ssl.quorum.", &incoming),
        config_path(outgoing.ca())
    );
    let mut ensemble = MixedEnsemble::prepare(&settings, None, 3, 0);
    // Member 2 falls back to the shared key store, which the others do not trust.
    for member in 0..3 {
        std::fs::write(ensemble.data_dir(member).join("initialize"), "").unwrap();
        if member < 2 {
            let options = &mut ensemble.cluster().members[member].options;
            let key_store = config_path(outgoing.client());
            options.put("ssl.quorum.client.keyStore.location", key_store);
        }
        ensemble.start_member(member, Process).await;
    }
    ensemble.wait_serving(0).await;
    ensemble.wait_serving(1).await;
    let has_rejected = async || ensemble.log(0).contains("no trusted CA").then_some(());
    eventually("member 0 rejects member 2", WAIT_TIMEOUT, has_rejected).await;
    assert!(
        ensemble
            .log(2)
            .contains("will reject this member's certificate")
    );
    assert!(
        !ensemble
            .log(0)
            .contains("will reject this member's certificate")
    );
}
