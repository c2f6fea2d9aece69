//! Acquiring an `InterProcessMutex` again while holding it.
//!
//! Calls to `with_lock` nest at any depth. Code that calls `acquire` twice in a row, as is
//! usual with Curator, goes inside `reentrant`.

use examples::server::Server;
use zk_recipes::locks::reentrant;
use zk_recipes::{Error, InterProcessMutex};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    let mutex = InterProcessMutex::new(&client, "/examples/reentrant-lock")?;

    // The nested calls reenter the lock, but still exclude each other.
    let report = mutex
        .with_lock(async |_| tokio::try_join!(append(&mutex, "header"), append(&mutex, "body")));
    report.await??;

    reentrant(async {
        let outer = mutex.acquire().await?;
        let inner = mutex.acquire().await?;
        inner.release().await?;
        println!("still held after the inner release: {}", outer.is_held());
        outer.release().await
    })
    .await?;

    reentrant(count_down(&mutex, 3)).await?;

    if !mutex.participants().await?.is_empty() {
        return Err("the lock is still held".into());
    }
    println!("correct: the last release freed the lock");
    Ok(client.close().await?)
}

/// Takes the lock, whether or not the caller holds it.
async fn append(mutex: &InterProcessMutex, line: &str) -> Result<(), Error> {
    let work = mutex.with_lock(async |guard| println!("{line}, token {}", guard.fencing_token()));
    work.await
}

/// Acquires the lock once per level of recursion.
async fn count_down(mutex: &InterProcessMutex, level: u32) -> Result<(), Error> {
    let guard = mutex.acquire().await?;
    println!("level {level}, token {}", guard.fencing_token());
    if level > 1 {
        Box::pin(count_down(mutex, level - 1)).await?;
    }
    guard.release().await
}
