//! Leader selector failover between Curator and `zk-recipes` on session expiry.
//!
//! Runs on `zk-server` and Apache ZooKeeper 3.8.0. See `curator_contention` for failover after a
//! process is killed.

use std::sync::Arc;

use testkit::curator::Recipe;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use zk_recipes::LeaderSelector;

use crate::support::{client, kill_curator_session, on_both_servers, until};

const SELECTORS: &str = "/interop/elections/selectors";

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn selector_takes_over_when_leader_session_expires() {
    on_both_servers(async |curator, target| {
        let addr = target.addr();
        let recipe = Recipe::LeaderSelector;
        let ours = client(&target).await;
        let theirs = Arc::new(curator.connect(addr).await);
        let selector = LeaderSelector::builder(&ours, SELECTORS).id("ours");
        let selector = selector.build().unwrap();
        let wait_participants = async |count: usize| {
            until("the participants are listed", async || {
                selector.participants().await.unwrap().len() == count
            })
            .await;
        };
        for _ in 0..3 {
            // Our selector leads while Curator's waits.
            let (sender, mut terms) = tokio::sync::mpsc::unbounded_channel();
            let working = selector.run(async |term| {
                let sent = sender.send(term.watcher().clone());
                sent.expect("the test is waiting for the term");
                std::future::pending::<Result<(), String>>().await
            });
            let expire_leader = async {
                let term = with_timeout(terms.recv()).await.unwrap();
                let waiting = tokio::spawn({
                    let theirs = Arc::clone(&theirs);
                    async move { theirs.acquire(recipe, SELECTORS, WAIT_TIMEOUT).await }
                });
                wait_participants(2).await;
                assert!(
                    term.state() == zk_recipes::guard::LockState::Held && !waiting.is_finished()
                );
                target.kill_session(&ours).await;
                (
                    term.fencing_token().get(),
                    with_timeout(waiting).await.unwrap(),
                )
            };
            let (result, (token, node)) = tokio::join!(with_timeout(working), expire_leader);
            assert!(result.unwrap_err().is_lost());
            let node = node.expect("Curator becomes the leader");
            assert!(node.czxid.unsigned_abs() > token);
            // Curator's selector leads while ours waits.
            let next = selector.run(async |term| Ok::<_, String>(term.fencing_token().get()));
            let expire_leader = async {
                wait_participants(2).await;
                assert!(theirs.has_leadership(recipe, SELECTORS).await);
                kill_curator_session(addr, &theirs).await;
                // A Curator selector gives up if it is started before the new session exists.
                theirs.wait_recovered().await;
            };
            let (next, ()) = tokio::join!(with_timeout(next), expire_leader);
            assert!(next.unwrap().unwrap() > node.czxid.unsigned_abs());
            theirs.release(recipe, SELECTORS).await;
            wait_participants(0).await;
        }
    });
}
