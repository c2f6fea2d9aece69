//! Tests for `Group` and `GroupMember`: each join and leave is reported exactly once, even if the
//! observer loses its connection or session.

use std::assert_matches;
use std::collections::BTreeMap;

use testkit::wait::with_timeout;
use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::{
    next_err, next_ok, ok, request_count, setup, setup_pair, setup_proxied_pair, start_outage,
    wait_for,
};
use zk_client::{Acl, Client, CreateMode, ErrorCode, OpCode, Perms, digest_id};
use zk_recipes::Error;
use zk_recipes::error::ErrorKind;
use zk_recipes::nodes::{Group, GroupChange, GroupMember, Member, NodeState};
use zk_recipes::stream::Changes;

async fn join(fixture: &RecipeFixture, client: &Client, id: &str) -> GroupMember {
    let member = GroupMember::join(client, &fixture.path, id, "data").unwrap();
    ok(member.wait_created()).await;
    member
}

fn ids<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<&'a str> {
    members.into_iter().map(|member| &*member.id).collect()
}

/// Applies changes from the stream to `known` until it contains exactly the `expected` ids. Asserts
/// that each change is consistent with the previous state.
async fn replay_until(
    changes: &mut Changes<Result<GroupChange, Error>>,
    known: &mut BTreeMap<String, Member>,
    expected: &[&str],
) {
    while !known.keys().eq(expected) {
        let change = next_ok(changes.next()).await;
        for member in &change.left {
            assert!(known.remove(&member.id).is_some(), "{change:?}");
        }
        for member in &change.joined {
            let before = known.insert(member.id.clone(), member.clone());
            assert_eq!(before, None, "{change:?}");
        }
        for member in &change.changed {
            let before = known.insert(member.id.clone(), member.clone());
            assert!(before.is_some(), "{change:?}");
        }
        assert!(known.values().eq(&change.members), "{change:?}");
    }
}

#[tokio::test]
async fn group_reports_when_members_join_update_and_leave() {
    let (fixture, client, observer) = setup_pair("group-life").await;
    let group = Group::new(&observer, &fixture.path).unwrap();
    let mut changes = group.changes();
    assert_eq!(next_ok(changes.next()).await, GroupChange::default());
    let ada = join(&fixture, &client, "ada").await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.joined), ["ada"]);
    assert_eq!(change.joined, change.members.to_vec());
    assert_eq!(change.members[0].session, client.session_id());
    let bob = join(&fixture, &client, "bob").await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.members), ["ada", "bob"]);
    ok(bob.set_data("busy")).await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.changed), vec!["bob"]);
    assert_eq!(change.joined.len(), 0);
    assert_eq!(&change.members[1].data[..], b"busy");
    assert_eq!(ada.id(), "ada");
    ok(ada.leave()).await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.left), vec!["ada"]);
    assert_eq!(ids(&change.members), vec!["bob"]);
    let members = bob.group().members().await.unwrap();
    assert_eq!(members, change.members.to_vec());
    drop(bob);
    assert_eq!(ids(&next_ok(changes.next()).await.left), ["bob"]);
    observer.close().await.unwrap();
    assert!(next_err(changes.next()).await.is_closed());
    assert!(with_timeout(changes.next()).await.is_none());
}

#[tokio::test]
async fn member_restart_is_reported_as_a_change_instead_of_a_leave() {
    let (fixture, client, observer) = setup_pair("group-restart").await;
    let mut changes = Group::new(&observer, &fixture.path).unwrap().changes();
    // Simulate a previous process whose session has not expired yet.
    let old_client = fixture.client().await;
    let node = format!("{}/ada", fixture.path);
    let create = old_client.create(node, "old").mode(CreateMode::Ephemeral);
    create.with_parents().await.unwrap();
    while next_ok(changes.next()).await.members.is_empty() {}
    let _ada = GroupMember::take_over(&client, &fixture.path, "ada", "data").unwrap();
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.changed), ["ada"]);
    assert!(change.left.is_empty() && change.joined.is_empty());
    assert_eq!(change.members[0].session, client.session_id());
}

