//! Reading the current assignment.

use zk_client::{Client, IntoPath};

use super::layout::{Paths, decode, member_id};
use crate::error::Error;
use crate::nodes::Group;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;

/// The partitions that are assigned to one member.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::partitions::Share;
///
/// for share in Share::read_all(&client, "/consumers").await? {
///     println!("{}: {:?}", share.member, share.partitions);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct Share {
    /// The member's [id](super::PartitionerBuilder::id).
    pub member: String,
    /// The names of its partitions, sorted.
    pub partitions: Vec<String>,
}

impl Share {
    /// Reads the share of every member of the group at `path`, from any process. The result is
    /// sorted by member.
    ///
    /// A member runs a partition once its previous owner has stopped. The shares are not read
    /// atomically, so a partition that moves meanwhile can be missing or appear twice.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    /// * [`Deserialize`](crate::error::ErrorKind::Deserialize) if a share was overwritten with
    ///   other data.
    /// * The errors of [`Group::members`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn read_all<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Vec<Self>> {
        let (view, path) = (with_unlimited_retry(client), path.into_path().into_owned());
        Operation::read(client, path.clone(), async move {
            Self::fetch(&view, &path).await
        })
    }

    async fn fetch(client: &Client, path: &str) -> Result<Vec<Self>, Error> {
        let path = Paths::new(path)?.assignments;
        let mut shares = Vec::new();
        for node in Group::new(client, &path)?.members().await? {
            if let Some(member) = member_id(&node.id) {
                let partitions = decode(&format!("{path}/{}", node.id), &node.data)?;
                shares.push(Self {
                    member: member.to_owned(),
                    partitions: partitions.into_iter().collect(),
                });
            }
        }
        shares.sort_by(|a, b| a.member.cmp(&b.member));
        Ok(shares)
    }
}
