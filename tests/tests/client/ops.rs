//! Tests of the results of every operation, without faults.

use std::time::Duration;

use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::server::TestServer;
use zk_client::{
    Acl, Client, CreateMode, ErrorCode, EventKind, Outcome, SessionId, WatcherType, zpath,
};

use crate::support::{assert_code, assert_fires, assert_next, create_all, create_ephemeral};

const TTL: Duration = Duration::from_secs(60);

/// Returns a client, and a view of it in a namespace, which must be transparent to every operation.
///
/// A real server is shared, so each test must use its own top-level node.
async fn clients() -> (TestServer, [Client; 2]) {
    let server = RecipeFixture::new("ops").await.server;
    let client = server.client(LONG_SESSION).await;
    let view = client.with_namespace("/ops/view").unwrap();
    client.ensure_namespace().await.unwrap();
    view.ensure_namespace().await.unwrap();
    (server, [client, view])
}

#[tokio::test]
async fn create_supports_every_mode() {
    let modes = [
        CreateMode::Persistent,
        CreateMode::Ephemeral,
        CreateMode::PersistentSequential,
        CreateMode::EphemeralSequential,
        CreateMode::Container,
        CreateMode::PersistentWithTtl,
        CreateMode::PersistentSequentialWithTtl,
    ];
    let (_server, clients) = clients().await;
    for client in clients {
        let mut ephemerals = Vec::new();
        for (number, mode) in modes.into_iter().enumerate() {
            let mut path = format!("/modes/{mode:?}-");
            let mut create = client.create(path.clone(), "x").mode(mode);
            if mode.is_ttl() {
                create = create.ttl(TTL);
            }
            let created = create.with_container_parents().await.unwrap();
            if mode.is_sequential() {
                path.push_str(&format!("{number:010}"));
            }
            assert_eq!(created.path.as_str(), path);
            assert_eq!(created.zxid, created.stat.czxid, "{mode:?}");
            let node = client.get_data(&created.path).await.unwrap();
            assert_eq!((node.stat, &node.data[..]), (created.stat, &b"x"[..]));
            if mode.is_ephemeral() {
                assert_eq!(node.stat.ephemeral_owner, client.session_id());
                ephemerals.push(created.path);
            } else {
                assert_eq!(node.stat.ephemeral_owner, SessionId(0), "{mode:?}");
            }
        }
        let mut listed = client.get_ephemerals("/modes").await.unwrap();
        listed.sort();
        assert_eq!(listed, ephemerals);
        assert_eq!(client.get_all_children_number("/modes").await.unwrap(), 7);
    }
}

#[tokio::test]
async fn sequence_is_only_what_the_server_appended() {
    let (_server, clients) = clients().await;
    for client in clients {
        let plain = client.create("/n-0000000007", "").await.unwrap();
        assert_eq!(plain.sequence(), None);
        let mode = CreateMode::PersistentSequential;
        for (first, name) in [(0, ""), (3, "-"), (6, "99")] {
            let path = format!("{}/{name}", plain.path);
            let create = || client.create(&path, "").mode(mode);
            assert_eq!(create().await.unwrap().sequence(), Some(first));
            let protected = create().protected().await.unwrap();
            assert_eq!(protected.sequence(), Some(first + 1));
            let mut multi = client.multi();
            let handle = multi.create(&path, "").mode(mode).handle();
            let results = multi.commit().await.unwrap();
            assert_eq!(results[handle].sequence(), Some(first + 2));
        }
    }
}

#[tokio::test]
async fn protected_node_name_matches_curator_format() {
    let (_server, clients) = clients().await;
    for client in clients {
        let create = client.create("/locks/lock-", "").with_container_parents();
        let create = create.mode(CreateMode::EphemeralSequential);
        let path = create.protected().await.unwrap().path;
        let name = path.name().unwrap();
        let id = zk_client::__private::protected::id(name).unwrap();
        assert_eq!(path.as_str(), format!("/locks/_c_{id}-lock-0000000000"));
        assert_eq!(
            zk_client::__private::protected::normalize(name),
            "lock-0000000000"
        );
        client.delete(&path).guaranteed().await.unwrap();
    }
}