#[tokio::test]
async fn curator_320_member_survives_reconnect_and_rejoins_after_expiry() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("group-flaps").await;
    let ada = join(&fixture, &client, "ada").await;
    let mut changes = ada.group().changes();
    observer.sync(&fixture.path).await.unwrap();
    let mut observed = Group::new(&observer, &fixture.path).unwrap().changes();
    let before = next_ok(observed.next()).await;
    assert_eq!(ids(&before.joined), ["ada"]);
    for _ in 0..3 {
        start_outage(&client, &proxy).await;
        proxy.refuse(false);
        ok(ada.wait_created()).await;
    }
    // The reconnects produced no events, so the next change is this write to the same node.
    ok(ada.set_data("still here")).await;
    let change = next_ok(observed.next()).await;
    assert_eq!(ids(&change.changed), ["ada"], "{change:?}");
    assert_eq!(change.left.len() + change.joined.len(), 0, "{change:?}");
    assert_eq!(change.members[0].session, before.members[0].session);

    fixture.kill_session(&client).await;
    let old = before.members[0].session;
    let rejoined = loop {
        let change = next_ok(observed.next()).await;
        if let Some(ada) = change.members.first() {
            break ada.clone();
        }
    };
    assert!(rejoined.session != old && rejoined.session == client.session_id());
    assert_eq!(&*rejoined.id, "ada");
    assert_eq!(&rejoined.data[..], &b"still here"[..]);
    // The member's own change stream converges to the same state.
    while next_ok(changes.next()).await.members.to_vec() != [rejoined.clone()] {}
}

/// Two members use the same id, and the second one takes over the node. The first member must not
/// reclaim the node after it reconnects.
#[tokio::test]
async fn member_does_not_reclaim_its_id_after_takeover() {
    let (fixture, early, proxy, late) = setup_proxied_pair("group-one-id").await;
    let first = join(&fixture, &early, "ada").await;
    let second = GroupMember::take_over(&late, &fixture.path, "ada", "data").unwrap();
    ok(second.wait_created()).await;
    let mut states = first.state_changes();
    while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
    let node = format!("{}/ada", fixture.path);
    let before = late.exists(&node).await.unwrap();
    let exists_count = || proxy.request_count(OpCode::EXISTS);
    let count_before = exists_count();
    proxy.disconnect_all();
    let has_rechecked = async || exists_count() > count_before;
    wait_for("the displaced member rechecks its node", has_rechecked).await;
    // The sync is ordered after any request that the recheck triggered.
    early.sync(&node).await.unwrap();
    assert_eq!(late.exists(&node).await.unwrap(), before);
    assert_eq!(before.unwrap().ephemeral_owner, late.session_id());
    assert_eq!(first.state(), NodeState::TakenOver);
    drop(second);
    ok(first.wait_created()).await;
}

#[tokio::test]
async fn new_member_sees_all_members_on_first_read() {
    let (fixture, client, other) = setup_pair("group-first").await;
    let _ada = join(&fixture, &other, "ada").await;
    let _bob = join(&fixture, &other, "bob").await;
    let eve = join(&fixture, &client, "eve").await;
    let members = eve.group().members().await.unwrap();
    assert_eq!(ids(&members), ["ada", "bob", "eve"]);
    let first = next_ok(eve.group().changes().next()).await;
    assert_eq!(first.members.to_vec(), members);
}

/// The group must keep reporting changes when another watch on the same path fires. Servers before
/// 3.9 remove the group's watch when that happens.
#[tokio::test]
async fn change_stream_is_unaffected_by_other_watches_on_group_path() {
    let (fixture, client, observer) = setup_pair("group-watches").await;
    client.create(&fixture.path, "").await.unwrap();
    observer.sync(&fixture.path).await.unwrap();
    let mut changes = Group::new(&observer, &fixture.path).unwrap().changes();
    let mut known = BTreeMap::new();
    assert_eq!(next_ok(changes.next()).await, GroupChange::default());
    let (_, node) = observer.exists(&fixture.path).watch().await.unwrap();
    let (_, children) = observer.get_children(&fixture.path).watch().await.unwrap();
    client.set_data(&fixture.path, "").await.unwrap();
    with_timeout(node).await;
    let _ada = join(&fixture, &client, "ada").await;
    replay_until(&mut changes, &mut known, &["ada"]).await;
    with_timeout(children).await;
    // Canceling a watch must not affect the group either.
    drop(observer.exists(&fixture.path).watch().await.unwrap());
    let _bob = join(&fixture, &client, "bob").await;
    replay_until(&mut changes, &mut known, &["ada", "bob"]).await;
}

