//! Differential test of our server against Apache ZooKeeper.
//!
//! Runs the same randomly generated sequence of operations (a history) on both servers and compares
//! the results step by step. These environment variables configure a run:
//!
//! * `ZK_DIFF_SEED`: run only the history generated from this seed. By default a fixed set of seeds
//!   is used, so runs are reproducible.
//! * `ZK_DIFF_OPS`: the number of operations (default 4000).
//! * `ZK_DIFF_SHRINK_SECS`: how long to spend shrinking a failing history (default 120).
//! * `ZK_TEST_JARS`: use these jars of 3.9 as the reference instead of Debian's 3.8.0.
//! * `ZK_DIFF_SUBJECT=apache`: compare the reference with itself. A failure then indicates a bug in
//!   the test.
//!
//! Intentional differences are listed in `system::differential::DEVIATIONS_38` and `HAZARDS`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use system::differential::execute::{Trace, execute};
use system::differential::generate::{CLIENTS, history};
use system::differential::shrink::shrink;
use system::differential::step::Step;
use system::differential::{ApacheVersion, Rules, explain, first_difference};
use testkit::apache::Distribution;
use testkit::dump::SUPER_DIGEST;
use testkit::options::Options;
use testkit::server_launcher::ServerLauncher;
use tests::server::{Kind, TestServer};

fn env_u64(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name} is not a number: {text}")),
        Err(_) => default,
    }
}

fn options() -> Options {
    Options::default()
        // Sessions must not expire while a history runs.
        .set("minSessionTimeout", 600_000)
        .set("maxSessionTimeout", 900_000)
        .set("enforceQuota", true)
        .set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
}

/// Runs `steps` on a fresh server and returns the recorded results.
fn run_on(kind: Kind, rules: Rules, steps: &[Step]) -> Trace {
    let directory = tempfile::tempdir().unwrap();
    let mut server = TestServer::start_in(kind, options(), directory.path()).unwrap();
    execute(&mut server, CLIENTS, rules, steps).unwrap()
}

fn run_on_both(
    steps: &[Step],
    reference: impl FnOnce(&[Step]) -> Trace + Send,
    subject: impl FnOnce(&[Step]) -> Trace,
) -> (Trace, Trace) {
    std::thread::scope(|scope| {
        let handle = scope.spawn(|| reference(steps));
        let actual = subject(steps);
        (handle.join().unwrap(), actual)
    })
}

#[test]
#[ignore = "requires Apache ZooKeeper"]
fn random_operations_give_same_results_as_apache_zookeeper() {
    let version = match Kind::Apache.is_apache_before([3, 9, 0]) {
        true => ApacheVersion::V38,
        false => ApacheVersion::V39,
    };
    let distribution = Distribution::from_env().unwrap();
    let seeds = match env_u64("ZK_DIFF_SEED", 0) {
        0 => vec![1, 2, 3],
        seed => vec![seed],
    };
    let subject = match std::env::var("ZK_DIFF_SUBJECT").as_deref() {
        Ok("apache") => Kind::Apache,
        Ok(other) => panic!("invalid ZK_DIFF_SUBJECT={other}; expected apache"),
        Err(_) => Kind::Embedded,
    };
    for seed in seeds {
        compare(seed, &distribution, subject, Rules { version });
    }
}

fn compare(seed: u64, distribution: &Distribution, subject: Kind, rules: Rules) {
    let count = usize::try_from(env_u64("ZK_DIFF_OPS", 4000)).unwrap();
    let steps = history(seed, count, rules);
    let names = ("Apache".to_owned(), format!("{subject:?}"));
    let reference = |steps: &[Step]| run_on(Kind::Apache, rules, steps);
    let subject = |steps: &[Step]| run_on(subject, rules, steps);

    let started = Instant::now();
    let (expected, actual) = run_on_both(&steps, reference, subject);
    println!(
        "seed {seed}: {} steps in {:?}\n{}",
        steps.len(),
        started.elapsed(),
        expected.tally()
    );
    let Some(index) = first_difference(&expected, &actual) else {
        return;
    };
    let steps = &steps[..=index];
    eprintln!(
        "seed {seed}: the servers differ at step {index}; shrinking the history\n{}",
        explain(
            &steps[index..],
            (&names.0, &expected.tail(index)),
            (&names.1, &actual.tail(index))
        )
    );
    let limit = Duration::from_secs(env_u64("ZK_DIFF_SHRINK_SECS", 120));
    let launcher = ServerLauncher::start(distribution, &options()).map(Mutex::new);
    let reused_reference = |steps: &[Step]| match &launcher {
        Ok(launcher) => {
            let mut launcher = launcher.lock().unwrap();
            launcher.start_fresh().unwrap();
            execute(&mut *launcher, CLIENTS, rules, steps).unwrap()
        }
        // The launcher needs a Java compiler. If there is none, start a new server process for each
        // run.
        Err(_) => reference(steps),
    };
    let smallest = shrink(steps.to_vec(), limit, |steps| {
        let (expected, actual) = run_on_both(steps, reused_reference, subject);
        first_difference(&expected, &actual).is_some()
    });
    let (expected, actual) = run_on_both(&smallest, reference, subject);
    panic!(
        "seed {seed} (ZK_DIFF_SEED={seed} ZK_DIFF_OPS={count}): the servers differ on this minimized history:\n{}",
        explain(&smallest, (&names.0, &expected), (&names.1, &actual))
    );
}

#[test]
fn shrink_removes_irrelevant_steps() {
    let steps: Vec<_> = (0..100).map(|client| Step::Disconnect { client }).collect();
    let needed = [3, 50, 51, 99];
    let shrunk = shrink(steps, Duration::from_secs(60), |steps| {
        needed
            .iter()
            .all(|needed| steps.iter().any(|step| step.client() == Some(*needed)))
    });
    assert_eq!(shrunk, needed.map(|client| Step::Disconnect { client }));
}
