//! Tests of partition assignment that run on every server.

use futures_util::future::join_all;
use testkit::wait::with_timeout;
use tests::partition_owners::{Owners, names};
use tests::recipe_support::{
    FATES, anyone, assert_kind, assert_message, child_names, create, fails, ok, replace_session,
    setup, setup_pair, setup_proxied, wait_for,
};
use zk_client::{OpCode, Perms};
use zk_recipes::partitions::{GroupStatus, MemberState, PartitionSet, Partitioner};

#[tokio::test]
async fn join_and_leave_move_only_the_members_own_share() {
    let (fixture, observer) = setup("partitions-move").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let builder = async || Partitioner::builder(&fixture.client().await, path, names(13));
    let first = owners.join(0, builder().await);
    let second = owners.join(1, builder().await);
    let before = owners.settle(13, 0..2).await;
    let third = owners.join(2, builder().await);
    assert_eq!(owners.settle(13, 0..3).await - before, 4);

    let status = ok(GroupStatus::read(&observer, path)).await;
    assert_eq!(status, ok(third.status()).await);
    assert_eq!((status.partitions, status.unowned.len()), (13, 0));
    let shares = status.shares;
    for member in [&first, &second, &third] {
        assert!(shares.iter().any(|it| it.partitions == member.owned()));
    }

    let moves = first.owned().len();
    ok(first.shutdown()).await;
    assert_eq!(owners.settle(13, 1..3).await - before - 4, moves);
    ok(second.shutdown()).await;
    ok(third.shutdown()).await;
    assert_eq!(ok(third.status()).await.unowned, names(13));
    for parent in ["members", "leader", "partition-locks/p000"] {
        let nodes = child_names(&observer, &format!("{path}/{parent}")).await;
        assert!(nodes.is_empty(), "{parent}: {nodes:?}");
    }
}

#[tokio::test]
async fn member_rejoins_after_its_session_expires() {
    let (fixture, client, other) = setup_pair("partitions-expiry").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let _member = owners.join(0, Partitioner::builder(&client, path, names(6)));
    let before = owners.settle(6, [0]).await;
    // Killing a session bypasses the safety deadline, so no other member may be waiting.
    replace_session(&fixture, &client).await;
    wait_for("a restart", async || owners.starts() > before).await;
    owners.settle(6, [0]).await;
    let _other = owners.join(1, Partitioner::builder(&other, path, names(6)));
    owners.settle(6, 0..2).await;
}

#[tokio::test]
async fn members_run_only_the_partitions_that_they_list() {
    let (fixture, client) = setup("partitions-lists").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let old = owners.join(0, Partitioner::builder(&client, path, ["a", "b", "c"]));
    owners.settle(3, [0]).await;
    let new = owners.join(1, Partitioner::builder(&client, path, ["b", "c", "d"]));
    owners.settle(4, 0..2).await;
    assert_eq!((owners.owner("a"), owners.owner("d")), (Some(0), Some(1)));
    ok(old.shutdown()).await;
    owners.settle(3, [1]).await;
    assert_eq!(new.owned(), ["b", "c", "d"]);
}

#[tokio::test]
async fn any_string_is_a_valid_name_and_spare_members_stand_by() {
    let (fixture, client) = setup("partitions-names").await;
    let list = ["", ".", "a/b", "a%2Fb", "\0\"\n", "🦀", "🦀"];
    let owners = Owners::default();
    let join = |id| owners.join(id, Partitioner::builder(&client, &fixture.path, list));
    let mut members: Vec<_> = (0..8).map(join).collect();
    let before = owners.settle(6, 0..8).await;
    let leaver = owners.owner("a/b").unwrap();
    ok(members.remove(leaver).shutdown()).await;
    let after = owners.settle(6, (0..8).filter(|id| *id != leaver)).await;
    assert_eq!(after - before, 1);
}

