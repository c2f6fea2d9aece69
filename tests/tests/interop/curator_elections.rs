//! Leader selectors of Curator 5.4.0 and of `zk-recipes` take over from each other when the session of the leader ends, on `zk-server` and on
//! Apache ZooKeeper 3.8.0. Processes that are killed are in `curator_contention`.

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

/// Returns when there is another session, and Curator knows it: a selector that is started before gives up.
async fn kill_curator_session(addr: SocketAddr, curator: &CuratorClient) {
    let (session, password) = curator.session().await;
    let killed = blocking(move || kill_session(addr, session, &password));
    killed.await.unwrap();
    curator.wait_recovered().await;
}

/// A selector whose session ends while it works gives way to the other side.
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
            eventually("both in the queue", WAIT_TIMEOUT, async || {
                (selector.participants().await.unwrap().len() == count).then_some(())
            })
            .await;
        };
        for _ in 0..3 {
            // Ours works, and Curator's waits.
            let (sender, term_started) = tokio::sync::oneshot::channel();
            let mut sender = Some(sender);
            let working = selector.run(|term| {
                let sent = sender.take().expect("one term").send(term);
                async move {
                    sent.expect("somebody waits");
                    std::future::pending::<Result<(), ()>>().await
                }
            });
            let expire_leader = async {
                let term = with_timeout(term_started).await.unwrap();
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
            let node = node.expect("Curator leads");
            assert!(node.czxid.unsigned_abs() > token);
            // Curator's works, and ours waits.
            let next = selector.run(async |term| Ok::<_, ()>(term.fencing_token().get()));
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
