//! `TargetEnsemble`: the servers that a command works with besides those of `--servers`, and as whom.

use clap::Args;
use secrecy::SecretString;

use crate::arguments::parse_credentials;
use crate::failure::Failure;
use crate::session::Session;

#[derive(Debug, Args)]
pub(super) struct TargetEnsemble {
    /// The other node is on these servers, which are written as those of --servers
    #[arg(id = "others", long = "to", value_name = "SERVERS")]
    servers: Option<String>,
    /// Credentials for them; can be repeated [default: the lines of the environment's ZK_TO_AUTH, or else the same as for --servers]
    #[arg(long, value_name = "SCHEME:CREDENTIALS", requires = "others")]
    to_auth: Vec<SecretString>,
}

impl TargetEnsemble {
    /// A session there, if they are named.
    pub(super) fn session(&self, session: &Session) -> Result<Option<Session>, Failure> {
        let Some(servers) = &self.servers else {
            return Ok(None);
        };
        let auth = parse_credentials(&self.to_auth, "ZK_TO_AUTH")?;
        Ok(Some(match auth.is_empty() {
            true => session.with_servers(servers),
            false => session.with_servers_and_auth(servers, auth),
        }))
    }
}
