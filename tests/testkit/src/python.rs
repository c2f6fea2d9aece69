//! Helpers for locating a Python interpreter that has the kazoo ZooKeeper client installed.

use std::process::{Command, Stdio};

/// The environment variable that selects the Python interpreter. Defaults to `python3`.
pub const PYTHON_VAR: &str = "ZK_TEST_PYTHON";

/// Returns the Python interpreter to use, after checking that it can import kazoo.
///
/// # Errors
/// If the interpreter cannot be run or kazoo is not installed.
pub fn with_kazoo() -> Result<String, String> {
    let python = std::env::var(PYTHON_VAR).unwrap_or_else(|_| "python3".to_owned());
    let status = Command::new(&python)
        .args(["-c", "import kazoo"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .map_err(|error| format!("failed to run `{python}`: {error}"))?;
    if status.success() {
        Ok(python)
    } else {
        Err(format!(
            "`{python}` cannot import kazoo; install it or set {PYTHON_VAR} to another interpreter"
        ))
    }
}
