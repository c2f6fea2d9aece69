//! Curator 5.4.0 and `zk-recipes` keep the same nodes and set the same barriers, on `zk-server` and on Apache ZooKeeper 3.8.0.

use std::sync::Arc;
use std::time::Duration;

use testkit::curator::Recipe;
use testkit::raw::kill_session;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, wait_stable, with_timeout};
use zk_recipes::{DistributedBarrier, Group, PersistentNode, PersistentTtlNode};

use super::curator::{client, on_both};

/// Long enough to find out that a barrier is set.
const BRIEFLY: Duration = Duration::from_millis(200);

/// Both want the same node. It is there for as long as one of them does, and they do not replace each other's for ever.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn a_node_that_both_keep_is_there_until_both_have_left() {
    const PATH: &str = "/interop/nodes/one";
    on_both(async |curator, target| {
        let (ours, watcher) = (client(&target).await, client(&target).await);
        let theirs = curator.connect(target.addr()).await;
        let kept = Recipe::PersistentNode;
        let created = async || {
            let node = watcher.exists(PATH).await.unwrap();
            node.map(|stat| stat.czxid)
        };
        // Both have seen it, and neither makes another one.
        let rests = async || {
            eventually("a node", WAIT_TIMEOUT, created).await;
            let node = wait_stable("the node", created).await;
            node.expect("one of them keeps it");
        };
        for ours_first in [false, true] {
            for ours_leaves_first in [false, true] {
                let start = async || {
                    let node = PersistentNode::start(&ours, PATH, "ours").unwrap();
                    with_timeout(node.wait_created()).await.unwrap();
                    node
                };
                let node = if ours_first {
                    let node = start().await;
                    theirs.acquire(kept, PATH, WAIT_TIMEOUT).await.unwrap();
                    node
                } else {
                    theirs.acquire(kept, PATH, WAIT_TIMEOUT).await.unwrap();
                    start().await
                };
                rests().await;
                if ours_leaves_first {
                    with_timeout(node.close()).await.unwrap();
                    rests().await;
                    theirs.release(kept, PATH).await;
                } else {
                    theirs.release(kept, PATH).await;
                    rests().await;
                    with_timeout(node.close()).await.unwrap();
                }
                eventually("it is gone", WAIT_TIMEOUT, async || {
                    created().await.is_none().then_some(())
                })
                .await;
            }
        }
    });
}

/// Curator makes a container, and we a node with a time to live of its own; both write the same child.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn a_node_with_a_time_to_live_is_kept_by_either() {
    const PATH: &str = "/interop/nodes/timed";
    const TTL: u32 = 400;
    on_both(async |curator, target| {
        let ours = client(&target).await;
        let theirs = curator.connect(target.addr()).await;
        let ttl = Duration::from_millis(TTL.into());
        for ours_first in [false, true] {
            let path = format!("{PATH}-{ours_first}");
            let kept = Recipe::PersistentTtlNode(TTL);
            if !ours_first {
                theirs.acquire(kept, &path, WAIT_TIMEOUT).await.unwrap();
            }
            let node = PersistentTtlNode::start(&ours, &path, "ours", ttl).unwrap();
            with_timeout(node.wait_created()).await.unwrap();
            if ours_first {
                theirs.acquire(kept, &path, WAIT_TIMEOUT).await.unwrap();
            }
            let touched = async |more: i32| {
                let touch = format!("{path}/touch");
                let before = ours.exists(&touch).await.unwrap();
                let before = before.map_or(0, |stat| stat.version);
                eventually("it is touched", WAIT_TIMEOUT, async || {
                    let now = ours.exists(&touch).await.unwrap()?;
                    (now.version >= before + more).then_some(())
                })
                .await;
            };
            touched(4).await;
            drop(node);
            touched(2).await;
            theirs.release(kept, &path).await;
        }
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn a_barrier_that_one_sets_holds_up_the_other() {
    const PATH: &str = "/interop/barrier";
    on_both(async |curator, target| {
        let ours = client(&target).await;
        let theirs = Arc::new(curator.connect(target.addr()).await);
        let barrier = DistributedBarrier::new(&ours, PATH).unwrap();
        for _ in 0..3 {
            barrier.set().await.unwrap();
            assert!(!theirs.wait_on_barrier(PATH, BRIEFLY).await);
            let waiting = tokio::spawn({
                let theirs = Arc::clone(&theirs);
                async move { theirs.wait_on_barrier(PATH, WAIT_TIMEOUT).await }
            });
            barrier.remove().await.unwrap();
            assert!(with_timeout(waiting).await.unwrap());

            theirs
                .acquire(Recipe::Barrier, PATH, WAIT_TIMEOUT)
                .await
                .unwrap();
            assert!(!with_timeout(barrier.wait_timeout(BRIEFLY)).await.unwrap());
            let (opened, ()) = tokio::join!(
                with_timeout(barrier.wait()),
                theirs.release(Recipe::Barrier, PATH)
            );
            opened.unwrap();
        }
    });
}

/// A member of Curator whose session ends comes back by itself, with its next session.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn a_member_of_curator_comes_back_after_its_session() {
    const PATH: &str = "/interop/nodes/group";
    on_both(async |curator, target| {
        let addr = target.addr();
        let ours = client(&target).await;
        let theirs = curator.connect(addr).await;
        let mut changes = Group::new(&ours, PATH).unwrap().changes();
        theirs
            .acquire(Recipe::GroupMember, PATH, WAIT_TIMEOUT)
            .await
            .unwrap();
        let mut until = async |session| {
            let member = async {
                loop {
                    let members = changes.next().await.unwrap().unwrap().members;
                    if let Some(member) = members.first().filter(|one| one.session == session) {
                        return member.id.clone();
                    }
                }
            };
            assert_eq!(with_timeout(member).await, theirs.name());
        };
        let (session, password) = theirs.session().await;
        until(session).await;
        let killed = blocking(move || kill_session(addr, session, &password));
        killed.await.unwrap();
        let next = eventually("the next session", WAIT_TIMEOUT, async || {
            let (next, _) = theirs.session().await;
            (next != session && next.0 != 0).then_some(next)
        })
        .await;
        until(next).await;
        theirs.release(Recipe::GroupMember, PATH).await;
    });
}
