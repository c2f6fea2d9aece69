//! ACL and authentication commands: `getAcl`, `setAcl`, `addauth` and `whoami`.

use clap::Args;
use futures_util::future::join_all;
use secrecy::SecretString;
use zk_client::{Acl, Client};

use super::walk::MAX_CONCURRENT_REQUESTS;
use crate::failure::Failure;
use crate::output::{Output, view};
use crate::permissions::parse_acl;
use crate::session::Session;

/// Print a node's ACL
///
/// Prints one entry per line, in the format that setAcl accepts. The server hides password hashes
/// from clients without the admin permission.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk getAcl /app/config")]
pub(crate) struct GetAcl {
    /// Path of the node
    path: String,
    /// Also print the node's stat
    #[arg(short)]
    stat: bool,
}

impl GetAcl {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let reply = session.client()?.get_acl(&self.path).await?;
        Ok(output.print(&view::NodeAcl {
            path: &self.path,
            acl: &reply.acl,
            stat: self.stat.then_some(reply.stat),
        })?)
    }
}

/// Add credentials to the current session
///
/// Outside zk shell, this only checks that the server accepts the credentials. To authenticate a
/// single command, pass --auth or set ZK_AUTH. Unlike the command line, ZK_AUTH is not visible to
/// other users of the host.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk shell, then addauth digest bob:secret"
)]
pub(crate) struct AddAuth {
    /// Authentication scheme, such as digest
    scheme: String,
    /// Credentials for the scheme, such as bob:secret
    #[arg(default_value = "", hide_default_value = true)]
    credentials: SecretString,
}

impl AddAuth {
    pub(crate) async fn run(self, session: &Session) -> Result<(), Failure> {
        session.add_auth(&self.scheme, &self.credentials).await
    }
}

/// Set a node's ACL
///
/// The ACL is a comma-separated list of scheme:id:perms entries and replaces the current one. The
/// permissions are c (create children), d (delete children), r (read), w (write) and a (admin,
/// required to set the ACL).
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk --auth digest:bob:secret setAcl /app/config \
        auth::cdrwa,world:anyone:r"
)]
pub(crate) struct SetAcl {
    /// Path of the node
    path: String,
    /// Comma-separated scheme:id:perms entries
    acl: String,
    /// Expected ACL version of the node (not checked for descendants)
    #[arg(short, value_name = "VERSION", allow_negative_numbers = true)]
    version: Option<i32>,
    /// Also set the ACL of all descendants
    #[arg(short = 'R')]
    recursive: bool,
    /// Print the node's stat after the update
    #[arg(short)]
    stat: bool,
}

impl SetAcl {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let acl = parse_acl(&self.acl).map_err(Failure::usage)?;
        let (client, path) = (session.client()?, self.path.as_str());
        let mut set = client.set_acl(path, acl.clone());
        if let Some(version) = self.version {
            set = set.version(version);
        }
        let stat = set.await?;
        if self.recursive {
            set_descendants(client, path, &acl).await?;
        }
        let show_stat = self.stat;
        Ok(output.print(&view::Written {
            path,
            stat,
            show_stat,
        })?)
    }
}

/// Sets the ACL of every node below `root`, with pipelined requests.
///
/// Each node is listed after its ACL is set, because only the new ACL may permit that.
async fn set_descendants(client: &Client, root: &str, acl: &[Acl]) -> Result<(), Failure> {
    let mut pending = child_paths(client, root).await?;
    while !pending.is_empty() {
        let batch = pending.split_off(pending.len().saturating_sub(MAX_CONCURRENT_REQUESTS));
        let updates = batch.iter().map(|path| set_and_list(client, path, acl));
        for children in join_all(updates).await {
            pending.extend(children?);
        }
    }
    Ok(())
}

/// Sets the ACL of a node that may have been deleted, and returns the paths of its children.
async fn set_and_list(client: &Client, path: &str, acl: &[Acl]) -> Result<Vec<String>, Failure> {
    match client.set_acl(path, acl.to_vec()).await {
        Ok(stat) if stat.num_children > 0 => child_paths(client, path).await,
        Err(error) if !error.is_no_node() => Err(error.into()),
        _ => Ok(Vec::new()),
    }
}

async fn child_paths(client: &Client, parent: &str) -> Result<Vec<String>, Failure> {
    let names = match client.get_children(parent).await {
        Ok(children) => children.names,
        // The node was deleted concurrently.
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let parent = parent.trim_end_matches('/');
    Ok(names
        .iter()
        .map(|name| format!("{parent}/{name}"))
        .collect())
}

/// Print the identities that this session is authenticated as
///
/// Requires ZooKeeper 3.7 or later.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk --auth digest:bob:secret whoami"
)]
pub(crate) struct WhoAmI {}

impl WhoAmI {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let identities = session.client()?.who_am_i().await?;
        Ok(output.print(&view::Identities(&identities))?)
    }
}
