//! `group`: be one of several live processes, and see who the others are.

use std::ffi::OsString;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use zk_recipes::{GroupMember, Member};

use super::persistent_node::{NodeArguments, supervise_node};
use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;

/// Join a group of live processes, or list its members
///
/// Each member is an ephemeral node PATH/ID. Java programs can take part with Curator's
/// GroupMember.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk group /workers join --id $HOSTNAME -- ./worker"
)]
pub(crate) struct Group {
    /// The path of the group
    path: String,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Join(Join),
    Members(Members),
}

impl Group {
    /// What it holds something for, if it does.
    pub(super) fn child_command(&self) -> Option<&[OsString]> {
        match &self.action {
            Action::Join(join) => Some(&join.presence.command),
            _ => None,
        }
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        match self.action {
            Action::Join(join) => join.run(&self.path, session, output).await,
            Action::Members(members) => members.run(&self.path, session, output).await.map(|()| 0),
        }
    }
}

/// Be a member while a command runs, or until standard input ends
///
/// Prints "present PATH/ID" when others can see it, and a line for each change, as persistent-node
/// does. Of two members with one ID the later one is in the group.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk group /workers join --id $HOSTNAME --data 10.0.0.7:8080 -- ./worker"
)]
struct Join {
    /// The name of this member, which no other one has
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    #[command(flatten)]
    presence: NodeArguments,
}

impl Join {
    async fn run(self, path: &str, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let client = session.client()?;
        let mut signals = self.presence.signals()?;
        // The recipe would wait for a server for ever.
        client.exists(path).await?;
        let member = GroupMember::join(client, path, &self.id, self.presence.data(client))?;
        let node = format!("{}/{}", path.trim_end_matches('/'), self.id);
        let changes = member.state_changes();
        supervise_node(&node, changes, &self.presence.command, &mut signals, output).await
    }
}

/// List who is there
///
/// A line for each member, with tabs between the fields: ID, data, session.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk group /workers members --watch"
)]
struct Members {
    /// Go on, and print a line for each change: "joined", "left" or "changed" before the other fields. "watching PATH" follows
    /// those who are there at first
    #[arg(short, long)]
    watch: bool,
}

impl Members {
    async fn run(self, path: &str, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let group = zk_recipes::Group::new(session.client()?, path)?;
        // Also before it watches: that would wait for a server for ever.
        let members = group.members().await?;
        if !self.watch {
            return Ok(output.print(&view::Members(&members))?);
        }
        let mut changes = group.changes();
        let mut is_first = true;
        while let Some(change) = changes.next().await {
            let change = change?;
            let mut print_events = |event, members: &[Member]| {
                let mut members = members.iter();
                members.try_for_each(|member| {
                    output.print(&view::MemberEvent {
                        event,
                        path,
                        member,
                    })
                })
            };
            print_events("left", &change.left)?;
            print_events("joined", &change.joined)?;
            print_events("changed", &change.changed)?;
            if std::mem::take(&mut is_first) {
                let (event, zxid) = ("watching", None);
                output.print(&view::Event { event, path, zxid })?;
            }
        }
        Ok(())
    }
}
