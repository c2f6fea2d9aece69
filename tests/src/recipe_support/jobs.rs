//! A job that records its runs, and a simulated service that runs it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use testkit::proxy::Proxy;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use zk_client::__private::default_wall_clock;
use zk_client::Client;
use zk_recipes::jobs::{
    Guarantee, JobBuilder, JobControl, JobStatus, Run, Schedule, ScheduledJob, Timestamp,
};

use super::TICK;
use crate::server::{Connect as _, TestServer};

pub const PATH: &str = "/job";
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(9);

/// One call of the job.
#[derive(Clone, Debug)]
pub struct Call {
    pub scheduled: Timestamp,
    pub covers_from: Timestamp,
    pub attempt: u32,
    pub is_triggered: bool,
    pub started: Timestamp,
    pub succeeded: bool,
    token: u64,
    overlapped: bool,
}

/// The calls of a job on all replicas.
#[derive(Clone, Default)]
pub struct History {
    calls: watch::Sender<Vec<Call>>,
    running: Arc<Mutex<()>>,
}

impl History {
    /// Starts a replica that records each call of `work`.
    pub fn start<F>(
        &self,
        builder: JobBuilder,
        work: impl FnOnce(Run) -> F + Clone + Send + 'static,
    ) -> ScheduledJob
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let history = self.clone();
        let job = builder.start(async move |run| {
            let running = history.running.try_lock();
            let call = Call {
                scheduled: run.scheduled_time(),
                covers_from: run.covers_from(),
                attempt: run.attempt(),
                is_triggered: run.is_triggered(),
                started: now(),
                succeeded: false,
                token: run.fencing_token().get(),
                overlapped: running.is_err(),
            };
            history.calls.send_modify(|calls| calls.push(call));
            work(run).await?;
            let succeed = |calls: &mut Vec<Call>| calls.last_mut().unwrap().succeeded = true;
            history.calls.send_modify(succeed);
            Ok::<_, String>(())
        });
        job.unwrap()
    }

    /// Starts a replica whose runs succeed after `duration`.
    pub fn start_sleeper(&self, builder: JobBuilder, duration: Duration) -> ScheduledJob {
        self.start(builder, async move |_run| {
            sleep(duration).await;
            Ok(())
        })
    }

    /// Returns the calls so far, after checking that they did not overlap and had rising tokens.
    pub fn calls(&self) -> Vec<Call> {
        let calls = self.calls.borrow().clone();
        assert!(calls.iter().all(|call| !call.overlapped), "{calls:#?}");
        assert!(calls.is_sorted_by(|a, b| a.token < b.token), "{calls:#?}");
        calls
    }

    /// Waits until `count` calls have started.
    pub async fn wait(&self, count: usize) -> Vec<Call> {
        let mut calls = self.calls.subscribe();
        let started = timeout(MINUTE * 10, calls.wait_for(|calls| calls.len() >= count));
        assert!(started.await.is_ok(), "{:#?}", self.calls());
        self.calls()
    }

    /// Returns the scheduled time of each call, as `HH:MM`.
    pub fn times(&self) -> Vec<String> {
        let calls = self.calls().into_iter();
        calls.map(|call| minutes(call.scheduled)).collect()
    }
}

/// Returns the time on the simulated server's clock, or else on the system's.
pub fn now() -> Timestamp {
    default_wall_clock().now().try_into().unwrap()
}

/// Returns the time on a clock that is `seconds` ahead of the server's.
pub fn skewed_time(seconds: i64) -> SystemTime {
    let millis = now().as_millisecond() + seconds * 1000;
    SystemTime::try_from(Timestamp::from_millisecond(millis).unwrap()).unwrap()
}

pub fn minutes(time: Timestamp) -> String {
    time.strftime("%H:%M").to_string()
}

pub fn every(interval: Duration) -> Schedule {
    Schedule::every(interval).unwrap()
}

/// Asserts that `calls` are for consecutive periods.
#[track_caller]
pub fn assert_consecutive(calls: &[Call], interval: Duration) {
    let is_next = |a: &Call, b: &Call| a.scheduled + interval == b.scheduled;
    assert!(calls.is_sorted_by(is_next), "{calls:#?}");
}

/// A simulated server, whose clock starts at 22:13:20 UTC.
pub struct Service {
    pub server: TestServer,
    pub history: History,
    pub client: Client,
}

impl Service {
    pub async fn new() -> Self {
        let server = TestServer::simulated(TICK * 10);
        Self {
            client: server.client(MINUTE * 10).await,
            history: History::default(),
            server,
        }
    }

    pub async fn connect(&self) -> (Client, Proxy) {
        self.connect_with_clock(|| skewed_time(0)).await
    }

    pub async fn connect_with_clock(
        &self,
        clock: impl Fn() -> SystemTime + Send + Sync + 'static,
    ) -> (Client, Proxy) {
        let proxy = self.server.proxy();
        proxy.latency(Duration::from_millis(2));
        let builder = proxy.builder(SESSION_TIMEOUT).wall_clock(clock);
        (builder.connect().await.unwrap(), proxy)
    }

    pub fn job(&self, client: &Client, period: Duration, mode: Guarantee) -> JobBuilder {
        ScheduledJob::builder(client, PATH, every(period), mode)
    }

    /// Returns a builder for a job that is due every minute.
    pub fn minutely(&self, guarantee: Guarantee) -> JobBuilder {
        self.job(&self.client, MINUTE, guarantee)
    }

    /// Starts a replica whose runs succeed at once.
    pub fn start(&self, period: Duration, guarantee: Guarantee) -> ScheduledJob {
        let builder = self.job(&self.client, period, guarantee);
        self.history.start_sleeper(builder, Duration::ZERO)
    }

    /// Sleeps until the server's clock shows `time`, given as `HH:MM:SS`.
    pub async fn until(&self, time: &str) {
        let time: Timestamp = format!("2023-11-14T{time}Z").parse().unwrap();
        sleep(now().duration_until(time).try_into().unwrap()).await;
    }

    pub fn control(&self) -> JobControl {
        JobControl::new(&self.client, PATH).unwrap()
    }

    pub async fn status(&self) -> JobStatus {
        JobStatus::read(&self.client, PATH).await.unwrap().unwrap()
    }
}

/// Stops a replica's work without letting it tell the server.
pub async fn crash(client: &Client, proxy: &Proxy) {
    proxy.refuse(true);
    proxy.disconnect_all();
    drop(client.close().await);
}
