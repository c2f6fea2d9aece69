//! The table of callers, which shows who gains and who loses from a change to who goes next.
//!
//! Each of the [`rows`] runs a mix of callers against one recipe, on paused time. It fails if the
//! recipe has too many holders, or if a kind of caller is clearly worse off than in `baseline.txt`.
//! After an intended change, rewrite that file, and commit it with the change:
//!
//! ```sh
//! ZK_CALLERS=write cargo test --workspace --test callers
//! ```

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod baseline;
mod figures;
mod load;
mod mix;
mod rows;
mod target;

/// Another seed gives other calls, whose figures cannot be compared with the baseline.
const BASELINE_SEED: u64 = 1;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn check(name: &str, row: mix::Row) {
    let seed = testkit::seed();
    let figures = load::run(&row, seed).await;
    print!("{}", figures.table(name));
    if seed != BASELINE_SEED {
        return;
    }
    if std::env::var("ZK_CALLERS").is_ok_and(|mode| mode == "write") {
        baseline::write(name, &figures);
    } else {
        baseline::assert_no_loss(name, &figures);
    }
}
