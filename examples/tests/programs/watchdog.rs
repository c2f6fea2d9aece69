//! The watchdog in `docs/recipes/leader-election.md`.

use std::io;
use std::time::Duration;

use zk_recipes::leader::LeaderTerm;

/// Runs rounds until the term ends, and fails if one takes longer than a minute.
async fn with_watchdog<F>(term: LeaderTerm, round: impl Fn() -> F) -> io::Result<()>
where
    F: Future<Output = io::Result<()>>,
{
    while !term.is_cancelled() {
        let limited = tokio::time::timeout(Duration::from_secs(60), round()).await;
        limited.map_err(|_| io::Error::other("a round took longer than a minute"))??;
        let pause = tokio::time::sleep(Duration::from_secs(1));
        term.cancellation_token().run_until_cancelled(pause).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn hung_leader_is_replaced_and_a_slow_one_is_not() -> Result<(), super::BoxError> {
    let server = zk_server_lite::ZkServer::start().await?;
    let mut replicas = Vec::new();
    for round_time in [Duration::MAX, Duration::from_secs(59)] {
        let builder = zk_recipes::zk_client::Client::builder(server.connect_string())?;
        let client = builder.connector(server.connector()).connect().await?;
        let selector = zk_recipes::LeaderSelector::builder(&client, "/leader");
        let round = move || async move {
            tokio::time::sleep(round_time).await;
            Ok(())
        };
        replicas.push(
            selector
                .auto_requeue()
                .build()?
                .spawn(move |term| with_watchdog(term, round)),
        );
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    assert!(replicas[0].is_leading());
    for _ in 0..6 {
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(replicas[1].is_leading());
    }
    Ok(())
}

#[test]
fn guide_excerpt_matches_this_file() {
    let mut blocks = include_str!("../../../docs/recipes/leader-election.md").split("```");
    let block = blocks.find(|it| it.contains("fn with_watchdog")).unwrap();
    assert!(include_str!("watchdog.rs").contains(block.trim_start_matches("rust")));
}
