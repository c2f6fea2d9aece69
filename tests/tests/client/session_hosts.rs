//! Tests of races between host list updates and timers.
//!
//! These races cannot be reproduced in the scripted tests of the session state machine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::DuplexStream;
use zk_client::{Client, Host};

/// Tokio's timer may fire up to a millisecond late. If the host list is updated during that delay,
/// the client handles the update and the connect timeout at the same time. The client must not use
/// the old host list afterwards.
#[tokio::test(start_paused = true)]
async fn client_uses_new_hosts_if_update_races_with_connect_timeout() {
    let old: Vec<_> = (1..=10).map(|number| format!("old{number}")).collect();
    for seed in 0..10 {
        let tried = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&tried);
        // Start the session halfway between two of the timer's millisecond ticks.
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
        // Each connection attempt times out after one second.
        tokio::time::advance(Duration::from_micros(1_000_200)).await;
        assert_eq!(
            tried.lock().unwrap().len(),
            1,
            "the timer must not have fired yet"
        );
        client.update_hosts("new").unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        let tried = tried.lock().unwrap().clone();
        assert_eq!(tried.last().unwrap(), "new", "{tried:?}");
        client.close().await.unwrap();
        tokio::time::advance(Duration::from_micros(500)).await;
    }
}
