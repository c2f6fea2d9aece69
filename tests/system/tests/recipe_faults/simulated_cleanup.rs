//! Tests that a refused or slow cleanup neither replaces nor delays the result of finished work.

use std::sync::Arc;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::with_timeout;
use tests::recipe_support::locks::{proxied, simulated_server};
use tests::recipe_support::{
    anyone, assert_message, child_names, create, fails, ok, start_outage, wait_for,
};
use tokio::time::{Instant, sleep};
use zk_client::{Client, Perms};
use zk_recipes::leader::CancellationToken;
use zk_recipes::partitions::Partitioner;
use zk_recipes::{InterProcessMutex, LeaderSelector};

const PATH: &str = "/migration";
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// What happens to the delete of the holder's node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Refused,
    Unanswered,
    Disconnected,
}

#[derive(Clone)]
struct Scenario {
    fault: Fault,
    client: Client,
    proxy: Arc<Proxy>,
}

impl Scenario {
    async fn break_cleanup(&self) {
        match self.fault {
            Fault::Refused => set_perms(&self.client, PATH, Perms::READ | Perms::ADMIN).await,
            Fault::Unanswered => self.proxy.blackhole(true),
            Fault::Disconnected => start_outage(&self.client, &self.proxy).await,
        }
    }
}

async fn set_perms(client: &Client, path: &str, perms: Perms) {
    client.set_acl(path, [anyone(perms)]).await.unwrap();
}

/// Runs `work` with each fault. It must take no longer than `with_lock`, and leave no node behind.
async fn with_each_fault(work: impl AsyncFn(Scenario)) {
    for fault in [Fault::Refused, Fault::Unanswered, Fault::Disconnected] {
        let server = simulated_server();
        let (client, proxy) = proxied(&server, SESSION_TIMEOUT).await;
        let scenario = Scenario {
            fault,
            client: client.clone(),
            proxy: proxy.into(),
        };
        create(&client, PATH, "").await;
        let started = Instant::now();
        work(scenario.clone()).await;
        let seconds = u64::from(fault == Fault::Unanswered);
        assert_eq!(started.elapsed().as_secs(), seconds, "{fault:?}");

        scenario.proxy.heal();
        scenario.proxy.disconnect_all();
        sleep(Duration::from_secs(2)).await;
        set_perms(&client, PATH, Perms::ALL).await;
        let is_empty = async || child_names(&client, PATH).await.is_empty();
        wait_for("the node is deleted", is_empty).await;
    }
}

#[tokio::test(start_paused = true)]
async fn with_lock_returns_output_despite_failed_release() {
    with_each_fault(async |scenario| {
        let mutex = InterProcessMutex::new(&scenario.client, PATH).unwrap();
        ok(mutex.with_lock(|_| scenario.break_cleanup())).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn selector_returns_job_result_despite_failed_release() {
    for result in [Ok(7), Err("no disk")] {
        with_each_fault(async |scenario| {
            let mut errors = scenario.client.background_errors();
            let selector = LeaderSelector::new(&scenario.client, PATH).unwrap();
            let run = selector.run(async |_| {
                scenario.break_cleanup().await;
                result
            });
            assert_eq!(ok(run).await, result);
            if scenario.fault == Fault::Refused {
                let reported = with_timeout(errors.next()).await.unwrap();
                assert!(reported.to_string().contains("NoAuth"), "{reported}");
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_selector_returns_job_result_despite_failed_release() {
    for (result, shuts_down) in [Ok(()), Err("no disk")]
        .into_iter()
        .flat_map(|it| [(it, false), (it, true)])
    {
        with_each_fault(async |scenario| {
            let (fault, shutdown) = (scenario.fault, CancellationToken::new());
            let selector = LeaderSelector::builder(&scenario.client, PATH);
            let selector = selector.shutdown_token(shutdown.clone()).build().unwrap();
            let handle = selector.spawn(async move |_| {
                scenario.break_cleanup().await;
                if shuts_down {
                    shutdown.cancel();
                }
                result
            });
            if result.is_err() {
                assert_message(&fails(handle.stopped()).await, "no disk");
                assert_message(&fails(handle.shutdown()).await, "no disk");
                return;
            }
            ok(handle.stopped()).await;
            // Only the call that asks for the cleanup reports its failure.
            if fault == Fault::Refused {
                assert!(fails(handle.shutdown()).await.is_no_auth());
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn selector_shutdown_reports_a_slow_or_earlier_refusal() {
    for requeues in [false, true] {
        let (client, proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
        let mut selector = LeaderSelector::builder(&client, PATH);
        if requeues {
            selector = selector.auto_requeue();
            selector = selector.requeue_delay(SESSION_TIMEOUT, SESSION_TIMEOUT);
        }
        let mut errors = client.background_errors();
        let handle = selector.build().unwrap().spawn(async |term| {
            term.cancelled().await;
            Ok::<_, String>(())
        });
        wait_for("the selector leads", async || handle.is_leading()).await;
        set_perms(&client, PATH, Perms::READ | Perms::ADMIN).await;
        if requeues {
            assert!(handle.selector().interrupt_leadership());
            with_timeout(errors.next()).await.unwrap();
        } else {
            proxy.latency(Duration::from_millis(1500));
        }
        let error = fails(handle.shutdown().timeout(SESSION_TIMEOUT)).await;
        assert!(error.is_no_auth(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn releasing_a_selectors_guard_interrupts_the_term_but_dropping_it_does_not() {
    let (client, _proxy) = proxied(&simulated_server(), SESSION_TIMEOUT).await;
    let selector = LeaderSelector::new(&client, PATH).unwrap();
    let run = selector.run(async |term| {
        drop(term.guard());
        sleep(SESSION_TIMEOUT).await;
        assert!(!term.is_cancelled());
        term.guard().unwrap().release().await?;
        with_timeout(term.cancelled()).await;
        Ok::<_, zk_recipes::Error>(7)
    });
    assert_eq!(run.await.unwrap().unwrap(), 7);
    assert!(child_names(&client, PATH).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn partitioner_shutdown_returns_task_failure_despite_failed_cleanup() {
    let server = simulated_server();
    let (client, proxy) = proxied(&server, SESSION_TIMEOUT).await;
    let member = Partitioner::builder(&client, PATH, ["a", "b"]).start(async |partition| {
        partition.cancellation_token().cancelled().await;
        if partition.name() == "a" {
            return Ok(());
        }
        sleep(Duration::from_secs(5)).await;
        Err("no checkpoint")
    });
    let member = member.unwrap();
    wait_for("the tasks run", async || member.owned().len() == 2).await;
    start_outage(&client, &proxy).await;
    assert_message(&fails(member.shutdown()).await, "no checkpoint");
}
