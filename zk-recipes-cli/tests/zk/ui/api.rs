//! Tests of the console's access control and of the data behind its views.

use serde_json::{Value, json};
use testkit::curator::{Curator, Queue, Recipe};
use testkit::options::Options;
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use zk_client::OpCode;
use zk_recipes::DistributedQueue;
use zk_recipes::barriers::DistributedDoubleBarrier;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_server_lite::ZkServer;

use super::{Console, http};
use crate::participants::{CURATOR_PREFIX, create_contender};
use crate::support::{Fixture, Process, zk};

/// Returns the path and kind of each recipe in a report.
fn kinds(report: &Value) -> Vec<(&str, &str)> {
    let recipes = report["recipes"].as_array().into_iter().flatten();
    let kinds = recipes.filter_map(|one| one["path"].as_str().zip(one["kind"].as_str()));
    kinds.collect()
}

#[test]
fn requests_need_token_loopback_host_and_same_origin() {
    let fixture = Fixture::start();
    let console = Console::start(&fixture, &[]);
    assert!(console.base.starts_with("http://127.0.0.1:"));
    let status = |path: &str, headers: &[(&str, &str)]| {
        let url = format!("{}{path}", console.base);
        http("GET", &url, headers, &Value::Null).0
    };
    let bearer = format!("Bearer {}", console.token);
    for route in [
        "status",
        "recipes",
        "ensemble",
        "node",
        "contender",
        "children",
        "search",
        "write",
        "demo",
    ] {
        assert_eq!(status(&format!("api/{route}"), &[]), 401, "{route}");
    }
    for wrong in [
        "Bearer ",
        &bearer[..bearer.len() - 1],
        &format!("{bearer}x"),
    ] {
        assert_eq!(status("api/status", &[("authorization", wrong)]), 401);
    }
    for (header, expected) in [
        (("origin", console.base.trim_end_matches('/')), 200),
        (("host", "localhost:9000"), 200),
        (("origin", "http://127.0.0.1:1"), 403),
        (("origin", "null"), 403),
        (("host", "attacker.example"), 403),
        (("host", "localhost.attacker.example:80"), 403),
    ] {
        for path in ["", "api/status"] {
            let headers = [("authorization", &*bearer), header];
            assert_eq!(status(path, &headers), expected, "{header:?}");
        }
    }

    let create = json!({ "op": "create", "path": "/a", "data": "" });
    assert_eq!(console.request("POST", "write", &create).0, 403);
    assert_eq!(fixture.zk(&["stat", "/a"]).status, 1);
    let kill = json!({ "action": "kill", "member": 0 });
    assert_eq!(console.request("POST", "demo", &kill).0, 403);
    console.process.signal("TERM");
    assert_eq!(console.process.finish().status, 0);
}

