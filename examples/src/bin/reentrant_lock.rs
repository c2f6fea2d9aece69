//! Acquiring an `InterProcessMutex` again while holding it.
//!
//! Both halves of this program do what this Curator code does:
//!
//! ```java
//! void report(InterProcessMutex lock) throws Exception {
//!     lock.acquire();
//!     try {
//!         append(lock, "header");
//!         append(lock, "body");
//!     } finally {
//!         lock.release();
//!     }
//! }
//!
//! void append(InterProcessMutex lock, String line) throws Exception {
//!     lock.acquire();
//!     try {
//!         System.out.println(line);
//!     } finally {
//!         lock.release();
//!     }
//! }
//! ```

use examples::server::Server;
use zk_recipes::{Error, InterProcessMutex};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    let mutex = InterProcessMutex::new(&client, "/examples/reentrant-lock")?;

    nested::report(&mutex).await?;
    counted::report(&mut mutex.handle()).await?;

    if !mutex.participants().await?.is_empty() {
        return Err("the lock is still held".into());
    }
    println!("correct: the last release freed the lock");
    Ok(client.close().await?)
}

/// For new code: calls to `with_lock` nest, and their work stops if the lock may be lost.
mod nested {
    use super::{Error, InterProcessMutex};

    pub(super) async fn report(mutex: &InterProcessMutex) -> Result<(), Error> {
        // The nested calls reenter the lock, but still exclude each other.
        let both = async |_| tokio::try_join!(append(mutex, "header"), append(mutex, "body"));
        mutex.with_lock(both).await??;
        Ok(())
    }

    /// Takes the lock, whether or not the caller holds it.
    async fn append(mutex: &InterProcessMutex, line: &str) -> Result<(), Error> {
        mutex
            .with_lock(async |guard| println!("{line}, token {}", guard.fencing_token()))
            .await
    }
}

/// For ported code: a handle stands for the Java thread, and is passed down as `&mut`.
mod counted {
    use zk_recipes::Error;
    use zk_recipes::locks::LockHandle;

    pub(super) async fn report(lock: &mut LockHandle) -> Result<(), Error> {
        // If `?` returns early, dropping `held` releases the lock, as Java's `finally` does.
        let mut held = lock.acquire().await?;
        // Joining these two calls would not compile.
        append(&mut held, "header").await?;
        append(&mut held, "body").await?;
        held.release().await
    }

    /// Takes the lock, whether or not the caller holds it.
    async fn append(lock: &mut LockHandle, line: &str) -> Result<(), Error> {
        let held = lock.acquire().await?;
        println!("{line}, count {}", held.count());
        held.release().await
    }
}
