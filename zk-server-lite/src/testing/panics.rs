//! Notices the panics on a seeded test's thread, including those that a task or a recipe catches.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

use tokio::sync::oneshot;

thread_local! {
    /// Where the next panic on this thread is reported.
    static REPORT: Cell<Option<oneshot::Sender<String>>> = const { Cell::new(None) };
}

/// Allows the tasks and jobs of a [seeded test](crate::run_seeded) to panic.
///
/// Call it inside a test that panics on purpose, before the panic. It lasts for the current seed's
/// run. A panic that nothing catches, such as a failed assertion of the test itself, still fails
/// the test.
///
/// ```
/// use zk_server_lite::{allow_caught_panics, run_seeded};
///
/// run_seeded(0..3, async |_seed| {
///     allow_caught_panics();
///     let task = tokio::spawn(async { panic!("on purpose") });
///     assert!(task.await.is_err());
/// });
/// ```
///
/// # Panics
///
/// Panics unless it is called on the thread of a running seeded test.
#[track_caller]
pub fn allow_caught_panics() {
    assert!(
        zk_seed::is_active(),
        "`allow_caught_panics` applies to one run; call it inside the test that `run_seeded` runs"
    );
    REPORT.take();
}

/// Runs `test` until it returns or anything on this thread panics.
///
/// Returns the location and message of the first panic. It does not wait for the test after a
/// panic, because the test may be waiting for the task that has died.
pub(super) async fn run_until_panic<T>(test: impl Future<Output = T>) -> Result<T, String> {
    install_hook();
    let (report, mut first_panic) = oneshot::channel();
    REPORT.set(Some(report));
    let output = tokio::select! {
        biased;
        Ok(panic) = &mut first_panic => return Err(panic),
        output = test => output,
    };
    match first_panic.try_recv() {
        Ok(panic) => Err(panic),
        Err(_) => Ok(output),
    }
}

fn install_hook() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            previous(panic);
            // The thread may be exiting, and its test may have returned. Nobody listens then.
            if let Ok(Some(report)) = REPORT.try_with(Cell::take) {
                drop(report.send(panic.to_string()));
            }
        }));
    });
}
