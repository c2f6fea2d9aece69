//! Another list of hosts, at moments that no script of the core can have.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::DuplexStream;
use zk_client::{Client, Host};

/// The timer of a runtime may be late by a millisecond. What is due by then comes out with the list, and is about the old one.
#[tokio::test(start_paused = true)]
async fn host_update_racing_with_overdue_attempt_uses_new_list() {
    let old: Vec<_> = (1..=10).map(|number| format!("old{number}")).collect();
    for seed in 0..10 {
        let tried = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&tried);
        // The session counts its milliseconds from between two of the timer's.
        tokio::time::advance(Duration::from_micros(500)).await;
        let client = Client::builder(old.join(","))
            .unwrap()
            .session_timeout(Duration::from_secs(10))
            .seed(seed)
            .connector(move |host: Host| {
                seen.lock().unwrap().push(host.name);
                std::future::pending::<std::io::Result<DuplexStream>>()
            })
            .start()
            .unwrap();
        tokio::task::yield_now().await;
        assert_eq!(tried.lock().unwrap().len(), 1);
        // Each host has a second.
        tokio::time::advance(Duration::from_micros(1_000_200)).await;
        assert_eq!(tried.lock().unwrap().len(), 1, "the timer is late");
        client.update_hosts("new").unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        let tried = tried.lock().unwrap().clone();
        assert_eq!(tried.last().unwrap(), "new", "{tried:?}");
        client.close().await.unwrap();
        tokio::time::advance(Duration::from_micros(500)).await;
    }
}