#[tokio::test]
async fn reads_return_written_data() {
    let (_server, clients) = clients().await;
    for client in clients {
        assert_eq!(client.exists("/w").await.unwrap(), None);
        create_all(&client, &["/w", "/w/child"]).await;
        let stat = client.set_data("/w", "1").version(0).await.unwrap();
        assert_eq!(stat.version, 1);
        let stale = client.set_data("/w", "2").version(0).await;
        assert_code(stale, ErrorCode::BAD_VERSION, Outcome::NotDone);
        client.sync("/w").await.unwrap();
        let node = client.get_data(zpath!("/w")).await.unwrap();
        assert_eq!((&node.data[..], node.stat), (&b"1"[..], stat));
        assert_eq!(client.exists(String::from("/w")).await.unwrap(), Some(stat));
        let children = client.get_children("/w").await.unwrap();
        assert!(children.names == ["child"] && children.stat == stat);

        let acl = vec![Acl::read_unsafe()];
        let stat = client.set_acl("/w", acl.clone()).version(0).await.unwrap();
        let list = client.get_acl("/w").await.unwrap();
        assert_eq!((list.acl, list.stat.aversion), (acl, stat.aversion));
    }
}

#[tokio::test]
async fn identities_and_configuration_can_be_read() {
    let (server, clients) = clients().await;
    for client in clients {
        if !server.kind().is_apache_before([3, 7, 0]) {
            let identities = client.who_am_i().await.unwrap();
            let has_ip = identities.iter().any(|identity| identity.scheme == "ip");
            assert!(has_ip, "{identities:?}");
        }
        client.get_config().await.unwrap();
        let error = client.reconfig().leaving("9").await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::RECONFIG_DISABLED));
    }
}

