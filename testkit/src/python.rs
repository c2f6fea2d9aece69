//! Finds a Python that has kazoo, the Python client for ZooKeeper.

use std::process::{Command, Stdio};

/// Names the variable that chooses the Python; by default it is `python3`.
pub const PYTHON_VAR: &str = "ZK_TEST_PYTHON";

/// The Python to run.
///
/// # Errors
/// When it does not run, or has no kazoo.
pub fn with_kazoo() -> Result<String, String> {
    let python = std::env::var(PYTHON_VAR).unwrap_or_else(|_| "python3".to_owned());
    let status = Command::new(&python)
        .args(["-c", "import kazoo"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .map_err(|error| format!("`{python}` does not run: {error}"))?;
    if status.success() {
        Ok(python)
    } else {
        Err(format!(
            "`{python}` has no kazoo ({PYTHON_VAR} names another Python)"
        ))
    }
}
