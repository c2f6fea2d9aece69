//! Tests of the server's Prometheus metrics and of the alert rules in `deploy/prometheus`.

use std::assert_matches;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use system::mixed::{Kind, MixedEnsemble};
use testkit::ports::reserve_loopback_port;
use testkit::raw::four_letter;
use testkit::wait::{blocking, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use zk_client::Client;

const RULES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus");
const TIMEOUT: Duration = Duration::from_secs(90);

/// The metrics that the alert rules in Apache ZooKeeper's monitoring guide use.
const APACHE_ALERT_METRICS: &str = "znode_count num_alive_connections approximate_data_size \
    watch_count open_file_descriptor_count avg_latency election_time_count fsynctime_sum \
    snapshottime_sum";

/// Starts three members. Returns them with their `/metrics` addresses and the leader's index.
async fn start_ensemble(kind: Kind) -> (MixedEnsemble, [SocketAddr; 3], usize) {
    let settings = "metricsProvider.httpHost=127.0.0.1\n\
        metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider";
    let mut ensemble = MixedEnsemble::prepare(settings, None, 3, 0);
    let addrs = [(); 3].map(|()| reserve_loopback_port().unwrap());
    for (member, addr) in addrs.iter().enumerate() {
        let options = &mut ensemble.cluster().members[member].options;
        *options = options.clone().set("metricsProvider.httpPort", addr.port());
        std::fs::write(ensemble.data_dir(member).join("initialize"), "").unwrap();
        ensemble.start_member(member, kind).await;
    }
    let leader = ensemble.wait_all_serving().await;
    (ensemble, addrs, leader)
}

async fn write_nodes(ensemble: &MixedEnsemble, member: usize, prefix: &str) {
    let client = Client::connect(ensemble.addr(member)).await.unwrap();
    for index in 0..10 {
        client
            .create(format!("/{prefix}{index}"), "")
            .await
            .unwrap();
    }
    client.close().await.unwrap();
}

async fn scrape(addr: SocketAddr) -> String {
    let (mut stream, mut reply) = (TcpStream::connect(addr).await.unwrap(), String::new());
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {addr}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut reply).await.unwrap();
    let (head, body) = reply.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(" 200 "), "{reply}");
    body.to_owned()
}

/// Returns the value of the first series with this name, whatever its labels.
fn value_of(text: &str, name: &str) -> Option<f64> {
    let line = text
        .lines()
        .find(|line| line.split([' ', '{']).next() == Some(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

async fn promtool(args: &[&str], stdin: Stdio) -> Output {
    let mut command = Command::new("promtool");
    command.args(args).current_dir(RULES_DIR).stdin(stdin);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().expect("promtool should be installed");
    child.wait_with_output().await.unwrap()
}

struct Prometheus {
    url: String,
    _process: Child,
}

impl Prometheus {
    fn start(dir: &Path, targets: [SocketAddr; 3]) -> Self {
        let targets = targets.map(|addr| addr.to_string());
        let config = format!(
            "global: {{scrape_interval: 500ms, evaluation_interval: 500ms}}\n\
             rule_files: ['{RULES_DIR}/alerts.yml']\n\
             scrape_configs: [{{job_name: zookeeper, static_configs: [{{targets: {targets:?}}}]}}]"
        );
        std::fs::write(dir.join("prometheus.yml"), config).unwrap();
        let addr = reserve_loopback_port().unwrap();
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args(["--log.level=error", &format!("--web.listen-address={addr}")])
            .current_dir(dir)
            .kill_on_drop(true)
            .spawn();
        Self {
            url: format!("http://{addr}"),
            _process: process.expect("Prometheus should be installed"),
        }
    }

    /// Waits until `query` has a result.
    async fn wait_for(&self, query: &str) {
        eventually(query, TIMEOUT, async || {
            let output = promtool(&["query", "instant", &self.url, query], Stdio::null()).await;
            String::from_utf8_lossy(&output.stdout)
                .contains("=>")
                .then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn leader_exports_alert_metrics_and_keeps_totals_across_srst() {
    let (ensemble, addrs, leader) = start_ensemble(Kind::Ours).await;
    write_nodes(&ensemble, leader, "a").await;
    let before = scrape(addrs[leader]).await;
    let rules = std::fs::read_to_string(format!("{RULES_DIR}/alerts.yml")).unwrap();
    // Every metric in a rule has a job selector.
    let (selectors, _) = rules.rsplit_once("{job").unwrap();
    let names = selectors
        .split("{job")
        .filter_map(|text| text.rsplit([' ', '(']).next());
    for name in names.chain(APACHE_ALERT_METRICS.split(' ')) {
        assert!(
            name == "up" || value_of(&before, name).is_some(),
            "{name} is not in:\n{before}"
        );
    }

    let addr = ensemble.addr(leader).parse().unwrap();
    let mntr = blocking(move || four_letter(addr, "srst").and_then(|_| four_letter(addr, "mntr")));
    assert!(mntr.await.unwrap().contains("zk_commit_count\t0\n"));
    let after = scrape(addrs[leader]).await;
    for name in [
        "commit_count",
        "looking_count",
        "updatelatency_count",
        "updatelatency_sum",
    ] {
        assert!(value_of(&before, name) > Some(0.0), "{name}");
        assert_eq!(value_of(&after, name), value_of(&before, name), "{name}");
    }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn alert_rules_pass_their_unit_tests() {
    let output = promtool(&["test", "rules", "alerts.test.yml"], Stdio::null()).await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn prometheus_scrapes_through_leader_kill_and_quorum_loss() {
    let (mut ensemble, addrs, old_leader) = start_ensemble(Kind::Process).await;
    let dir = tempfile::tempdir().unwrap();
    let prometheus = Prometheus::start(dir.path(), addrs);
    write_nodes(&ensemble, old_leader, "a").await;

    let path = dir.path().join("metrics.txt");
    let mut file = std::fs::File::create(&path).unwrap();
    file.write_all(scrape(addrs[old_leader]).await.as_bytes())
        .unwrap();
    let check = promtool(
        &["check", "metrics"],
        std::fs::File::open(path).unwrap().into(),
    )
    .await;
    // Status 3 reports naming conventions, which Apache ZooKeeper's names do not follow.
    assert_matches!(check.status.code(), Some(0 | 3), "{check:?}");

    let is_healthy = "sum(up) == 3 and max(synced_followers) == 2 and max(commit_count) >= 10";
    prometheus.wait_for(is_healthy).await;
    prometheus
        .wait_for("absent(ALERTS{severity='critical'})")
        .await;

    ensemble.kill(old_leader).await;
    let leader = ensemble.wait_all_serving().await;
    write_nodes(&ensemble, leader, "b").await;
    let instance = format!("instance='{}'", addrs[leader]);
    for query in [
        &format!("server_state{{{instance}, state='leader'}}"),
        &format!("increase(commit_count{{{instance}}}[5m]) >= 10"),
        &format!("updatelatency{{{instance}, quantile='0.99'}} > 0"),
        "count(increase(election_time_count[5m]) > 0) >= 2",
        "ALERTS{alertname='ZooKeeperMemberDown'}",
        "ALERTS{alertname='ZooKeeperNoRedundancy'}",
    ] {
        prometheus.wait_for(query).await;
    }

    ensemble.kill(leader).await;
    for query in [
        "sum(up) == 1 and count(server_state{state='looking'}) == 1",
        "ALERTS{alertname='ZooKeeperNoLeader'}",
        "sum(resets(looking_count[5m]) + resets(fsynctime_count[5m])) == 0",
    ] {
        prometheus.wait_for(query).await;
    }
}
