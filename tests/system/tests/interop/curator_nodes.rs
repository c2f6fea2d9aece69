//! Persistent nodes and barriers shared between Curator and `zk-recipes`, on `zk-server` and
//! Apache ZooKeeper 3.8.0.

use std::sync::Arc;
use std::time::Duration;

use testkit::curator::Recipe;
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use zk_recipes::DistributedBarrier;
use zk_recipes::nodes::{Group, PersistentNode, PersistentTtlNode};

use crate::support::{
    assert_times_out, client, hold, kill_curator_session, on_both_servers, until, with_both_clients,
};

/// How long to wait on a barrier before assuming that it is blocking the caller.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Both libraries maintain a persistent node at the same path. They must not keep replacing each
/// other's node in an endless loop.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn shared_persistent_node_exists_until_both_libraries_close() {
    const PATH: &str = "/interop/nodes/one";
    on_both_servers(async |curator, target| {
        let (ours, watcher) = (client(&target).await, client(&target).await);
        let theirs = curator.connect(target.addr()).await;
        let recipe = Recipe::PersistentNode;
        let czxid = async || {
            let node = watcher.exists(PATH).await.unwrap();
            node.map(|stat| stat.czxid)
        };
        // Waits until the node exists and neither library recreates it.
        let wait_node_stable = async || {
            eventually("the node exists", WAIT_TIMEOUT, czxid).await;
            let node = wait_stable("the node's czxid", czxid).await;
            node.expect("the node should exist while either library maintains it");
        };
        for ours_first in [false, true] {
            for ours_leaves_first in [false, true] {
                let start = || PersistentNode::start(&ours, PATH, "ours").unwrap();
                let node = if ours_first {
                    let node = start();
                    with_timeout(node.wait_created()).await.unwrap();
                    hold(&theirs, recipe, PATH).await;
                    node
                } else {
                    hold(&theirs, recipe, PATH).await;
                    start()
                };
                wait_node_stable().await;
                if ours_leaves_first {
                    with_timeout(node.close()).await.unwrap();
                    wait_node_stable().await;
                    theirs.release(recipe, PATH).await;
                } else {
                    theirs.release(recipe, PATH).await;
                    wait_node_stable().await;
                    with_timeout(node.close()).await.unwrap();
                }
                until("the node is deleted", async || czxid().await.is_none()).await;
            }
        }
    });
}

/// Curator creates the shared node as a container, while `zk-recipes` creates it as a TTL node.
/// Both libraries keep it alive by periodically updating its `touch` child.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn ttl_node_is_kept_alive_by_either_library() {
    const PATH: &str = "/interop/nodes/timed";
    const TTL_MS: u32 = 400;
    with_both_clients(async |ours, theirs| {
        let ttl = Duration::from_millis(TTL_MS.into());
        for ours_first in [false, true] {
            let path = format!("{PATH}-{ours_first}");
            let recipe = Recipe::PersistentTtlNode(TTL_MS);
            if !ours_first {
                hold(&theirs, recipe, &path).await;
            }
            let node = PersistentTtlNode::start(&ours, &path, "ours", ttl).unwrap();
            with_timeout(node.wait_created()).await.unwrap();
            if ours_first {
                hold(&theirs, recipe, &path).await;
            }
            let wait_touches = async |count: i32| {
                let touch = format!("{path}/touch");
                let before = ours.exists(&touch).await.unwrap();
                let before = before.map_or(0, |stat| stat.version);
                eventually("the child node is touched", WAIT_TIMEOUT, async || {
                    let now = ours.exists(&touch).await.unwrap()?;
                    (now.version >= before + count).then_some(())
                })
                .await;
            };
            wait_touches(4).await;
            drop(node);
            wait_touches(2).await;
            theirs.release(recipe, &path).await;
        }
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn barrier_set_by_one_library_blocks_the_other() {
    const PATH: &str = "/interop/barrier";
    on_both_servers(async |curator, target| {
        let ours = client(&target).await;
        let theirs = Arc::new(curator.connect(target.addr()).await);
        let barrier = DistributedBarrier::new(&ours, PATH).unwrap();
        for _ in 0..3 {
            barrier.set().await.unwrap();
            assert!(!theirs.wait_on_barrier(PATH, SHORT_TIMEOUT).await);
            let waiting = tokio::spawn({
                let theirs = Arc::clone(&theirs);
                async move { theirs.wait_on_barrier(PATH, WAIT_TIMEOUT).await }
            });
            barrier.remove().await.unwrap();
            assert!(with_timeout(waiting).await.unwrap());

            hold(&theirs, Recipe::Barrier, PATH).await;
            assert_times_out(barrier.wait_timeout(SHORT_TIMEOUT)).await;
            let (opened, ()) = tokio::join!(
                with_timeout(barrier.wait()),
                theirs.release(Recipe::Barrier, PATH)
            );
            opened.unwrap();
        }
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn curator_group_member_rejoins_after_session_expiry() {
    const PATH: &str = "/interop/nodes/group";
    on_both_servers(async |curator, target| {
        let addr = target.addr();
        let ours = client(&target).await;
        let theirs = curator.connect(addr).await;
        let mut changes = Group::new(&ours, PATH).unwrap().changes();
        hold(&theirs, Recipe::GroupMember, PATH).await;
        let mut wait_member = async |session| {
            let member = async {
                loop {
                    let members = changes.next().await.unwrap().unwrap().members;
                    if let Some(member) = members.first().filter(|it| it.session == session) {
                        return member.id.clone();
                    }
                }
            };
            assert_eq!(with_timeout(member).await, theirs.name());
        };
        let (session, _) = theirs.session().await;
        wait_member(session).await;
        kill_curator_session(addr, &theirs).await;
        let next = eventually("Curator has a new session", WAIT_TIMEOUT, async || {
            let (next, _) = theirs.session().await;
            (next != session && next.0 != 0).then_some(next)
        })
        .await;
        wait_member(next).await;
        theirs.release(Recipe::GroupMember, PATH).await;
    });
}
