//! The `--to` and `--to-auth` options of commands that work across two ensembles.

use clap::Args;
use secrecy::SecretString;

use crate::command::admin::four_letter_word::wait_for_tls_failure;
use crate::failure::Failure;
use crate::session::Session;
use crate::values::{credentials_from_env, parse_credentials};

#[derive(Debug, Args)]
pub(super) struct TargetEnsemble {
    /// Connect string of the second ensemble (same format as --servers)
    #[arg(id = "others", long = "to", value_name = "SERVERS")]
    servers: Option<String>,
    /// Credentials for the --to ensemble [default: $ZK_TO_AUTH]
    ///
    /// Repeat the option to add more credentials, or put one entry per line in ZK_TO_AUTH.
    ///
    /// One of the two is required if the first ensemble has credentials. An empty value means none.
    #[arg(long, value_name = "SCHEME:CREDENTIALS", requires = "others")]
    to_auth: Vec<SecretString>,
}

impl TargetEnsemble {
    /// Runs `command` with a session for the target ensemble, or with `None` without `--to`.
    pub(super) async fn run<T>(
        &self,
        session: &Session,
        command: impl AsyncFnOnce(Option<&Session>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(target) = self.session(session)? else {
            return command(None).await;
        };
        let result = tokio::select! {
            checked = target.run_in_chroot(command(Some(&target))) => match checked {
                Ok(result) => result,
                Err(failure) => Err(failure.for_target(target.create_chroot_command())),
            },
            failure = wait_for_tls_failure(&target) => Err(failure.for_target(None)),
        };
        target.close().await;
        result
    }

    fn session(&self, session: &Session) -> Result<Option<Session>, Failure> {
        let Some(servers) = &self.servers else {
            return Ok(None);
        };
        let auth = if self.to_auth.is_empty() {
            credentials_from_env("ZK_TO_AUTH")?
        } else {
            Some(parse_credentials(&self.to_auth)?)
        };
        if auth.is_none() && !session.settings().auth.is_empty() {
            return Err(Failure::usage(
                "the first ensemble's credentials are not sent to the --to servers; pass theirs in \
                 ZK_TO_AUTH or --to-auth, or an empty value for none",
            ));
        }
        let auth = auth.unwrap_or_default();
        Ok(Some(session.with_servers_and_auth(servers, auth)))
    }
}
