//! Compares the cost of a join and a leave with kazoo's `SetPartitioner`.
//!
//! The figures in `docs/recipes/partitions.md` come from a run with `ZK_TEST_FULL` and
//! `--nocapture`.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::proxy::Proxy;
use testkit::{python, scaled};
use tests::partition_owners::{Owners, names};
use tests::recipe_fixture::stable_request_count;
use tests::server::{Connect as _, TestServer};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;
use zk_client::OpCode;
use zk_recipes::partitions::Partitioner;

/// The session timeout, which the script uses too.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Cost {
    restarted: usize,
    requests: usize,
}

fn report(step: &str, restarted: usize, elapsed: Duration, proxy: &Proxy) -> Cost {
    let mut requests = proxy.requests();
    // `stable_request_count` sends `getACL`.
    requests.retain(|op| ![OpCode::PING, OpCode::GET_ACL].contains(op));
    proxy.clear_requests();
    let requests = requests.len();
    println!("{step}: {restarted} restarted, {requests} requests, {elapsed:.2?}");
    Cost {
        restarted,
        requests,
    }
}

async fn kazoo(proxy: Proxy, partitions: usize, members: usize) -> Vec<Cost> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_partitioner.py");
    let mut child = Command::new(python::with_kazoo().unwrap())
        .arg(script)
        .arg(proxy.addr().to_string())
        .args([partitions, members].map(|count| count.to_string()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let (mut stdin, mut costs) = (child.stdin.take().unwrap(), Vec::new());
    for step in ["start", "join", "leave"] {
        let started = Instant::now();
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap();
        let line = line.unwrap().expect("the script should not fail");
        let (restarted, moved) = line.split_once(' ').unwrap();
        let (step, restarted) = (format!("kazoo {step} ({moved} moved)"), restarted.parse());
        costs.push(report(&step, restarted.unwrap(), started.elapsed(), &proxy));
        stdin.write_all(b"\n").await.unwrap();
    }
    assert!(child.wait().await.unwrap().success());
    costs
}

async fn ours(proxy: Proxy, partitions: usize, count: usize) -> Vec<Cost> {
    let (owners, mut clients) = (Owners::default(), Vec::new());
    for _ in 0..=count {
        clients.push(proxy.client(TIMEOUT).await);
    }
    let join = |id: usize| {
        let builder = Partitioner::builder(&clients[id], "/ours", names(partitions));
        owners.join(id, builder)
    };
    let (mut members, mut costs) = (Vec::new(), Vec::new());
    for step in ["start", "join", "leave"] {
        let (starts, started) = (owners.starts(), Instant::now());
        match step {
            "start" => members.extend((0..count).map(join)),
            "join" => members.push(join(count)),
            _ => members.remove(count).shutdown().await.unwrap(),
        }
        owners.settle(partitions, 0..members.len()).await;
        let elapsed = started.elapsed();
        stable_request_count(&clients[0], &proxy).await;
        costs.push(report(step, owners.starts() - starts, elapsed, &proxy));
    }
    costs
}

#[tokio::test]
#[ignore = "needs kazoo"]
async fn rebalancing_costs_less_than_with_kazoo() {
    let (partitions, members) = (scaled(100, 1_000), scaled(9, 50));
    let server = TestServer::real(Options::default()).await;
    let kazoo = kazoo(server.proxy(), partitions, members).await;
    let ours = ours(server.proxy(), partitions, members).await;
    for (kazoo, ours) in kazoo.iter().zip(&ours).skip(1) {
        assert_eq!(kazoo.restarted, partitions);
        assert_eq!(ours.restarted, partitions / (members + 1));
        assert!(ours.requests < kazoo.requests, "{ours:?}, {kazoo:?}");
    }
}
