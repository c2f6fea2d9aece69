//! Logging for the examples.

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Sets up logging to standard error, filtered by `RUST_LOG` (for example `zk_client=debug`).
///
/// By default, only errors are logged. This uses [`Targets`] because `EnvFilter` would add a regex
/// engine to the build.
pub fn init() {
    let errors = || Targets::new().with_default(Level::ERROR);
    let filter = match std::env::var("RUST_LOG").map(|text| text.parse()) {
        Ok(Ok(filter)) => filter,
        Ok(Err(error)) => {
            eprintln!("ignoring invalid RUST_LOG: {error}");
            errors()
        }
        Err(_) => errors(),
    };
    let output = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry()
        .with(output)
        .with(filter)
        .init();
}