#[tokio::test]
async fn foreign_nodes_are_left_alone_and_a_damaged_share_is_repaired() {
    let (fixture, client) = setup("partitions-foreign").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let foreign = ["members", "assignments"].map(|parent| format!("{path}/{parent}/notes"));
    for node in &foreign {
        create(&client, node, "[]").await;
    }
    let mut errors = client.background_errors();
    let member = owners.join(0, Partitioner::builder(&client, path, names(4)));
    owners.settle(4, [0]).await;
    let mut shares = child_names(&client, &format!("{path}/assignments")).await;
    shares.retain(|name| name != "notes");
    let share = format!("{path}/assignments/{}", shares[0]);
    client.set_data(&share, "oops").await.unwrap();
    let error = with_timeout(errors.next()).await.unwrap().to_string();
    assert!(error.contains(&share), "{error}");
    wait_for("the repair", async || member.status().await.is_ok()).await;
    assert_eq!(ok(member.status()).await.shares[0].partitions, names(4));
    assert_eq!(owners.starts(), 4);
    for node in &foreign {
        assert_eq!(client.get_data(node).await.unwrap().stat.version, 0);
    }
}

#[tokio::test]
async fn oversized_or_malformed_arguments_are_rejected() {
    let (fixture, client) = setup("partitions-limits").await;
    let start = |id: &str, names: Vec<String>| {
        let builder = Partitioner::builder(&client, &fixture.path, names).id(id);
        builder.start(async |_| Ok::<_, String>(())).unwrap_err()
    };
    let long_names = (0..5_000).map(|n| format!("{n:0256}")).collect();
    assert_kind!(start("a", long_names), TooLarge { .. });
    assert_kind!(start("a", vec!["x".repeat(257)]), TooLarge { .. });
    assert_kind!(start(&"x".repeat(257), names(1)), TooLarge { .. });
    assert_kind!(start("a/b", names(1)), BadName(_));
    assert_kind!(start("\0", names(1)), BadPath(_));
    let anonymous = Partitioner::builder(&client, &fixture.path, ["a"]);
    let anonymous = anonymous
        .rebalance_delay(std::time::Duration::MAX)
        .start(async |_| Ok::<_, String>(()));
    assert_kind!(anonymous.unwrap_err(), InvalidArgument(_));
}

#[tokio::test]
async fn another_process_changes_the_stored_set_and_no_update_is_lost() {
    let (fixture, client, tool) = setup_pair("partitions-set").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let sets = [&client, &tool].map(|client| PartitionSet::new(client, path).unwrap());
    assert_message(&fails(sets[0].add(["a"])).await, "no stored set");
    let creates = names(9).into_iter().zip(sets.iter().cycle());
    join_all(creates.map(|(name, set)| ok(set.create_or_add([name])))).await;
    let join = |id| owners.join(id, Partitioner::builder_with_stored_set(&client, path));
    let members = [0, 1, 2].map(join);
    let before = owners.settle(9, 0..3).await;

    let added = tokio::join!(ok(sets[0].add(["a", "b"])), ok(sets[1].add(["b", "c"])));
    assert_eq!(added.0 + added.1, 3);
    assert_eq!(owners.settle(12, 0..3).await - before, 3);
    assert_kind!(fails(sets[1].add(["x".repeat(257)])).await, TooLarge { .. });
    assert_eq!(ok(sets[1].remove(names(20))).await, 9);
    assert_eq!(ok(sets[0].names()).await, ["a", "b", "c"]);
    owners.settle(3, 0..3).await;
    assert!(ok(members[0].status()).await.has_stored_set);
}

#[tokio::test]
async fn change_of_the_stored_set_survives_a_lost_reply() {
    for fate in FATES {
        let (fixture, client, proxy) = setup_proxied(&format!("partitions-set-{fate:?}")).await;
        let set = PartitionSet::new(&client, &fixture.path).unwrap();
        ok(set.create_or_add(["a"])).await;
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        assert_eq!(ok(set.add(["b"])).await, 1);
        assert_eq!(proxy.accepted(), 2);
        assert_eq!(ok(set.names()).await, ["a", "b"]);
    }
}