#[test]
fn writes_apply_only_to_the_version_that_was_read() {
    let fixture = Fixture::start();
    let console = Console::start(&fixture, &["--allow-writes"]);
    let write = |body: &Value| console.request("POST", "write", body).0;
    let create = json!({ "op": "create", "path": "/a", "data": "" });
    assert_eq!(write(&create), 204);
    let czxid = &console.get("node?path=/a")["stat"]["cZxid"];
    let change = |op: &str, version: i32| {
        write(
            &json!({ "op": op, "path": "/a", "data": "b2s=", "version": version, "czxid": czxid }),
        )
    };
    assert_eq!(change("set", -1), 422);
    assert_eq!(change("set", 0), 204);
    assert_eq!(fixture.zk_ok(&["get", "/a"]), "ok");
    assert_eq!([change("set", 0), change("delete", 0)], [412, 412]);
    assert_eq!(change("delete", 1), 204);
    // The new node is at version 0 again.
    assert_eq!(write(&create), 204);
    assert_eq!([change("set", 0), change("delete", 0)], [412, 412]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_write_says_whether_it_may_have_taken_effect() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a"]);
    let proxy = Proxy::start(fixture.addr);
    let command = zk(proxy.addr(), &["ui", "--port", "0", "--allow-writes"]);
    let console = Console::attach(Process::spawn(command));
    let czxid = &console.get("node?path=/a")["stat"]["cZxid"];
    let set = json!({ "op": "set", "path": "/a", "data": "b2s=", "version": 0, "czxid": czxid });
    let lost = "/a: the connection to ZooKeeper was lost";
    let changed = "/a: the node has changed since you opened it (BadVersion)";
    for (fault, error, is_unknown, data) in [
        (Some(OpCode::EXISTS), lost, false, ""),
        (Some(OpCode::SET_DATA), lost, true, "ok"),
        (None, changed, false, "ok"),
    ] {
        if let Some(op) = fault {
            proxy.disconnect_at_request(op, 1, RequestFate::Delivered);
        }
        let (_, reply) = console.request("POST", "write", &set);
        let expected = json!({ "error": error, "is_outcome_unknown": is_unknown });
        assert_eq!(reply, expected);
        wait_until("the console has reconnected", || {
            console.request("GET", "node?path=/a", &Value::Null).0 == 200
        });
        assert_eq!(fixture.zk_ok(&["get", "/a"]), data);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_server_is_reported_before_the_client_gives_up_on_it() {
    let fixture = Fixture::start();
    let proxy = Proxy::start(fixture.addr);
    let console = Console::attach(Process::spawn(zk(proxy.addr(), &["ui", "--port", "0"])));
    proxy.blackhole(true);
    console.wait_for("status", |status| status["state"] == "unresponsive");
    proxy.heal();
    console.wait_for("status", |status| status["state"] == "connected");
    assert_eq!(proxy.handshakes(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_that_outlasts_an_outage_does_not_replace_the_locks_with_errors() {
    const LOCKS: usize = 48;
    let fixture = Fixture::start();
    let client = fixture.client().await;
    for lock in 0..LOCKS {
        create_contender(&client, &format!("/{lock}/{CURATOR_PREFIX}lock-"), "").await;
    }
    let proxy = Proxy::start(fixture.addr);
    let mut command = zk(proxy.addr(), &["ui", "--port", "0"]);
    command.env("ZK_CONNECTION_TIMEOUT", "1s");
    let console = Console::attach(Process::spawn(command));
    let locks = |report: &Value| kinds(report).iter().filter(|it| it.1 == "mutex").count();
    let age_ms = |report: &Value| report["age_ms"].as_u64().unwrap();
    console.wait_for("recipes", |report| locks(report) == LOCKS);

    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::GET_CHILDREN2, 1, RequestFate::Delivered);
    let is_disconnected = |_: &Value| console.get("status")["state"] == "disconnected";
    let interrupted = console.wait_for("recipes", is_disconnected);
    // By then the refresh has given up on some locks, and not yet tried the others.
    let outage_end = age_ms(&interrupted) + 2_500;
    console.wait_for("recipes", |report| age_ms(report) > outage_end);
    proxy.heal();
    console.wait_for("recipes", |report| {
        assert_eq!(locks(report), LOCKS, "{report}");
        age_ms(report) < 2_000
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contender_is_named_and_revealed_among_its_siblings() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let prefix = format!("/a/{CURATOR_PREFIX}lock-");
    let mut names = Vec::new();
    for index in 0..60 {
        names.push(create_contender(&client, &prefix, &format!("worker-{index}")).await);
    }
    let console = Console::start(&fixture, &[]);
    for (index, holds, page) in [(0, true, 0), (49, false, 0), (50, false, 1)] {
        let name = &names[index];
        let label = format!("worker-{index}");
        assert_eq!(
            console.get(&format!("contender?path=/a/{name}")),
            json!({ "kind": "mutex", "recipe": "/a", "label": label, "holds": holds })
        );
        let listing = console.get(&format!("children?path=/a&reveal={name}"));
        assert_eq!(listing["page"], page);
    }
    assert_eq!(console.get("contender?path=/a"), Value::Null);
    let report = console.wait_for("recipes", Value::is_object);
    assert_eq!(report["recipes"][0]["rows"][59]["label"], "worker-59");
}

#[test]
fn denied_nodes_and_words_are_reported_and_digests_are_hidden() {
    let fixture = Fixture::with_options(Options::default().set("4lw.commands.whitelist", "srvr"));
    for (path, acl) in [
        ("/denied", "digest:bob:c2VjcmV0:cdrwa"),
        ("/shared", "digest:bob:c2VjcmV0:cdrwa,world:anyone:ra"),
    ] {
        fixture.zk_ok(&["create", path]);
        fixture.zk_ok(&["setAcl", path, acl]);
    }
    let console = Console::start(&fixture, &[]);
    assert_eq!(
        console.get("node?path=/shared")["acl"][0]["id"],
        "bob:<hidden>"
    );
    assert_eq!(console.get("node?path=/denied")["data"], Value::Null);
    let search = console.get("search?path=/&filter=SHAR");
    assert_eq!(search["paths"], json!(["/shared"]));
    assert_eq!(search["scan"]["denied"], 1);
    let report = console.wait_for("ensemble", Value::is_object);
    assert_eq!(report["servers"][0]["refused_words"], json!(["mntr"]));
    assert!(report["servers"][0]["zxid"].is_string(), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_and_four_letter_words_use_tls_and_sasl_settings() {
    let server = ZkServer::builder().tls().sasl_user("ada", "secret");
    let server = server.start().await.unwrap();
    let mut command = zk(server.addr().unwrap(), &["ui", "--port", "0"]);
    command.envs(server.client_env());
    command.envs([("ZK_SASL_USER", "ada"), ("ZK_SASL_PASSWORD", "secret")]);
    let console = Console::attach(Process::spawn(command));
    let report = console.wait_for("ensemble", Value::is_object);
    assert_eq!(report["servers"][0]["role"], "standalone", "{report}");

    let mut create = zk(
        server.addr().unwrap(),
        &["create", "/a", "ok", "sasl:ada:r"],
    );
    create.envs(server.client_env());
    assert!(create.output().unwrap().status.success());
    assert_eq!(console.get("node?path=/a")["data"], "b2s=");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recipes_are_found_without_naming_their_paths() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let queue: DistributedQueue = DistributedQueue::new(&client, "/app/jobs").unwrap();
    queue.put_all(["a", "b", "c"]).await.unwrap();
    let mut consumer = queue.consume();
    let poison = consumer.next().await.unwrap().unwrap();
    poison.dead_letter().await.unwrap();
    let _claimed = consumer.next().await.unwrap().unwrap();
    let barrier = DistributedDoubleBarrier::new(&client, "/app/rounds", 1).unwrap();
    let _member = barrier.enter().await.unwrap();
    let instance = ServiceInstance::builder("web").address("10.0.0.1").port(80);
    let discovery = ServiceDiscovery::new(&client, "/services").unwrap();
    let registration = discovery.register(instance.build()).unwrap();
    registration.wait_created().await.unwrap();

    let console = Console::start(&fixture, &["--barrier", "/gate"]);
    let report = console.wait_for("recipes", Value::is_object);
    let expected = [
        ("/app/jobs", "queue"),
        ("/app/rounds", "double barrier"),
        ("/gate", "barrier"),
        ("/services/web", "service"),
    ];
    assert_eq!(kinds(&report), expected);
    let recipes = &report["recipes"];
    assert_eq!([&recipes[0]["depth"], &recipes[0]["dead_letters"]], [2, 1]);
    assert!(recipes[0]["claimed"].as_u64() >= Some(1), "{report}");
    assert_eq!(recipes[1]["count"], 1);
    assert_eq!(recipes[3]["rows"][0]["label"], "10.0.0.1:80");
    assert_eq!(recipes[2]["is_set"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn curator_recipes_are_found() {
    let fixture = Fixture::start();
    let java = Curator::shared().unwrap().connect(fixture.addr).await;
    for (recipe, path) in [
        (Recipe::DoubleBarrier(1), "/j/barrier"),
        (Recipe::LeaderLatch, "/j/latch"),
        (Recipe::Mutex, "/j/mutex"),
        (Recipe::ReadLock, "/j/rw"),
        (Recipe::Semaphore(2), "/j/semaphore"),
    ] {
        let held = java.acquire(recipe, path, WAIT_TIMEOUT).await;
        held.expect("there is no other contender");
    }
    java.put(Queue::Priority(3), "/j/todo", &["a"]).await;
    java.put(Queue::Priority(5), "/j/todo", &["b"]).await;

    let console = Console::start(&fixture, &[]);
    let report = console.wait_for("recipes", Value::is_object);
    let expected = [
        ("/j/barrier", "double barrier"),
        ("/j/latch", "leader latch"),
        ("/j/mutex", "mutex"),
        ("/j/rw", "read-write lock"),
        ("/j/semaphore", "semaphore"),
        ("/j/todo", "queue"),
    ];
    assert_eq!(kinds(&report), expected);
    assert_eq!(report["recipes"][5]["depth"], 2);
    let leader = &report["recipes"][1]["rows"][0];
    assert_eq!(leader["label"], java.name());
    assert_eq!(leader["session"], java.session().await.0.to_string());
}
