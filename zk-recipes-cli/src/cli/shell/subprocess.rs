//! Runs a line of the shell in a `zk` subprocess with a separate session.
//!
//! The command's locks and nodes are released when the subprocess exits, and Ctrl-C stops the
//! command rather than the shell.

use std::process::Stdio;

use tokio::process::Command as Process;

use super::{Repl, tokenizer};
use crate::failure::Failure;
use crate::output::Output;
use crate::sys;
use crate::values::SHELL_AUTH_VAR;

impl Repl {
    /// Runs the command with history number `number` in a `zk` subprocess and returns its exit
    /// status.
    pub(super) async fn run_in_subprocess(
        &mut self,
        number: usize,
        output: &Output,
    ) -> Result<u8, Failure> {
        // Pass every setting that an option or a shell command can change. The subprocess inherits
        // the others from the environment.
        let settings = self.session.settings();
        let credentials: Vec<_> = (settings.auth.iter())
            .map(|auth| format!("{}:{}", auth.scheme(), auth.expose_secret()))
            .collect();
        let spawn_failure = |error| {
            Failure::new(format!(
                "failed to start a zk subprocess for this command: {error}; run it outside the \
                 shell"
            ))
        };
        let mut process = Process::new(std::env::current_exe().map_err(spawn_failure)?);
        process
            .env("ZK_SERVERS", settings.servers.unwrap_or_default())
            // Pass credentials in the environment, because other users can see the command line.
            .env(SHELL_AUTH_VAR, credentials.join("\n"))
            .args(output.to_args());
        if self.settings.auth.is_empty() {
            // After `connect`, the user's command must not send these to the new servers either.
            process.env_remove("ZK_AUTH");
        }
        if let Some(file) = &settings.client_configuration {
            // The variable reaches the subprocess's children, and the option overrides `ZK_TLS_*`.
            process.env("ZK_CLIENT_CONFIGURATION", file);
            if settings.tls.is_none() {
                process.arg("--client-configuration").arg(file);
            }
        }
        if let Some(file) = settings.sasl.and_then(|sasl| sasl.jaas_file) {
            process.env("ZK_SASL_JAAS_FILE", &file);
            process.arg("--jaas").arg(file);
        }
        if let Some(timeout) = settings.session_timeout {
            process.arg(format!("--session-timeout={}ms", timeout.as_millis()));
        }
        process
            .args((settings.allow_read_only == Some(true)).then_some("--read-only"))
            .args(tokenizer::split(&self.history[number]).map_err(Failure::usage)?);
        if self.interrupts.is_none() {
            process.stdin(Stdio::null());
        }
        let exit = process.status().await.map_err(spawn_failure)?;
        Ok(sys::exit_status(exit))
    }
}
