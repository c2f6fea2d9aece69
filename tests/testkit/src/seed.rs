//! Seeding for randomized tests.

/// The environment variable that overrides the seed. `.ci/run soak` sets it to random values.
const SEED_VAR: &str = "ZK_TEST_SEED";

/// The default seed. It is fixed so that regular CI runs are reproducible.
const DEFAULT_SEED: u64 = 1;

/// Returns the seed from `ZK_TEST_SEED`, or a fixed default if the variable is not set.
///
/// Prints the seed so that a failure can be reproduced. Also seeds this thread's `fastrand`
/// generator, which the client and the recipes use for jitter and load balancing.
///
/// # Panics
/// If the variable is not a `u64`.
pub fn seed() -> u64 {
    let seed = std::env::var(SEED_VAR).map_or(DEFAULT_SEED, |text| {
        let seed = text.parse();
        seed.unwrap_or_else(|error| panic!("invalid {SEED_VAR}={text}: {error}"))
    });
    println!("{SEED_VAR}={seed}");
    fastrand::seed(seed);
    seed
}