#[tokio::test]
async fn multi_returns_typed_result_for_each_handle() {
    let (server, clients) = clients().await;
    for client in clients {
        client.create("/m", "").await.unwrap();
        let mut multi = client.multi();
        multi.check("/m").version(0);
        let plain = multi.create("/m/n-", "");
        let plain = plain.mode(CreateMode::PersistentSequential).handle();
        let container = multi.create("/m/c", "").mode(CreateMode::Container);
        let container = container.acl(vec![Acl::read_unsafe()]).handle();
        let with_ttl = multi.create("/m/t", "").mode(CreateMode::PersistentWithTtl);
        let with_ttl = with_ttl.ttl(TTL).handle();
        let set = multi.set_data("/m", "x").version(0).handle();
        let deleted = multi.delete("/m/c").handle();
        let results = multi.commit().await.unwrap();
        assert_eq!(results.len(), 6);
        assert_eq!(results[plain].path.as_str(), "/m/n-0000000000");
        // Apache ZooKeeper before 3.9 returns no stat for a plain create in a multi.
        let is_old = server.kind().is_apache_before([3, 9, 0]);
        assert_eq!(results[plain].stat.is_none(), is_old);
        assert_eq!(results[container].stat.unwrap().czxid, results.zxid());
        assert!(results[with_ttl].stat.is_some());
        assert_eq!(results[set].version, 1);
        assert_eq!(results[set].mzxid, results.zxid());
        assert!(results.get(deleted).is_some());
        let foreign = client.multi().delete("/m").handle();
        assert!(results.get(foreign).is_none());
        assert!(client.multi().commit().await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn failed_multi_changes_nothing_and_reports_which_operation_failed() {
    let (_server, clients) = clients().await;
    for client in clients {
        client.create("/f", "").await.unwrap();
        for (path, code) in [("/f", ErrorCode::BAD_VERSION), ("/f/x", ErrorCode::NO_NODE)] {
            let mut multi = client.multi();
            multi.create("/f/a", "");
            let failing = multi.check(path).version(7).handle();
            multi.create("/f/b", "");
            let error = multi.commit().await.unwrap_err();
            let foreign = client.multi().delete("/f").handle();
            assert!(error.is_caused_by(failing) && !error.is_caused_by(foreign));
            assert_eq!((error.failed_index(), error.code()), (Some(1), Some(code)));
            let codes = [ErrorCode::OK, code, ErrorCode::RUNTIME_INCONSISTENCY];
            assert_eq!(error.codes(), codes);
            assert!(std::error::Error::source(&error).is_none());
            assert!(client.get_children("/f").await.unwrap().names.is_empty());
        }
    }
}

#[tokio::test]
async fn multi_read_returns_other_results_when_one_read_fails() {
    let (_server, clients) = clients().await;
    for client in clients {
        client.create("/r/a", "x").with_parents().await.unwrap();
        let mut reads = client.multi_read();
        let missing = reads.get_data("/r/nope");
        let (data, names) = (reads.get_data("/r/a"), reads.get_children("/r"));
        let results = reads.commit().await.unwrap();
        assert_eq!(results.get(data).unwrap().data, "x");
        assert_eq!(results.get(names).unwrap(), &["a"]);
        let error = results.get(missing).unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::NO_NODE));
        assert!(error.to_string().contains("\"/r/nope\""), "{error}");
    }
}

#[tokio::test]
async fn recursive_delete_removes_more_nodes_than_fit_in_a_batch() {
    let (_server, clients) = clients().await;
    for client in clients {
        client.create("/big", "").await.unwrap();
        for first in (0..600).step_by(100) {
            let mut multi = client.multi();
            for number in first..first + 100 {
                multi.create(format!("/big/{number}"), "");
            }
            multi.commit().await.unwrap();
        }
        create_all(&client, &["/big/0/a", "/big/0/a/b"]).await;
        client.delete("/big").with_children().await.unwrap();
        assert_eq!(client.exists("/big").await.unwrap(), None);
    }
}

#[tokio::test]
async fn watches_fire_on_node_data_and_child_changes() {
    let (_server, clients) = clients().await;
    for client in clients {
        let is_watched = async |kind| client.check_watches("/v", kind).await.unwrap();
        // A read that fails sets no watch.
        assert!(client.get_data("/v").watch().await.is_err());
        assert!(client.get_children("/v").watch().await.is_err());
        assert!(!is_watched(WatcherType::Any).await);

        let (stat, created) = client.exists("/v").watch().await.unwrap();
        assert_eq!((stat, created.path()), (None, zpath!("/v")));
        // Use another path, since servers before 3.9 cannot keep a one-shot and a persistent watch
        // on the same path.
        let mut recursive = client.watch("/v/tree").recursive().await.unwrap();
        client.create("/v", "").await.unwrap();
        assert_fires(created, EventKind::Created, "/v").await;

        let (_, child) = client.get_children("/v").watch().await.unwrap();
        assert!(is_watched(WatcherType::Children).await);
        client.create("/v/tree", "").await.unwrap();
        assert_fires(child, EventKind::ChildrenChanged, "/v").await;

        let (_, data) = client.get_data("/v").watch().await.unwrap();
        let (stat, exists) = client.exists("/v").watch().await.unwrap();
        assert!(stat.is_some());
        client.set_data("/v", "x").await.unwrap();
        client.set_data("/v/tree", "x").await.unwrap();
        assert_fires(data, EventKind::DataChanged, "/v").await;
        assert_fires(exists, EventKind::DataChanged, "/v").await;
        assert_next(&mut recursive, EventKind::Created, "/v/tree").await;
        assert_next(&mut recursive, EventKind::DataChanged, "/v/tree").await;

        client.delete("/v/tree").await.unwrap();
        let (_, child) = client.get_children("/v").watch().await.unwrap();
        client.delete("/v").await.unwrap();
        assert_fires(child, EventKind::Deleted, "/v").await;
    }
}

#[tokio::test]
async fn namespace_is_stripped_from_paths_at_its_root() {
    let (_server, [client, _]) = clients().await;
    assert!(client.with_namespace("nope").is_err());
    let app = client.with_namespace("/app/x").unwrap();
    assert_eq!(app.root().as_str(), "/app/x");
    app.ensure_namespace().await.unwrap();
    app.ensure_namespace().await.unwrap();
    let (_, child) = app.get_children("/").watch().await.unwrap();
    create_ephemeral(&app, "/a").await;
    assert_fires(child, EventKind::ChildrenChanged, "/").await;
    let mut recursive = app.watch("/").recursive().await.unwrap();
    client.create("/app/x/b", "").await.unwrap();
    assert_next(&mut recursive, EventKind::Created, "/b").await;
    let mut names = app.get_children("/").await.unwrap().names;
    names.sort();
    assert_eq!(names, ["a", "b"]);

    // The namespace must match whole path components only.
    create_ephemeral(&client, "/app/xy").await;
    let ephemerals = app.get_ephemerals("/").await.unwrap();
    assert_eq!(ephemerals, [zpath!("/a").to_owned()]);
    let error = app.get_data("/gone").await.unwrap_err();
    assert!(error.to_string().contains("\"/gone\""), "{error}");

    // Missing ancestors of the namespace root are created like any other parent.
    let deep = client.with_namespace("/other/y").unwrap();
    let create = deep.create("/a/b", "").with_container_parents();
    create.await.unwrap();
    assert!(client.exists("/other/y/a/b").await.unwrap().is_some());
    assert_eq!(deep.get_all_children_number("/").await.unwrap(), 2);
}
