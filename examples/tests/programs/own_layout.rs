//! The programs in `docs/recipes/writing-a-recipe.md`.

use std::time::Duration;

use tokio::time::sleep;
use zk_recipes::zk_client::{Client, CreateMode, Error, ZPathBuf};

/// How long before the safety deadline the work is canceled. It covers a late timer.
const MARGIN: Duration = Duration::from_millis(200);

/// Runs `work` while this process is sure to have a node under `/workers`.
///
/// Returns `None` if the work was canceled.
async fn while_present<F: Future>(client: &Client, work: F) -> Result<Option<F::Output>, Error> {
    let create = client.create("/workers/worker-", "");
    let create = create.mode(CreateMode::EphemeralSequential);
    let created = create.with_container_parents().protected().await?;
    let session = created.stat.ephemeral_owner;
    let node = OwnNode {
        client: client.with_session(session),
        path: created.path,
    };
    // `close` would otherwise delete the node while the work is still running.
    let Some(_open) = client.defer_close() else {
        return Ok(None);
    };
    let _heartbeat = node.client.quorum_heartbeat();
    if !node.client.wait_until_safe(session).await {
        return Ok(None);
    }
    tokio::select! {
        biased;
        () = node.deadline_is_near() => Ok(None),
        deleted = node.deleted() => deleted.map(|()| None),
        output = work => Ok(Some(output)),
    }
}

struct OwnNode {
    /// A view that is pinned to the node's session.
    client: Client,
    path: ZPathBuf,
}

impl OwnNode {
    async fn deadline_is_near(&self) {
        // The deadline can also jump closer, as when the client is closed.
        while self.client.safe_for() > MARGIN {
            sleep(MARGIN / 2).await;
        }
    }

    async fn deleted(&self) -> Result<(), Error> {
        // A watch fires once, and also for a change of data, so read again after each event.
        while let (Some(_), changed) = self.client.exists(&self.path).watch().await? {
            changed.await;
        }
        Ok(())
    }
}

impl Drop for OwnNode {
    fn drop(&mut self) {
        self.client.delete_in_background(self.path.as_path());
    }
}

mod tests {
    use std::future::pending;
    use std::pin::pin;

    use testkit::wait::with_timeout;
    use tokio::time::timeout;
    use zk_server_lite::{AfterDrop, Operation, ZkServer};

    use super::*;
    use crate::BoxError;

    const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

    /// Returns a server, the worker's client and another client.
    async fn start() -> Result<(ZkServer, Client, Client), BoxError> {
        let server = ZkServer::start().await?;
        let connect = async || {
            let builder = Client::builder(server.connect_string())?.connector(server.connector());
            Ok::<_, BoxError>(builder.session_timeout(SESSION_TIMEOUT).connect().await?)
        };
        let worker = connect().await?;
        let other = connect().await?;
        other.create("/workers", "").await?;
        Ok((server, worker, other))
    }

    async fn workers(client: &Client) -> Result<Vec<String>, Error> {
        Ok(client.get_children("/workers").await?.names)
    }

    async fn wait_for_no_workers(client: &Client) -> Result<(), Error> {
        loop {
            let (children, changed) = client.get_children("/workers").watch().await?;
            if children.names.is_empty() {
                return Ok(());
            }
            with_timeout(changed).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lost_create_or_reply_leaves_one_node() -> Result<(), BoxError> {
        let (server, worker, other) = start().await?;
        for is_applied in [true, false] {
            let fault = if is_applied {
                server.drop_next_reply(Operation::Create, AfterDrop::Close)
            } else {
                server.drop_next_request(Operation::Create, AfterDrop::Close)
            };
            let work = async {
                sleep(2 * SESSION_TIMEOUT).await;
                workers(&other).await
            };
            let names = while_present(&worker, work).await?;
            assert_eq!(names.ok_or("the work was canceled")??.len(), 1);
            assert!(fault.triggered());
            wait_for_no_workers(&other).await?;
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn partition_cancels_the_work_while_the_node_exists() -> Result<(), BoxError> {
        let (server, worker, other) = start().await?;
        let work = async {
            server.pause_session(worker.session_id());
            pending::<()>().await;
        };
        assert_eq!(with_timeout(while_present(&worker, work)).await?, None);
        assert_eq!(workers(&other).await?.len(), 1);
        Ok(wait_for_no_workers(&other).await?)
    }

    #[tokio::test(start_paused = true)]
    async fn expiry_cancels_the_work() -> Result<(), BoxError> {
        let (server, worker, _) = start().await?;
        let work = async {
            assert!(server.expire_session(worker.session_id()));
            pending::<()>().await;
        };
        let result = with_timeout(while_present(&worker, work)).await;
        assert!(!matches!(result, Ok(Some(()))));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn deletion_cancels_the_work_and_a_change_does_not() -> Result<(), BoxError> {
        let (_server, worker, other) = start().await?;
        let mut has_outlasted_change = false;
        let work = async {
            let path = format!("/workers/{}", workers(&other).await?[0]);
            other.set_data(&path, "changed").await?;
            sleep(SESSION_TIMEOUT).await;
            has_outlasted_change = true;
            other.delete(&path).await?;
            pending::<Result<(), Error>>().await
        };
        assert!(with_timeout(while_present(&worker, work)).await?.is_none());
        assert!(has_outlasted_change);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn close_keeps_the_node_until_the_work_is_canceled() -> Result<(), BoxError> {
        let (_server, worker, other) = start().await?;
        let mut present = pin!(while_present(&worker, pending::<()>()));
        assert!(timeout(SESSION_TIMEOUT, &mut present).await.is_err());
        // The work is not polled meanwhile, as if it were blocking its thread.
        let mut closing = pin!(worker.close());
        assert!(timeout(SESSION_TIMEOUT / 2, &mut closing).await.is_err());
        assert_eq!(workers(&other).await?.len(), 1);

        assert_eq!(with_timeout(present).await?, None);
        with_timeout(closing).await?;
        Ok(wait_for_no_workers(&other).await?)
    }

    #[test]
    fn guide_excerpts_match_their_sources() {
        let guide = include_str!("../../../docs/recipes/writing-a-recipe.md");
        let blocks: Vec<_> = guide.split("```").skip(1).step_by(2).collect();
        let (_imports, allocator) = blocks[0].split_once("\n\n").unwrap();
        assert!(include_str!("../../src/bin/worker_id.rs").contains(allocator));
        assert!(include_str!("own_layout.rs").contains(blocks[1].trim_start_matches("rust")));
    }
}