#[tokio::test]
async fn member_with_the_other_source_gets_an_error_and_no_partitions() {
    let (fixture, client) = setup("partitions-source").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let (set, mut errors) = (
        PartitionSet::new(&client, path).unwrap(),
        client.background_errors(),
    );
    let listed = owners.join(0, Partitioner::builder(&client, path, names(12)).id("a"));
    ok(listed.wait_joined()).await;
    assert_message(
        &fails(set.create_or_add(names(9))).await,
        "live members list",
    );
    let stored = owners.join(
        1,
        Partitioner::builder_with_stored_set(&client, path).id("b"),
    );
    let mut assert_rejects = async |index: usize, member: &Partitioner, message| {
        let error = with_timeout(errors.next()).await.unwrap().to_string();
        assert!(error.contains(message), "{error}");
        assert_message(&fails(member.wait_joined()).await, message);
        assert_eq!(
            ok(member.status()).await.shares[index].state,
            MemberState::WrongSource
        );
    };
    assert_rejects(1, &stored, "no stored set").await;
    owners.settle(12, [0]).await;

    ok(listed.shutdown()).await;
    ok(set.create_or_add(names(9))).await;
    let listed = owners.join(0, Partitioner::builder(&client, path, names(12)).id("a"));
    assert_rejects(0, &listed, "has a stored set").await;
    owners.settle(9, [1]).await;
    ok(stored.wait_joined()).await;
    assert!(listed.owned().is_empty());
}

#[tokio::test]
async fn join_fails_without_permission() {
    let (fixture, client) = setup("partitions-acl").await;
    create(&client, &fixture.path, "").await;
    client
        .set_acl(&fixture.path, [anyone(Perms::READ)])
        .await
        .unwrap();
    let member = Owners::default().join(0, Partitioner::builder(&client, &fixture.path, ["a"]));
    assert!(fails(member.wait_joined()).await.is_no_auth());
}

#[tokio::test]
async fn processes_with_one_id_are_duplicates_and_not_a_crash_loop() {
    let (fixture, observer) = setup("partitions-duplicates").await;
    let (path, owners, mut members) = (&fixture.path, Owners::default(), Vec::new());
    let wait_duplicates = async |count| {
        wait_for("the duplicates", async || {
            let share = &ok(GroupStatus::read(&observer, path)).await.shares[0];
            share.duplicates.len() == count && share.state == MemberState::Live
        })
        .await;
    };
    for index in 0..3 {
        let builder = Partitioner::builder(&fixture.client().await, path, names(4));
        members.push(owners.join(index, builder.id("web")));
        owners.settle(4, [index]).await;
    }
    wait_duplicates(2).await;
    assert_message(
        &fails(members[0].wait_joined()).await,
        "duplicate id \"web\"",
    );
    for count in [1, 0] {
        ok(members.pop().unwrap().shutdown()).await;
        wait_duplicates(count).await;
    }
    owners.settle(4, [0]).await;
}

#[tokio::test]
async fn newer_member_with_the_same_id_takes_over_until_it_leaves() {
    let (fixture, client, other) = setup_pair("partitions-same-id").await;
    let (path, owners) = (&fixture.path, Owners::default());
    let builder = |client, count| Partitioner::builder(client, path, names(count)).id("web");
    let _old = owners.join(0, builder(&client, 4));
    for client in [&other, &client] {
        let before = owners.settle(4, [0]).await;
        // It must not start the inherited partition that it does not list.
        let new = owners.join(1, builder(client, 3));
        assert_eq!(owners.settle(3, [1]).await - before, 3);
        assert_eq!(ok(new.status()).await.shares.len(), 1);
        ok(new.shutdown()).await;
    }
    owners.settle(4, [0]).await;
}
