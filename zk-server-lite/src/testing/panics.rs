//! Notices the panics on a seeded test's thread, including those that a task or a recipe catches.

use std::cell::RefCell;
use std::panic::{self, PanicHookInfo};
use std::sync::Once;

use tokio::sync::oneshot;

thread_local! {
    static WATCH: RefCell<Option<Watch>> = const { RefCell::new(None) };
}

/// Waits for the first unexpected panic of a run.
struct Watch {
    /// The texts that were passed to [`allow_caught_panics`].
    expected: Vec<String>,
    report: oneshot::Sender<String>,
}

impl Watch {
    fn allows(&self, panic: &PanicHookInfo<'_>) -> bool {
        let payload = panic.payload();
        let message = match payload.downcast_ref::<String>() {
            Some(message) => message.as_str(),
            None => payload.downcast_ref::<&str>().copied().unwrap_or_default(),
        };
        self.expected.iter().any(|text| message.contains(text))
    }
}

/// Allows the tasks and jobs of a [seeded test](crate::run_seeded) to panic with a message that
/// contains `expected`.
///
/// Call it inside a test that panics on purpose, before the panic, and once for each message. It
/// lasts for the current seed's run. Any other panic still fails the test, so the assertions in its
/// jobs stay in force. So does a panic that nothing catches.
///
/// An empty `expected` allows every caught panic, also one whose payload is not a string.
///
/// ```
/// use zk_server_lite::{allow_caught_panics, run_seeded};
///
/// run_seeded(0..3, async |_seed| {
///     allow_caught_panics("on purpose");
///     let task = tokio::spawn(async { panic!("on purpose") });
///     assert!(task.await.is_err());
/// });
/// ```
///
/// # Panics
///
/// Panics unless it is called on the thread of a running seeded test.
#[track_caller]
pub fn allow_caught_panics(expected: &str) {
    assert!(
        zk_seed::is_active(),
        "`allow_caught_panics` applies to one run; call it inside the test that `run_seeded` runs"
    );
    WATCH.with_borrow_mut(|watch| {
        if let Some(watch) = watch {
            watch.expected.push(expected.to_owned());
        }
    });
}

/// Runs `test`, and panics if anything else on this thread panics before it returns.
///
/// It does not wait for the test after a panic, because the test may be waiting for the task that
/// has died.
pub(super) async fn fail_on_panic<T>(test: impl Future<Output = T>) -> T {
    install_hook();
    let (report, mut first_panic) = oneshot::channel();
    WATCH.set(Some(Watch {
        expected: Vec::new(),
        report,
    }));
    // The test outlives the `select!`, so it is dropped while unwinding, as after a panic of its
    // own. Otherwise, a mock that checks its expectations on drop would hide the cause.
    let test = std::pin::pin!(test);
    let output = tokio::select! {
        biased;
        Ok(panic) = &mut first_panic => fail(&panic),
        output = test => output,
    };
    if let Ok(panic) = first_panic.try_recv() {
        fail(&panic);
    }
    output
}

fn fail(panic: &str) -> ! {
    panic!(
        "a task or job of the test {panic}\n\
         If it panics on purpose, pass its message to `allow_caught_panics`."
    )
}

fn install_hook() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            previous(panic);
            // The thread may be exiting, and its test may have returned. Nobody listens then.
            let watch = WATCH.try_with(|watch| {
                let mut watch = watch.try_borrow_mut().ok()?;
                watch.take_if(|watch| !watch.allows(panic))
            });
            if let Ok(Some(watch)) = watch {
                drop(watch.report.send(panic.to_string()));
            }
        }));
    });
}
