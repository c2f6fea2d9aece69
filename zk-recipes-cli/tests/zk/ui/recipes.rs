//! Tests that the console and `zk explain` describe large trees and other clients correctly.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};
use testkit::curator::{Curator, Recipe};
use testkit::python;
use testkit::wait::WAIT_TIMEOUT;

use super::Console;
use crate::participants::{CURATOR_PREFIX, create_contender, create_unreadable_contender};
use crate::support::{Fixture, Process, assert_contains};

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn complete_report(fixture: &Fixture) -> Value {
    let console = Console::start(fixture, &[]);
    console.wait_for("recipes", |report| report["scan"]["is_complete"] == true)
}

/// Returns the sorted labels of the holders at `path`, on which the console and `zk` must agree.
fn holders(fixture: &Fixture, report: &Value, path: &str) -> Vec<String> {
    let recipes = elements(&report["recipes"]).filter(|recipe| recipe["path"] == path);
    let rows = recipes.flat_map(|recipe| elements(&recipe["rows"]));
    let labels = rows.filter(|row| row["holds"] == true);
    let mut labels: Vec<_> = labels.filter_map(|row| row["label"].as_str()).collect();
    let listing = fixture.zk_ok(&["participants", path]);
    let rows = listing.lines().filter(|row| row.starts_with("holds"));
    let listed: Vec<_> = rows.filter_map(|row| row.split('\t').nth(2)).collect();
    assert_eq!(labels, listed, "{path}");
    labels.sort_unstable();
    labels.into_iter().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlock_is_found_among_thousands_of_unrelated_nodes() {
    let fixture = Fixture::start();
    let (ada, bob) = (fixture.client().await, fixture.client().await);
    for data in 0..6 {
        let mut multi = ada.multi();
        multi.create(format!("/data{data}"), "");
        for topic in 0..10 {
            multi.create(format!("/data{data}/t{topic}"), "");
            for partition in 0..100 {
                multi.create(format!("/data{data}/t{topic}/p{partition}"), "");
            }
        }
        multi.commit().await.unwrap();
    }
    for (client, lock) in [
        (&ada, "orders"),
        (&bob, "stock"),
        (&ada, "stock"),
        (&bob, "orders"),
    ] {
        let prefix = format!("/prod/shop/locks/{lock}/{CURATOR_PREFIX}lock-");
        create_contender(client, &prefix, "").await;
    }
    let text = fixture.run_ok("explain /prod/shop/locks/orders");
    assert_contains(&text, "possible deadlock");

    let console = Console::start(&fixture, &[]);
    let report = console.wait_for("recipes", Value::is_object);
    assert_eq!(report["deadlocks"][0]["count"], 2, "{report}");
    let route = "search?path=/&filter=stock";
    assert_eq!(console.get(route)["scan"]["is_complete"], false);
    let is_complete = |reply: &Value| reply["scan"]["is_complete"] == true;
    assert!(console.wait_for("recipes", is_complete)["scan"]["nodes"].as_u64() > Some(6_000));
    let search = console.wait_for(route, is_complete);
    assert_eq!(search["paths"], json!(["/prod/shop/locks/stock"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_owner_data_is_not_read_for_every_contender() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for data in [
        "x".repeat(1_000_000),
        "y".repeat(1_000_000),
        "ada".to_owned(),
    ] {
        create_contender(&client, &format!("/a/{CURATOR_PREFIX}__READ__"), &data).await;
    }
    let report = complete_report(&fixture);
    let rows = elements(&report["recipes"][0]["rows"]);
    let labels: Vec<_> = rows.map(|row| &row["label"]).collect();
    assert_eq!(
        labels,
        [&("x".repeat(200) + "…"), "1000000 bytes, not read", "ada"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_depth_counts_only_items() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for name in ["queue-0000000001", "settings", "x-lock-0000000002"] {
        let create = client.create(format!("/jobs/{name}"), "");
        create.with_parents().await.unwrap();
    }
    let recipes = &complete_report(&fixture)["recipes"];
    assert_eq!(recipes[0]["kind"], "mutex");
    assert_eq!(recipes[1]["depth"], 1);
}

/// Starts kazoo's recipes, and prints who holds each of them according to kazoo.
const KAZOO_SCRIPT: &str = r#"
import json, sys, threading, time
from kazoo.client import KazooClient
clients = {name: KazooClient(hosts=sys.argv[1]) for name in ("ada", "bob", "eve")}
for client in clients.values():
    client.start()
ada, bob, eve = clients.values()
holders = {}
def background(work):
    threading.Thread(target=work, daemon=True).start()
def wait_until(condition):
    while not condition():
        time.sleep(0.005)
def children(path):
    return len(ada.get_children(path)) if ada.exists(path) else 0
def contend(name, recipe, path, holds, **options):
    lock = getattr(clients[name], recipe)(path, name, **options)
    held = holders.setdefault(path, [])
    queue = path + "-__lock__" if recipe == "Semaphore" else path
    before = children(queue)
    if recipe == "Election":
        background(lambda: lock.run(lambda: (held.append(name), threading.Event().wait())))
    else:
        background(lambda: (lock.acquire(), held.append(name)))
    wait_until(lambda: name in held if holds else children(queue) > before)
contend("ada", "Semaphore", "/one", True)
contend("bob", "Semaphore", "/one", False)
for name in clients:
    contend(name, "Semaphore", "/two", name != "eve", max_leases=2)
contend("eve", "Lock", "/mixed", False, extra_lock_patterns=["-lock-"])
contend("ada", "ReadLock", "/rw", True)
contend("bob", "ReadLock", "/rw", True)
contend("eve", "WriteLock", "/rw", False)
contend("ada", "Election", "/e1", True)
contend("bob", "Election", "/e2", True)
contend("bob", "Election", "/e1", False)
contend("ada", "Election", "/e2", False)
for item in (b"a", b"b"):
    ada.Queue("/queue").put(item)
    ada.LockingQueue("/work").put(item)
bob.LockingQueue("/work").get()
ada.Party("/party", "ada").join()
background(ada.DoubleBarrier("/barrier", 2).enter)
wait_until(lambda: children("/barrier"))
print("ready", flush=True)
input()
print(json.dumps(holders), flush=True)
input()
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kazoo and Curator"]
async fn holders_match_those_of_kazoo_and_curator() {
    let fixture = Fixture::start();
    let curator = Curator::shared().unwrap();
    let (java, other) = (
        curator.connect(fixture.addr).await,
        curator.connect(fixture.addr).await,
    );
    for (recipe, path) in [
        (Recipe::Mutex, "/mixed"),
        (Recipe::WriteLock, "/downgraded"),
        (Recipe::ReadLock, "/downgraded"),
        (Recipe::MultiLock, "/m1,/m2"),
        (Recipe::Semaphore(1), "/leased"),
    ] {
        assert!(java.acquire(recipe, path, WAIT_TIMEOUT).await.is_some());
    }
    // Curator keeps waiting after the future is dropped.
    let waiting = other.acquire(Recipe::Semaphore(1), "/leased", 10 * WAIT_TIMEOUT);
    assert!(futures_util::FutureExt::now_or_never(waiting).is_none());
    fixture.wait_for_participants("/leased", 2);
    let mut kazoo = Command::new(python::with_kazoo().unwrap());
    kazoo.args(["-c", KAZOO_SCRIPT, &fixture.addr.to_string()]);
    let mut kazoo = Process::spawn(kazoo);
    kazoo.expect_line("ready");

    let report = complete_report(&fixture);
    kazoo.write_stdin(b"\n");
    let truth: Value = serde_json::from_str(&kazoo.read_line()).unwrap();
    for path in ["/one", "/two", "/rw", "/e1", "/e2"] {
        assert_eq!(
            json!(holders(&fixture, &report, path)),
            truth[path],
            "{path}"
        );
    }
    assert_eq!(truth["/mixed"], json!([]));
    let at = |path: &'static str| elements(&report["recipes"]).filter(move |it| it["path"] == path);
    let session = java.session().await.0.to_string();
    for (path, count) in [
        ("/mixed", 1),
        ("/downgraded", 2),
        ("/m1", 1),
        ("/m2", 1),
        ("/leased", 1),
    ] {
        let rows = at(path).flat_map(|recipe| elements(&recipe["rows"]));
        let sessions = rows
            .filter(|row| row["holds"] == true)
            .map(|row| &row["session"]);
        assert_eq!(
            sessions.collect::<Vec<_>>(),
            vec![&session; count],
            "{path}"
        );
    }
    let figures = |path| {
        at(path)
            .map(|it| json!([it["depth"], it["claimed"]]))
            .collect::<Value>()
    };
    assert_eq!(figures("/queue"), json!([[2, null]]));
    assert_eq!(figures("/work"), json!([[2, 1]]));
    let barrier = at("/barrier").map(|it| json!([it["count"], it["is_open"]]));
    assert_eq!(barrier.collect::<Value>(), json!([[1, false]]));
    // Neither auxiliary nodes nor the party pass for another recipe.
    assert_eq!(elements(&report["recipes"]).count(), 14, "{report}");
    assert_eq!(report["deadlocks"], json!([]));
    assert_eq!(elements(&report["uncertain_cycles"]).count(), 1);
    let text = fixture.run_ok("explain /e1");
    assert!(
        text.contains("uncertain cycle") && !text.contains("deadlock"),
        "{text}"
    );
    assert_contains(
        &fixture.run_ok("explain /one-__lock__"),
        "/one: kazoo semaphore",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_and_group_are_one_recipe_each() {
    let fixture = Fixture::start();
    let _recipes = crate::jobs::start_recipes(&fixture).await;
    let report = complete_report(&fixture);
    let kinds = Vec::from_iter(elements(&report["recipes"]).map(|recipe| &recipe["kind"]));
    assert_eq!(kinds, ["partitioned group", "scheduled job"]);
}

#[test]
fn healthy_applications_of_the_demo_cannot_form_a_cycle() {
    let console = Console::start(&Fixture::start(), &["--demo"]);
    let sessions = |report: &Value, path: &str| -> BTreeSet<String> {
        let recipes = elements(&report["recipes"]).filter(|recipe| recipe["path"] == path);
        let rows = recipes.flat_map(|recipe| elements(&recipe["rows"]));
        rows.map(|row| row["session"].to_string()).collect()
    };
    let locks = ["/locks/catalog", "/locks/report", "/semaphores/gpus"];
    let report = console.wait_for("recipes", |report| {
        locks.iter().all(|lock| sessions(report, lock).len() == 3)
    });
    // A session that contends for two of them would form a cycle now and then.
    let all = locks.iter().flat_map(|lock| sessions(&report, lock));
    assert_eq!(all.collect::<BTreeSet<_>>().len(), 9, "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for a second scan of 6,000 nodes"]
async fn unreadable_path_stays_in_the_report_during_the_next_scan() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let mut multi = client.multi();
    multi.create("/data", "");
    for index in 0..6_000 {
        multi.create(format!("/data/n{index}"), "");
    }
    multi.commit().await.unwrap();
    create_unreadable_contender(&client, "/data/z/secret-").await;
    let console = Console::start(&fixture, &[]);
    let report = console.wait_for("recipes", |report| {
        report["scan"]["previous_nodes"].is_number() && report["scan"]["is_finished"] == false
    });
    let paths = &report["scan"]["denied_paths"];
    assert_eq!(*paths, json!(["/data/z/secret-0000000000"]));
}
