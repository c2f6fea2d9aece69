//! `persistent-node`, and what it shares with the members of a group: a node that others see for as long as this process lives.
//!
//! Others get nothing when the node is gone. So the work under it is not stopped at a loss: the node is made again.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use zk_client::{Client, Zxid};
use zk_recipes::{HoldState, NodeState, NodeStateChanges, PersistentNode};

use crate::failure::{EXIT_NOT_ACQUIRED, Failure};
use crate::hold::{Held, Signals, report_status, run_while_held};
use crate::output::{Output, view};
use crate::session::Session;

/// What others see, and for how long.
#[derive(Debug, Args)]
pub(super) struct NodeArguments {
    /// What the node tells the others [default: the address of this host]
    #[arg(long, allow_hyphen_values = true)]
    data: Option<OsString>,
    /// Keep the node while this command runs, instead of until standard input ends
    #[arg(last = true, value_name = "CMD")]
    pub(super) command: Vec<OsString>,
}

impl NodeArguments {
    pub(super) fn signals(&self) -> Result<Signals, Failure> {
        Signals::install(&self.command)
    }

    pub(super) fn data(&self, client: &Client) -> Bytes {
        let data = self.data.clone().map(|data| data.into_vec().into());
        data.unwrap_or_else(|| client.default_data())
    }
}

/// Keep an ephemeral node while a command runs, or until standard input ends
///
/// Unlike the node of create -e, it is made again after a lost session, and when somebody deletes
/// it. Prints "present PATH" when others can see the node, and a line for each change: "suspended"
/// (the connection is lost, others still see it), "absent", "taken" (somebody who came later has a
/// node there) or "refused" (by a server; it is tried again). The command runs on all the same.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk persistent-node /services/web/$HOSTNAME --data 10.0.0.7:8080 -- ./serve\n\n\
                  Parents that are missing are created."
)]
pub(crate) struct PersistentNodeCommand {
    /// The node
    path: String,
    #[command(flatten)]
    presence: NodeArguments,
}

impl PersistentNodeCommand {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        &self.presence.command
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let mut signals = self.presence.signals()?;
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let node = PersistentNode::start(client, path, self.presence.data(client))?;
        let changes = node.state_changes();
        supervise_node(path, changes, &self.presence.command, &mut signals, output).await
    }
}

/// Tells how it stands with a node that a recipe keeps, until the command or the user ends that. The end of the session deletes the node.
pub(super) async fn supervise_node(
    path: &str,
    mut changes: NodeStateChanges,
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
                None => {
                    return Err(Failure::new(format!(
                        "{path}: the session is closed; run it again"
                    )));
                }
            }
        }
    };
    let since = tokio::select! {
        since = present => since?,
        signal = signals.wait_for_shutdown() => {
            let message = format!("{path}: not there before {signal} came; run it again");
            return Err(Failure::with_status(EXIT_NOT_ACQUIRED, message));
        }
    };
    let held = ManagedNodeHold {
        path: path.to_owned(),
        since,
    };
    let mut event_output = output.clone();
    let report_changes = async {
        while let Some(state) = changes.next().await {
            let (event, zxid) = match &state {
                NodeState::Present(since) => ("present", Some(*since)),
                NodeState::Suspended => ("suspended", None),
                NodeState::TakenOver => ("taken", None),
                NodeState::Refused(_) => ("refused", None),
                _ => ("absent", None),
            };
            let view = view::Event { event, path, zxid };
            report_status(command, &mut event_output, &view).await;
            if let NodeState::Refused(error) = state {
                // Why, and what to do. It is tried again.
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
        // The session timeout is irrelevant: `held` has no deadline.
        outcome = run_while_held(Duration::ZERO, held, command, signals, output, &announcement) => outcome?,
        never = report_changes => never,
    };
    outcome.into_exit_status(path)
}

/// A node that somebody else keeps: nothing is lost here.
struct ManagedNodeHold {
    path: String,
    since: Zxid,
}

impl Held for ManagedNodeHold {
    /// Of two that have the same path, the later one has the node, and the greater token.
    fn tokens(&self) -> Vec<(String, u64)> {
        vec![(self.path.clone(), self.since.0.cast_unsigned())]
    }

    fn safe_for(&self) -> Duration {
        Duration::MAX
    }

    fn state(&self) -> HoldState {
        HoldState::Held
    }

    async fn changed(&mut self) {
        std::future::pending().await
    }

    async fn release(self) {}
}
