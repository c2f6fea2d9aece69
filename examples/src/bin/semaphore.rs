//! How do at most so many clients use something at the same time? Six uploads share two leases, and
//! later four, because the number of leases is kept in a node that an operator can change while
//! uploads are under way.
//!
//! Without arguments it starts a server of its own inside this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use examples::server::Server;
use zk_client::Client;
use zk_recipes::{InterProcessSemaphoreV2, SharedCount};

type Failure = Box<dyn std::error::Error + Send + Sync>;

const UPLOADS: &str = "/examples/uploads";
const LEASES: &str = "/examples/uploads-leases";
const UPLOAD: Duration = Duration::from_millis(100);

/// How many uploads are under way, and the most there ever were.
#[derive(Debug, Default)]
struct UnderWay {
    now: AtomicUsize,
    most: AtomicUsize,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let operator = server.client().await?;
    let leases = SharedCount::new(&operator, LEASES, 2)?;
    leases.set(2).await?;

    let few = uploads(&server).await?;
    leases.set(4).await?;
    let more = uploads(&server).await?;
    if few > 2 || more > 4 {
        return Err(format!("{few} uploads at once with 2 leases, {more} with 4").into());
    }
    println!("correct: at most {few} uploads at once with 2 leases, and {more} with 4");
    Ok(operator.close().await?)
}

/// Lets six clients upload; returns how many did so at the same time, at most.
async fn uploads(server: &Server) -> Result<usize, Failure> {
    let under_way = Arc::new(UnderWay::default());
    let mut clients = Vec::new();
    for name in ["ada", "ben", "cleo", "dan", "eve", "fay"] {
        let client = server.client().await?;
        clients.push(tokio::spawn(upload(name, client, Arc::clone(&under_way))));
    }
    for client in clients {
        client.await??;
    }
    Ok(under_way.most.load(Ordering::SeqCst))
}

async fn upload(
    name: &'static str,
    client: Client,
    under_way: Arc<UnderWay>,
) -> Result<(), Failure> {
    let leases = SharedCount::new(&client, LEASES, 2)?;
    let semaphore = InterProcessSemaphoreV2::new(&client, UPLOADS, &leases)?;
    let lease = semaphore.acquire().await?;
    let work = async {
        let now = under_way.now.fetch_add(1, Ordering::SeqCst) + 1;
        under_way.most.fetch_max(now, Ordering::SeqCst);
        println!("{name} uploads, with {} others", now - 1);
        tokio::time::sleep(UPLOAD).await;
        under_way.now.fetch_sub(1, Ordering::SeqCst);
    };
    lease.run(work).await?;
    lease.release().await?;
    Ok(client.close().await?)
}
