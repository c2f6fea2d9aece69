//! Leader selector failover between Curator 5.4.0 and `zk-recipes` on session expiry.
//!
//! Runs on `zk-server` and Apache ZooKeeper 3.8.0. See `curator_contention` for failover after a
//! process is killed.

use std::net::SocketAddr;
use std::sync::Arc;

use testkit::curator::{CuratorClient, Recipe};
use testkit::raw::kill_session;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::Client;
use zk_recipes::LeaderSelector;

use super::curator::{client, on_both_servers};

const SELECTORS: &str = "/interop/elections/selectors";

async fn kill_our_session(addr: SocketAddr, client: &Client) {
    let (session, password) = client.session_credentials().unwrap();
    let killed = blocking(move || kill_session(addr, session, password.as_bytes()));
    killed.await.unwrap();
}

/// Expires Curator's session and waits until Curator has established a new one. The wait is needed
/// because a Curator leader selector gives up if it is started before the new session exists.
async fn kill_curator_session(addr: SocketAddr, curator: &CuratorClient) {
    let (session, password) = curator.session().await;
    let killed = blocking(move || kill_session(addr, session, &password));
    killed.await.unwrap();
    curator.wait_recovered().await;
}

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
            eventually(
                "the election has the expected number of participants",
                WAIT_TIMEOUT,
                async || (selector.participants().await.unwrap().len() == count).then_some(()),
            )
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
                assert!(term.is_held() && !waiting.is_finished());
                kill_our_session(addr, &ours).await;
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
            };
            let (next, ()) = tokio::join!(with_timeout(next), expire_leader);
            assert!(next.unwrap().unwrap() > node.czxid.unsigned_abs());
            theirs.release(recipe, SELECTORS).await;
            wait_participants(0).await;
        }
    });
}
