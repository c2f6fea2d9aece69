//! The client without any recipe: reads, writes, a watch, ephemeral nodes and transactions.
//!
//! This covers what Curator's `CrudExamples` and `TransactionExamples` do.

use examples::server::Server;
use zk_recipes::zk_client::{Client, CreateMode, EventKind};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const ROOT: &str = "/examples/crud";

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    // An interrupted run may have left nodes behind.
    client.delete(ROOT).with_children().quietly().await?;
    client.create(ROOT, "").with_parents().await?;

    // All paths below are relative to the namespace.
    let app = client.with_namespace(ROOT)?;
    create_read_update_delete(&app).await?;
    let worker = server.client().await?.with_namespace(ROOT)?;
    ephemeral_nodes(&app, worker).await?;
    transactions(&app).await?;

    client.delete(ROOT).with_children().await?;
    if let Err(error) = client.close().await {
        eprintln!("failed to close the session: {error}");
    }
    println!("correct: every operation had the expected result");
    Ok(())
}

async fn create_read_update_delete(app: &Client) -> Result<(), BoxError> {
    app.create("/settings/color", "blue").with_parents().await?;
    let (color, changed) = app.get_data("/settings/color").watch().await?;
    println!("the color is {}", String::from_utf8_lossy(&color.data));

    // With a version, a write succeeds only if the node has not changed since the read.
    let version = color.stat.version;
    let set_color = |color| app.set_data("/settings/color", color).version(version);
    set_color("green").await?;
    match set_color("red").await {
        Err(error) if error.is_bad_version() => println!("a stale write failed: {error}"),
        other => return Err(format!("expected BadVersion, got {other:?}").into()),
    }

    // The watch fires once, and does not carry the new data.
    assert_eq!(changed.await.kind, EventKind::DataChanged);
    assert_eq!(app.get_data("/settings/color").await?.data, "green");

    app.create("/settings/size", "large").or_set_data().await?;
    app.delete("/settings/color").await?;
    assert_eq!(app.get_children("/settings").await?.names, ["size"]);
    Ok(())
}

/// `worker` has its own session, as another process would.
async fn ephemeral_nodes(app: &Client, worker: Client) -> Result<(), BoxError> {
    // Without `protected`, a lost reply could leave a node whose name the worker never learns.
    let node = worker
        .create("/workers/worker-", "10.0.0.7:8080")
        .mode(CreateMode::EphemeralSequential)
        .with_parents()
        .protected()
        .await?;
    println!("the worker has the node {}", node.path);

    // The two clients may use different servers, so let this one catch up with the create.
    app.sync("/workers").await?;
    let (_node, deleted) = app.get_data(&node.path).watch().await?;
    worker.close().await?;
    assert_eq!(deleted.await.kind, EventKind::Deleted);
    println!("the node went away with the worker's session");
    Ok(())
}

async fn transactions(app: &Client) -> Result<(), BoxError> {
    let mut multi = app.multi();
    multi.create("/orders", "");
    multi.create("/stock", "1");
    multi.commit().await?;
    let stock = app.get_data("/stock").await?;

    // Two buyers have read the same stock. Each creates an order and takes the last item.
    for buyer in ["ada", "ben"] {
        let mut multi = app.multi();
        let order = multi
            .create("/orders/order-", buyer)
            .mode(CreateMode::PersistentSequential)
            .handle();
        let take_item = multi
            .set_data("/stock", "0")
            .version(stock.stat.version)
            .handle();
        match multi.commit().await {
            Ok(results) => println!("{buyer} placed {}", results[order].path),
            Err(error) if error.is_caused_by(take_item) && error.is_bad_version() => {
                println!("{buyer} was too late: {error}");
            }
            Err(error) => return Err(error.into()),
        }
    }

    // The failed transaction has not created its order either.
    assert_eq!(app.get_children("/orders").await?.names.len(), 1);
    Ok(())
}
