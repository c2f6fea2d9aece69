//! The checks of safety and progress, which see the work of all clients at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use tokio::sync::watch;
use tokio::time::Instant;
use zk_recipes::guard::FencingToken;

use super::barriers::Barriers;

#[derive(Debug, Clone)]
#[expect(dead_code, reason = "a failure prints the fields")]
pub(super) enum Violation {
    /// Too many workers were using this resource.
    Overlap(String),
    /// This resource saw a token that was not higher than the one before.
    StaleToken(String),
    /// This waiter started after `set` had returned, and passed before `remove` was called.
    PassedSetBarrier(String),
    /// This member of a double barrier was not in step with the others, although no call failed.
    OutOfStep(String),
    /// A call failed although it should wait for the outage to end.
    Failed(String),
    /// These workers and items were still waiting long after the faults. If there are none, nodes
    /// have leaked.
    NoProgress(BTreeSet<String>),
}

#[derive(Clone)]
pub(super) struct Checker {
    started: Instant,
    state: watch::Sender<State>,
    pub(super) barriers: Barriers,
}

#[derive(Default)]
struct State {
    /// The percentage of each resource that is in use.
    usage: BTreeMap<String, u32>,
    tokens: BTreeMap<String, FencingToken>,
    /// The workers and items that must complete, and those that have.
    expected: BTreeSet<String>,
    completed: BTreeSet<String>,
    is_recovering: bool,
    trace: Vec<String>,
    violation: Option<(Violation, String)>,
}

impl Checker {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: watch::Sender::default(),
            barriers: Barriers::default(),
        }
    }

    /// Runs `scenario` up to the first violation.
    pub(super) async fn run(&self, scenario: impl Future) -> Result<(), (Violation, String)> {
        tokio::select! {
            _ = scenario => {}
            () = self.wait_for(|state| state.violation.is_some()) => {}
        }
        self.state.borrow().violation.clone().map_or(Ok(()), Err)
    }

    async fn wait_for(&self, condition: impl Fn(&State) -> bool) {
        self.state.subscribe().wait_for(condition).await.unwrap();
    }

    pub(super) fn trace(&self, event: impl Display) {
        let line = format!("{:9.3} {event}", self.started.elapsed().as_secs_f64());
        tracing::info!("{line}");
        self.state.send_modify(|state| state.trace.push(line));
    }

    pub(super) fn fail(&self, violation: Violation) {
        self.state.send_modify(|state| {
            (state.violation).get_or_insert_with(|| (violation, state.trace.join("\n")));
        });
    }

    /// Records that `worker` uses `percent` of `resource` until the result is dropped.
    pub(super) fn start_work<'a>(
        &'a self,
        worker: &'a str,
        resource: &'a str,
        percent: u32,
    ) -> Work<'a> {
        self.trace(format_args!("{worker} starts on {resource}"));
        (self.state).send_modify(|it| *it.usage.entry(resource.to_owned()).or_default() += percent);
        if self.state.borrow().usage[resource] > 100 {
            self.fail(Violation::Overlap(resource.to_owned()));
        }
        Work {
            checker: self,
            worker,
            resource,
            percent,
        }
    }

    pub(super) fn check_token(&self, resource: &str, token: FencingToken) {
        let mut last = None;
        (self.state).send_modify(|it| last = it.tokens.insert(resource.to_owned(), token));
        if last >= Some(token) {
            self.fail(Violation::StaleToken(resource.to_owned()));
        }
    }

    pub(super) fn start_recovery(&self) {
        self.trace("all faults are cleared");
        self.state.send_modify(|state| state.is_recovering = true);
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.state.borrow().is_recovering
    }

    /// Requires a call to [`complete`](Self::complete) for this worker or item.
    pub(super) fn expect(&self, name: &str) {
        (self.state).send_modify(|it| it.expected.extend([name.to_owned()]));
    }

    pub(super) fn complete(&self, name: &str) {
        (self.state).send_modify(|it| it.completed.extend([name.to_owned()]));
    }

    pub(super) fn pending(&self) -> BTreeSet<String> {
        let state = self.state.borrow();
        &state.expected - &state.completed
    }

    pub(super) async fn wait_for_progress(&self) {
        self.wait_for(|it| it.expected.is_subset(&it.completed))
            .await;
    }
}

/// Work in progress, which stops when it is dropped.
pub(super) struct Work<'a> {
    checker: &'a Checker,
    worker: &'a str,
    resource: &'a str,
    percent: u32,
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        let Self {
            checker,
            worker,
            resource,
            percent,
        } = *self;
        checker.trace(format_args!("{worker} stops on {resource}"));
        (checker.state).send_modify(|it| *it.usage.get_mut(resource).unwrap() -= percent);
    }
}