#[tokio::test]
async fn fs_r16_changes_missed_while_disconnected_are_reported() {
    let (fixture, observer, proxy, client) = setup_proxied_pair("group-gap").await;
    let mut changes = Group::new(&observer, &fixture.path).unwrap().changes();
    let mut known = BTreeMap::new();
    let mut members = Vec::new();
    // Add enough members to require more than one batched read.
    let names: Vec<_> = (0..70).map(|n| format!("{n:02}")).collect();
    for name in &names {
        members.push(join(&fixture, &client, name).await);
    }
    let all: Vec<_> = names.iter().map(String::as_str).collect();
    replay_until(&mut changes, &mut known, &all).await;
    start_outage(&observer, &proxy).await;
    ok(members.remove(0).leave()).await;
    let ada = join(&fixture, &client, "ada").await;
    ok(members[0].set_data("new")).await;
    proxy.refuse(false);
    let now: Vec<_> = all[1..].iter().copied().chain(["ada"]).collect();
    replay_until(&mut changes, &mut known, &now).await;
    assert_eq!(&known["01"].data[..], b"new");

    fixture.kill_session(&observer).await;
    ok(ada.leave()).await;
    replay_until(&mut changes, &mut known, &all[1..]).await;
}

/// The number of requests needed to process a change must not grow with the size of the group.
#[tokio::test]
async fn fs_r15_group_rereads_only_the_member_that_changed() {
    let (fixture, observer, proxy, client) = setup_proxied_pair("group-large").await;
    let mut members = Vec::new();
    for id in 0..100 {
        let id = format!("{id:03}");
        members.push(GroupMember::join(&client, &fixture.path, &id, "").unwrap());
    }
    for member in &members {
        ok(member.wait_created()).await;
    }
    observer.sync(&fixture.path).await.unwrap();
    let mut changes = Group::new(&observer, &fixture.path).unwrap().changes();
    assert_eq!(next_ok(changes.next()).await.members.len(), 100);

    for member in &members[..10] {
        let before = request_count(&proxy);
        ok(member.set_data("busy")).await;
        let change = next_ok(changes.next()).await;
        assert_eq!(ids(&change.changed), [member.id()]);
        let sent = request_count(&proxy) - before;
        assert!(sent <= 2, "{sent} requests");
    }
}

#[tokio::test]
async fn invalid_member_ids_are_rejected() {
    let (fixture, client) = setup("group-ids").await;
    let join = |id| GroupMember::join(&client, &fixture.path, id, "").unwrap_err();
    assert_matches!(join("a/b").kind(), ErrorKind::BadName(_));
    assert_matches!(join("").kind(), ErrorKind::BadPath(_));
}

#[tokio::test]
async fn unreadable_member_does_not_hide_other_members() {
    let fixture = RecipeFixture::new("group-unreadable").await;
    let (client, owner) = (fixture.client().await.with_gzip(), fixture.client().await);
    owner.add_auth("digest", "bob:secret").await.unwrap();
    let ada = join(&fixture, &client, "ada").await;
    let node = |id| format!("{}/{id}", fixture.path);
    let (perms, id) = (Perms::ALL, digest_id("bob", "secret"));
    ok(owner.create(node("hidden"), "").acl([Acl { perms, id }])).await;
    ok(owner.create(node("truncated"), &b"\x1f\x8b\x08\0\0\0\0\0\0\0\x07"[..])).await;
    client.sync(&fixture.path).await.unwrap();
    assert_eq!(ids(&ada.group().members().await.unwrap()), ["ada"]);
    let mut changes = ada.group().changes();
    assert_eq!(ids(&next_ok(changes.next()).await.members), ["ada"]);
    let _bob = join(&fixture, &client, "bob").await;
    assert_eq!(ids(&next_ok(changes.next()).await.joined), ["bob"]);

    // If the group itself is unreadable, the stream reports that until the client has access.
    let mut changes = Group::new(&client, node("hidden")).unwrap().changes();
    let error = next_err(changes.next()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    client.add_auth("digest", "bob:secret").await.unwrap();
    assert!(next_ok(changes.next()).await.members.is_empty());
}
