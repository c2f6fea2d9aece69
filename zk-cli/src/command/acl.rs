//! Who may do what with a node, and as whom a server knows this session.

use clap::Args;
use secrecy::SecretString;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::permissions::parse_acl;
use crate::session::Session;

/// Show who may do what with a node
///
/// Each line is as setAcl takes it. A server hides the hashes of passwords from those who may not
/// change the list.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk getAcl /app/config")]
pub(crate) struct GetAcl {
    /// The node
    path: String,
    /// Show the node's metadata, too
    #[arg(short)]
    stat: bool,
}

impl GetAcl {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let reply = session.client()?.get_acl(&self.path).await?;
        Ok(output.print(&view::NodeAcl {
            path: &self.path,
            acl: &reply.acl,
            stat: self.stat.then_some(reply.stat),
        })?)
    }
}

/// Add credentials to those of this session
///
/// Outside of zk shell this only tells whether a server takes them: give --auth to the command that
/// needs them. Other users of the host can see the command line, but not the environment's ZK_AUTH.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, and there addauth digest bob:secret"
)]
pub(crate) struct AddAuth {
    /// Such as digest
    scheme: String,
    /// Such as bob:secret
    #[arg(default_value = "", hide_default_value = true)]
    credentials: SecretString,
}

impl AddAuth {
    pub(super) async fn run(self, session: &Session) -> Result<(), Failure> {
        session.add_auth(&self.scheme, &self.credentials).await
    }
}

/// Replace the list of who may do what with a node
///
/// An entry is scheme:id:perms, with perms out of cdrwa: create and delete children, read, write,
/// and administer, which is to use this command. Entries are separated by commas.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk --auth digest:bob:secret setAcl /app/config auth::cdrwa,world:anyone:r"
)]
pub(crate) struct SetAcl {
    /// The node
    path: String,
    /// The entries
    acl: String,
    /// Only if this is the version of the node's own list
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
    /// Do so for all nodes below it, too
    #[arg(short = 'R')]
    recursive: bool,
    /// Show the node's metadata afterwards
    #[arg(short)]
    stat: bool,
}

impl SetAcl {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let acl = parse_acl(&self.acl).map_err(Failure::usage)?;
        let (client, path) = (session.client()?, self.path.as_str());
        let mut set = client.set_acl(path, acl.clone());
        if let Some(version) = self.version {
            set = set.version(version);
        }
        let stat = set.await?;
        let mut pending = match self.recursive {
            true => vec![path.to_owned()],
            false => Vec::new(),
        };
        while let Some(parent) = pending.pop() {
            let children = match client.get_children(&parent).await {
                Ok(children) => children.names,
                // Deleted meanwhile.
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(error.into()),
            };
            for name in children {
                let child = format!("{}/{name}", parent.trim_end_matches('/'));
                match client.set_acl(&child, acl.clone()).await {
                    Ok(_) => pending.push(child),
                    Err(error) if error.is_no_node() => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let show_stat = self.stat;
        Ok(output.print(&view::Written {
            path,
            stat,
            show_stat,
        })?)
    }
}

/// Show as whom a server knows this session
///
/// Servers before 3.7 do not tell it.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk --auth digest:bob:secret whoami"
)]
pub(crate) struct WhoAmI {}

impl WhoAmI {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let identities = session.client()?.who_am_i().await?;
        Ok(output.print(&view::Identities(&identities))?)
    }
}
