//! The `persistent-node` command, and the node monitoring code that it shares with `group` and
//! `discover`.
//!
//! The node does not protect a resource the way a lock does. If the node is lost, it is recreated
//! and the child command keeps running. Only a rejected login, after which the node cannot be
//! recreated, stops the command.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, SessionState, StateChanges, Zxid};
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::nodes::{NodeState, PersistentNode};
use zk_recipes::stream::Changes;

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::{Held, Signals, report_status, run_while_held};
use crate::output::{Output, view};
use crate::session::Session;

/// Arguments that specify an ephemeral node's data and the command to run while the node exists.
#[derive(Debug, Args)]
pub(super) struct NodeArguments {
    /// Data to store in the node [default: this host's address]
    #[arg(long, allow_hyphen_values = true)]
    data: Option<OsString>,
    /// Replace another session's node at the path, instead of waiting for it to be deleted
    #[arg(long)]
    pub(super) take_over: bool,
    /// Command to run while the node exists [default: wait for EOF on stdin]
    #[arg(last = true, value_name = "CMD")]
    pub(super) command: Vec<OsString>,
}

impl NodeArguments {
    pub(super) fn signals(&self) -> Result<Signals, Failure> {
        Signals::install(&self.command)
    }

    pub(super) fn data(&self, client: &Client) -> Bytes {
        let data = self
            .data
            .clone()
            .map(|data| data.into_encoded_bytes().into());
        data.unwrap_or_else(|| client.default_data())
    }
}

/// Maintain an ephemeral node until a command exits or stdin closes
///
/// Unlike create -e, this recreates the node if it is deleted or the session expires. Prints
/// "present PATH" once the node is visible to other clients, then a line for each state change:
///
/// * suspended: the connection was lost, but other clients still see the node
/// * absent: the node does not exist
/// * taken: another session's node is at the path
/// * refused: the server rejected the request, which will be retried
///
/// The command keeps running in all of these states. It is stopped if a server rejects the login.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk persistent-node /services/web/$HOSTNAME --data 10.0.0.7:8080 -- ./serve\n\nMissing parent nodes are created."
)]
pub(crate) struct PersistentNodeCommand {
    /// Path of the node
    path: String,
    #[command(flatten)]
    node: NodeArguments,
}

impl PersistentNodeCommand {
    pub(crate) fn child_command(&self) -> &[OsString] {
        &self.node.command
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let mut signals = self.node.signals()?;
        // Fail if no server is reachable, because the recipe would retry forever.
        client.exists(path).await?;
        let mut node = PersistentNode::builder(client, path).data(self.node.data(client));
        if self.node.take_over {
            node = node.take_over();
        }
        let node = node.start()?;
        let changes = node.state_changes();
        let command = &self.node.command;
        supervise_node(client, path, changes, command, &mut signals, output).await
    }
}

/// Waits for the recipe to create its node, then runs `command` and reports the node's state
/// changes.
///
/// Returns when the command exits or the user stops `zk`. Closing the session then deletes the
/// node.
pub(super) async fn supervise_node(
    client: &Client,
    path: &str,
    mut changes: Changes<NodeState>,
    command: &[OsString],
    signals: &mut Signals,
    output: &mut Output,
) -> Result<u8, Failure> {
    let present = async {
        loop {
            match changes.next().await {
                Some(NodeState::Present(since)) => return Ok(since),
                Some(NodeState::Refused(error)) => return Err(error.into()),
                Some(_) => {}
                None if client.state() == SessionState::AuthFailed => {
                    return Err(client.auth_failed_error().into());
                }
                None => {
                    return Err(Failure::new(format!(
                        "{path}: the session was closed before the node was created; run the \
                         command again"
                    )));
                }
            }
        }
    };
    let since = tokio::select! {
        since = present => since?,
        signal = signals.wait_for_shutdown() => {
            let message = format!("{path}: interrupted by {signal} before the node was created; \
                run the command again");
            return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message));
        }
    };
    let held = ManagedNodeHold {
        path: path.to_owned(),
        since,
        client: client.clone(),
        changes: client.state_changes(),
    };
    let mut event_output = output.clone();
    let report_changes = async {
        while let Some(state) = changes.next().await {
            let (event, zxid) = match &state {
                NodeState::Present(since) => ("present", Some(*since)),
                NodeState::Suspended => ("suspended", None),
                NodeState::TakenOver => ("taken", None),
                NodeState::Refused(_) => ("refused", None),
                // The client has failed, which `held` reports.
                NodeState::Closed => break,
                _ => ("absent", None),
            };
            let view = view::Event { event, path, zxid };
            report_status(command, &mut event_output, &view).await;
            if let NodeState::Refused(error) = state {
                // Print the cause and the hint, but keep running because the recipe retries.
                let _status = Failure::from(error).report();
            }
        }
        std::future::pending().await
    };
    let announcement = view::Event {
        event: "present",
        path,
        zxid: Some(since),
    };
    let outcome = tokio::select! {
        outcome = run_while_held(client, held, command, signals, output, &announcement) => outcome?,
        never = report_changes => never,
    };
    outcome.into_exit_status(path)
}

/// A [`Held`] implementation for a node that the recipe recreates as needed. The node is lost
/// only if the client fails.
struct ManagedNodeHold {
    path: String,
    since: Zxid,
    client: Client,
    changes: StateChanges,
}

impl Held for ManagedNodeHold {
    /// Returns the node's zxid as the fencing token. A later owner of the same path always gets a
    /// higher token.
    fn tokens(&self) -> Vec<(String, u64)> {
        vec![(self.path.clone(), self.since.0.cast_unsigned())]
    }

    fn safe_for(&self) -> Duration {
        Duration::MAX
    }

    fn state(&self) -> LockState {
        match self.client.state() {
            SessionState::AuthFailed => LockState::Lost(LossReason::AuthFailed),
            _ => LockState::Held,
        }
    }

    async fn changed(&mut self) {
        if self.changes.next().await.is_none() {
            std::future::pending().await
        }
    }

    async fn release(self) {}
}
