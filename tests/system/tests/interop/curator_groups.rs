//! Group membership and double barriers shared between Curator and `zk-recipes`, on
//! `zk-server` and Apache ZooKeeper 3.8.0.

use std::sync::Arc;
use std::time::Duration;

use testkit::curator::{Curator, Recipe};
use testkit::wait::{WAIT_TIMEOUT, blocking, with_timeout};
use tokio::task::JoinSet;
use zk_client::OpCode;
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::nodes::GroupMember;

use crate::support::{
    assert_times_out, client, hold, on_both_servers, until, wait_children, with_both_clients,
};

const PATH: &str = "/interop/group";

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn group_lists_members_from_both_libraries() {
    with_both_clients(async |ours, theirs| {
        let member = Recipe::GroupMember;
        let ada = GroupMember::join(&ours, PATH, "ada", "data").unwrap();
        with_timeout(ada.wait_created()).await.unwrap();
        let mut changes = ada.group().changes();
        let first = with_timeout(changes.next()).await.unwrap().unwrap();
        assert_eq!(first.members.len(), 1);
        let node = hold(&theirs, member, PATH).await;
        assert_eq!(node.path, format!("{PATH}/{}", theirs.name()));
        let joined = with_timeout(changes.next()).await.unwrap().unwrap().joined;
        assert_eq!(joined[0].id, theirs.name());
        let address = std::str::from_utf8(&joined[0].data).unwrap();
        assert!(address.parse::<std::net::IpAddr>().is_ok(), "{address}");
        until("Curator sees both members", async || {
            let ids = theirs.participants(member, PATH).await;
            ids.len() == 2 && ids.iter().any(|id| id == "ada")
        })
        .await;
        theirs.release(member, PATH).await;
        let left = with_timeout(changes.next()).await.unwrap().unwrap().left;
        assert_eq!(left[0].id, theirs.name());
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn members_from_both_libraries_enter_and_leave_double_barrier_together() {
    on_both_servers(async |curator, target| {
        let ours = client(&target).await;
        let [one, two] = [
            curator.connect(target.addr()).await,
            curator.connect(target.addr()).await,
        ];
        let recipe = Recipe::DoubleBarrier(4);
        let barrier = DistributedDoubleBarrier::new(&ours, PATH, 4).unwrap();
        // Repeat to vary which member arrives last and which has the lowest node name.
        for _ in 0..10 {
            let (first, second, java, other) = tokio::join!(
                with_timeout(barrier.enter()),
                with_timeout(barrier.enter()),
                one.acquire(recipe, PATH, WAIT_TIMEOUT),
                two.acquire(recipe, PATH, WAIT_TIMEOUT),
            );
            assert!(java.is_some() && other.is_some());
            let (first, second, (), ()) = tokio::join!(
                with_timeout(first.unwrap().leave()),
                with_timeout(second.unwrap().leave()),
                one.release(recipe, PATH),
                two.release(recipe, PATH),
            );
            first.and(second).unwrap();
            assert_eq!(ours.get_children(PATH).await.unwrap().names, [""; 0]);
        }
    });
}

/// One `zk-recipes` member retries `enter_timeout` with very short timeouts until it enters the
/// barrier.
///
/// The test waits for the Curator member to enter before any member leaves. It also waits for all
/// members to leave before starting the next round. Otherwise the Curator member could hang, as
/// described in the next test.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn member_that_times_out_entering_barrier_does_not_block_others() {
    on_both_servers(async |curator, target| {
        let ours = client(&target).await;
        let barrier = DistributedDoubleBarrier::new(&ours, PATH, 3).unwrap();
        let mut rng = fastrand::Rng::with_seed(testkit::seed());
        for round in 0..15 {
            let java = curator.connect(target.addr()).await;
            let delay = Duration::from_millis(rng.u64(..15));
            let recipe = Recipe::DoubleBarrier(3);
            let impatient = async {
                loop {
                    let timeout = Duration::from_millis(rng.u64(..8));
                    match barrier.enter_timeout(timeout).await {
                        Ok(guard) => break guard,
                        // `Lost` means that the round opened just as this member withdrew. The
                        // test keeps that round open, so entering again is safe here.
                        Err(error) => assert!(error.is_timed_out() || error.is_lost(), "{error}"),
                    }
                }
            };
            let delayed = async {
                tokio::time::sleep(delay).await;
                barrier.enter().await.unwrap()
            };
            let entering = async {
                tokio::join!(
                    java.acquire(recipe, PATH, WAIT_TIMEOUT),
                    barrier.enter(),
                    delayed,
                    impatient
                )
            };
            let (entered, first, second, third) = with_timeout(entering).await;
            assert!(entered.is_some(), "round {round}");
            let mut leaving = JoinSet::new();
            for guard in [first.unwrap(), second, third] {
                leaving.spawn(async move { guard.leave().await.unwrap() });
            }
            java.release(recipe, PATH).await;
            with_timeout(leaving.join_all()).await;
            assert_eq!(ours.get_children(PATH).await.unwrap().names, [""; 0]);
        }
    });
}

/// Our members must be able to leave the barrier even if a Curator member hangs.
///
/// A Curator 5.4.0 member first checks for the `ready` node and then lists the members. Its watch
/// on `ready` can fire between those two steps. If the list then has too few members, the Curator
/// member hangs and ignores its timeout.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn leave_timeout_returns_when_curator_member_hangs() {
    on_both_servers(async |_, target| {
        const BARRIER_TIMEOUT: Duration = Duration::from_millis(200);
        let ours = client(&target).await;
        let proxy = target.proxy();
        // Use a dedicated process, because the Java thread never returns.
        let curator = blocking(Curator::start_dedicated).await.unwrap();
        let java = Arc::new(curator.connect(proxy.addr()).await);
        let barrier = DistributedDoubleBarrier::new(&ours, PATH, 4).unwrap();
        // Curator has already checked for `ready` when it sends its create request.
        let creates = [OpCode::CREATE, OpCode::CREATE2];
        proxy.stall_at_request(&creates);
        let waiting = tokio::spawn({
            let java = Arc::clone(&java);
            async move {
                java.acquire(Recipe::DoubleBarrier(4), PATH, BARRIER_TIMEOUT)
                    .await
            }
        });
        let wait_sent = async |opcodes: &[OpCode]| {
            until("Curator sends the expected request", async || {
                proxy.requests().iter().any(|op| opcodes.contains(op))
            })
            .await;
        };
        wait_sent(&creates).await;
        let enter = || with_timeout(barrier.enter());
        let (first, second, third, fourth) = tokio::join!(enter(), enter(), enter(), enter());
        drop((second, third, fourth));
        wait_children(&ours, PATH, 2).await;
        // Once Curator has been notified that `ready` was created, it waits without a timeout.
        java.wait_wakeups(1).await;
        proxy.heal();
        wait_children(&ours, PATH, 3).await;
        wait_sent(&[OpCode::GET_CHILDREN, OpCode::GET_CHILDREN2]).await;
        assert_times_out(first.unwrap().leave_timeout(BARRIER_TIMEOUT * 5)).await;
        assert!(!waiting.is_finished());
        let participants = barrier.participants().await.unwrap();
        assert_eq!(
            participants.len(),
            1,
            "Curator's member must still be in the barrier"
        );
        waiting.abort();
        curator.kill();
    });
}
