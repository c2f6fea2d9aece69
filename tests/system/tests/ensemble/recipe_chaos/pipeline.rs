//! Runs the `pipeline` example through the same faults, while its processes crash and shut down.

use std::time::Duration;

use examples::pipeline::{BoxError, Pipeline, STEPS, TASKS_PER_STEP, expected_output};
use fastrand::Rng;
use tests::recipe_support::child_names;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use zk_client::{Client, Outcome};
use zk_recipes::DistributedQueue;
use zk_server_lite::{Network, ZkEnsemble, run_seeded};

use super::checker::{Checker, Violation};
use super::{assert_passes, ensemble_builder, faults, replay, seeds};

const ROOT: &str = "/pipeline";
const TICK: Duration = Duration::from_millis(500);
const SESSION: Duration = Duration::from_secs(2);
/// The number of faults, crashes and shutdowns in one run.
const EVENTS: usize = 60;
/// Keeps requests in flight for long enough that crashes fall between the writes for one task.
const LATENCY: Duration = Duration::from_millis(50);
/// Makes the pipeline last about as long as the faults.
const TASK_TIME: Duration = Duration::from_secs(1);
const RECOVERY_LIMIT: Duration = Duration::from_secs(300);
const ROLES: [Role; 5] = [
    Role::Coordinator,
    Role::Coordinator,
    Role::Worker,
    Role::Worker,
    Role::Worker,
];

#[derive(Clone, Copy, Debug)]
enum Role {
    Coordinator,
    Worker,
}

#[test]
fn pipeline_example_stays_correct_under_faults() {
    testkit::log::init_from_env();
    run_seeded(seeds(), async |seed| {
        assert_passes(async |checker| scenario(seed, checker).await).await;
    });
}

pub(super) async fn scenario(seed: u64, checker: &Checker) {
    let mut rng = Rng::with_seed(seed);
    let builder = ensemble_builder(seed).tick_time(TICK);
    let mut ensemble = builder.start().await.unwrap();
    let client = connect(&ensemble, &ensemble.network());
    let pipeline = Pipeline::new(&client, ROOT).unwrap();
    pipeline.submit().await.unwrap();

    let mut processes = ROLES.map(|role| Process::start(role, &ensemble, checker));
    let report = async {
        for step in 0..STEPS {
            let output = loop {
                match pipeline.output(step).await {
                    Err(error) => tolerate_outage(checker, "the reader", error),
                    Ok(output) => break output,
                }
            };
            checker.trace(format_args!("step {step} has the output {output}"));
            assert_eq!(output, expected_output(step), "seed {seed}");
        }
    };
    let inject_faults = async {
        for _ in 0..EVENTS {
            sleep(TASK_TIME.mul_f64(rng.f64())).await;
            let process = &mut processes[rng.usize(..ROLES.len())];
            match rng.u8(..4) {
                0 => process.shut_down(),
                1 | 2 => {
                    checker.trace(format_args!("{:?} crashes", process.role));
                    process.crash();
                    *process = Process::start(process.role, &ensemble, checker);
                }
                _ => {
                    let networks = networks(&processes);
                    checker
                        .trace(faults::inject(&mut rng, &mut ensemble, &networks, SESSION).await);
                }
            }
        }
        faults::clear(&mut ensemble, &networks(&processes)).await;
        for process in &mut processes {
            if process.shutdown.is_none() || process.task.is_finished() {
                *process = Process::start(process.role, &ensemble, checker);
            }
        }
        checker.start_recovery();
        ensemble.wait_until_serving().await;
    };
    let run = async {
        tokio::join!(report, inject_faults);
        // Tasks that were put twice are still processed, and must not change the progress.
        let tasks = DistributedQueue::new(&client, format!("{ROOT}/tasks")).unwrap();
        while !tasks.is_empty().await.is_ok_and(|is_empty| is_empty) {
            sleep(SESSION).await;
        }
        let progress = pipeline.progress().await.unwrap();
        assert_eq!(progress, STEPS * TASKS_PER_STEP, "seed {seed}");
        let dead_letters = child_names(&client, &format!("{ROOT}/tasks-dead-letters")).await;
        assert_eq!(dead_letters, [""; 0], "seed {seed}");
    };
    if timeout(RECOVERY_LIMIT, run).await.is_err() {
        checker.fail(Violation::NoProgress(["the pipeline".to_owned()].into()));
    }
}

fn connect(ensemble: &ZkEnsemble, network: &Network<ZkEnsemble>) -> Client {
    let builder = Client::builder(ensemble.connect_string()).unwrap();
    let builder = replay::with_traced_traffic(builder, network).session_timeout(SESSION);
    builder.start().unwrap()
}

fn networks(processes: &[Process]) -> Vec<Network<ZkEnsemble>> {
    processes
        .iter()
        .map(|process| process.network.clone())
        .collect()
}

/// A coordinator or a worker, with its own client and network.
struct Process {
    role: Role,
    network: Network<ZkEnsemble>,
    task: JoinHandle<()>,
    /// Dropping this shuts a worker down.
    shutdown: Option<oneshot::Sender<()>>,
}

impl Process {
    fn start(role: Role, ensemble: &ZkEnsemble, checker: &Checker) -> Self {
        let network = ensemble.network();
        network.set_latency(LATENCY);
        let pipeline = Pipeline::new(&connect(ensemble, &network), ROOT).unwrap();
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        let checker = checker.clone();
        let task = tokio::spawn(async move {
            let shutdown = async { drop(shutdown_rx.await) };
            let result = match role {
                Role::Coordinator => pipeline.coordinate().await.map_err(BoxError::from),
                Role::Worker => pipeline.work(TASK_TIME, shutdown).await,
            };
            match result {
                Ok(()) => checker.trace(format_args!("{role:?} exits")),
                Err(error) => tolerate_outage(&checker, &format!("{role:?}"), error),
            }
        });
        Self {
            role,
            network,
            task,
            shutdown: Some(shutdown_tx),
        }
    }

    fn shut_down(&mut self) {
        self.shutdown = None;
    }

    /// Disconnects the process for good, so that no cleanup reaches a server.
    fn crash(&self) {
        self.network.disconnect();
        self.task.abort();
    }
}

/// Fails the run unless an outage explains `error`. A missing result, for example, is a violation.
fn tolerate_outage(checker: &Checker, process: &str, error: BoxError) {
    let is_outage = match error.downcast_ref::<zk_recipes::Error>() {
        Some(error) => error.is_transient() || error.outcome() == Outcome::Unknown,
        None => error
            .downcast_ref()
            .is_some_and(zk_client::Error::is_transient),
    };
    if is_outage {
        checker.trace(format_args!("{process}: {error}"));
    } else {
        checker.fail(Violation::Failed(format!("{process}: {error}")));
    }
}
