//! Runs a test in a process of its own.

use std::process::Command;

const CHILD_VAR: &str = "ZK_TEST_ISOLATED";

/// Reruns the calling test in a new process, and returns `true` only in that process.
///
/// Use this for a test that needs most of the process's file descriptors, or whose descriptors no
/// other test's child may inherit. `ulimit` has arguments for the shell command of that name, such
/// as `-n 256`, and requires Unix.
///
/// # Panics
/// If the test fails in the new process.
#[must_use]
pub fn isolate(ulimit: Option<&str>) -> bool {
    if std::env::var_os(CHILD_VAR).is_some() {
        return true;
    }
    let test = std::env::current_exe().expect("the test binary exists");
    let mut command = Command::new(&test);
    if let Some(limits) = ulimit {
        command = Command::new("sh");
        let script = format!("ulimit {limits} && exec \"$0\" \"$@\"");
        command.args(["-c", &script]).arg(test);
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the thread is named after the test");
    command.args([name, "--exact", "--include-ignored"]);
    let output = command.env(CHILD_VAR, "1").output();
    let output = output.expect("the test binary starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains(". 1 passed"), "{stdout}{output:?}");
    false
}
