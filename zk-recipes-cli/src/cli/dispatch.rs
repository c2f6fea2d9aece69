//! The list of all subcommands, and the dispatch to their `run` methods.

use std::ffi::OsString;

use clap::Subcommand;

use crate::cli::setup;
use crate::cli::shell::Shell;
use crate::command::admin::{data_files, four_letter_word, info, quota, reconfig, status, top};
use crate::command::nodes::{acl, diff, du, edit, find, grep, list, node, transfer, watch};
use crate::command::recipes::{
    barrier, cache, count, discover, double_barrier, election, group, job, leader, lock,
    participants, partitions, persistent_node, work_queue,
};
use crate::failure::Failure;
use crate::output::Output;
use crate::session::Session;
use crate::sys;

/// A `zk` subcommand.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Ls(list::Ls),
    Tree(list::TreeCommand),
    Get(node::Get),
    Set(node::Set),
    Create(node::Create),
    Delete(node::Delete),
    Deleteall(node::DeleteAll),
    Stat(node::StatCommand),
    Sync(node::Sync),
    #[command(name = "getAcl", alias = "getacl")]
    GetAcl(acl::GetAcl),
    #[command(name = "setAcl", alias = "setacl")]
    SetAcl(acl::SetAcl),
    #[command(name = "whoami")]
    WhoAmI(acl::WhoAmI),
    #[command(name = "getAllChildrenNumber", alias = "getallchildrennumber")]
    GetAllChildrenNumber(info::GetAllChildrenNumber),
    #[command(name = "getEphemerals", alias = "getephemerals")]
    GetEphemerals(info::GetEphemerals),
    Config(info::Config),
    Reconfig(reconfig::Reconfig),
    #[command(name = "addauth", alias = "addAuth")]
    AddAuth(acl::AddAuth),
    #[command(name = "addWatch", alias = "addwatch")]
    AddWatch(watch::AddWatch),
    #[command(name = "removewatches", alias = "removeWatches")]
    RemoveWatches(watch::RemoveWatches),
    #[command(name = "setquota", alias = "setQuota")]
    SetQuota(quota::SetQuota),
    #[command(name = "listquota", alias = "listQuota")]
    ListQuota(quota::ListQuota),
    #[command(name = "delquota", alias = "delQuota")]
    DelQuota(quota::DelQuota),
    Version(info::Version),
    Shell(Shell),
    Completion(setup::Completion),
    #[command(name = "man")]
    Manual(setup::Manual),
    Watch(watch::Watch),
    Cache(cache::Cache),
    Export(transfer::Export),
    Import(transfer::Import),
    #[command(name = "cp")]
    Copy(transfer::Copy),
    Find(find::Find),
    Grep(grep::Grep),
    Du(du::Du),
    Diff(diff::Diff),
    Edit(edit::Edit),
    Dump(data_files::Dump),
    Verify(data_files::Verify),
    Repair(data_files::Repair),
    #[command(name = "4lw")]
    FourLetterWord(four_letter_word::FourLetterWord),
    Status(status::Status),
    Top(top::Top),
    #[cfg(feature = "ui")]
    Ui(crate::ui::Ui),
    Lock(lock::Lock),
    Semaphore(lock::Semaphore),
    SemaphoreMutex(lock::SemaphoreMutex),
    #[command(name = "multilock")]
    MultiLock(lock::MultiLock),
    Latch(election::Latch),
    Elect(election::Elect),
    Leader(leader::Leader),
    Group(group::Group),
    PersistentNode(persistent_node::PersistentNodeCommand),
    Discover(discover::Discover),
    Job(job::Job),
    Partitions(partitions::Partitions),
    Barrier(barrier::Barrier),
    DoubleBarrier(double_barrier::DoubleBarrier),
    Queue(work_queue::Queue),
    Count(count::Count),
    AtomicLong(count::AtomicLong),
    Participants(participants::Participants),
    Explain(participants::Explain),
}

/// The terminal access that a command requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TerminalUse {
    /// The command only writes output.
    OutputOnly,
    /// The command needs exclusive control of signals and the terminal, because it waits for other
    /// clients or runs a child process.
    Signals,
    /// The command needs stdin in addition to signals and the terminal.
    Stdin,
}

impl Command {
    /// Returns the arguments after `--` if this command holds a resource.
    fn child_command(&self) -> Option<&[OsString]> {
        match self {
            Self::Lock(lock) => Some(lock.child_command()),
            Self::Semaphore(semaphore) => Some(semaphore.child_command()),
            Self::SemaphoreMutex(lock) => Some(lock.child_command()),
            Self::MultiLock(locks) => Some(locks.child_command()),
            Self::Latch(latch) => Some(latch.child_command()),
            Self::Elect(elect) => Some(elect.child_command()),
            Self::DoubleBarrier(barrier) => Some(barrier.child_command()),
            Self::PersistentNode(node) => Some(node.child_command()),
            Self::Group(group) => group.child_command(),
            Self::Discover(discover) => discover.child_command(),
            // Without a child command, `create -e` returns immediately in the shell, because the
            // shell's session keeps the node alive.
            Self::Create(create) => {
                Some(create.child_command()).filter(|command| !command.is_empty())
            }
            _ => None,
        }
    }

    pub(crate) fn terminal_use(&self) -> TerminalUse {
        let child_command = self.child_command();
        let reads_stdin = match self {
            Self::Create(create) => create.reads_stdin(),
            Self::Set(set) => set.reads_stdin(),
            Self::Import(import) => import.reads_stdin(),
            Self::Queue(queue) => queue.reads_stdin(),
            _ => child_command.is_some_and(<[_]>::is_empty),
        };
        let handles_signals = match self {
            Self::Queue(queue) => queue.is_take(),
            Self::Export(export) => export.writes_file(),
            #[cfg(feature = "ui")]
            Self::Ui(_) => true,
            Self::Edit(_) | Self::Shell(_) | Self::Top(_) => true,
            _ => false,
        };
        if reads_stdin {
            TerminalUse::Stdin
        } else if handles_signals || child_command.is_some() {
            TerminalUse::Signals
        } else {
            TerminalUse::OutputOnly
        }
    }

    /// Runs the command and returns its exit status.
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        // The shell outlives a failed command, and each of its commands is checked separately.
        let is_shell = matches!(self, Self::Shell(_));
        tokio::select! {
            biased;
            result = self.dispatch_in_chroot(session, output) => result,
            failure = four_letter_word::wait_for_tls_failure(session), if !is_shell => Err(failure),
        }
    }

    /// Like [`dispatch`](Self::dispatch), but fails if the command needs a chroot that is missing.
    async fn dispatch_in_chroot(
        self,
        session: &Session,
        output: &mut Output,
    ) -> Result<u8, Failure> {
        let ignores_chroot = matches!(
            self,
            Self::AddAuth(_) | Self::Reconfig(_) | Self::Shell(_) | Self::WhoAmI(_)
        );
        let has_trouble_status = matches!(self, Self::Diff(_) | Self::Grep(_));
        let command = Box::pin(self.dispatch(session, output));
        if ignores_chroot {
            return command.await;
        }
        match session.run_in_chroot(command).await {
            Ok(result) => result,
            Err(failure) if has_trouble_status => Err(failure.with_trouble_status()),
            Err(failure) => Err(failure),
        }
    }

    async fn dispatch(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        if self
            .child_command()
            .is_some_and(|command| !command.is_empty())
        {
            sys::check_can_supervise()?;
        }
        match self {
            Self::Ls(ls) => ls.run(session, output).await,
            Self::Tree(tree) => tree.run(session, output).await,
            Self::Get(get) => get.run(session, output).await,
            Self::Set(set) => set.run(session, output).await,
            Self::Create(create) => return create.run(session, output).await,
            Self::Delete(delete) => delete.run(session).await,
            Self::Deleteall(delete) => delete.run(session).await,
            Self::Stat(stat) => stat.run(session, output).await,
            Self::Sync(sync) => sync.run(session).await,
            Self::GetAcl(get) => get.run(session, output).await,
            Self::SetAcl(set) => set.run(session, output).await,
            Self::WhoAmI(who) => who.run(session, output).await,
            Self::GetAllChildrenNumber(count) => count.run(session, output).await,
            Self::GetEphemerals(get) => get.run(session, output).await,
            Self::Config(config) => config.run(session, output).await,
            Self::Reconfig(reconfig) => reconfig.run(session, output).await,
            Self::AddAuth(add) => add.run(session).await,
            Self::AddWatch(watch) => watch.run(session, output).await,
            Self::RemoveWatches(remove) => remove.run(session),
            Self::SetQuota(set) => set.run(session).await,
            Self::ListQuota(list) => list.run(session, output).await,
            Self::DelQuota(delete) => delete.run(session).await,
            Self::Version(version) => version.run(output),
            // Boxed because the shell calls this function recursively.
            Self::Shell(shell) => return Box::pin(shell.run(session, output)).await,
            Self::Completion(completion) => completion.run(output),
            Self::Manual(manual) => manual.run(output),
            Self::Watch(watch) => watch.run(session, output).await,
            Self::Cache(cache) => cache.run(session, output).await,
            Self::Export(export) => export.run(session, output).await,
            Self::Import(import) => import.run(session, output).await,
            Self::Copy(copy) => copy.run(session, output).await,
            Self::Find(find) => return find.run(session, output).await,
            Self::Grep(grep) => return grep.run(session, output).await,
            Self::Du(du) => return du.run(session, output).await,
            Self::Diff(diff) => return diff.run(session, output).await,
            Self::Edit(edit) => edit.run(session, output).await,
            Self::Dump(dump) => dump.run(output),
            Self::Verify(verify) => verify.run(output),
            Self::Repair(repair) => repair.run(output),
            Self::Status(status) => status.run(session, output).await,
            Self::FourLetterWord(word) => word.run(session, output).await,
            Self::Top(top) => top.run(session, output).await,
            #[cfg(feature = "ui")]
            Self::Ui(ui) => ui.run(session, output).await,
            Self::Lock(lock) => return lock.run(session, output).await,
            Self::Semaphore(semaphore) => return semaphore.run(session, output).await,
            Self::SemaphoreMutex(lock) => return lock.run(session, output).await,
            Self::MultiLock(locks) => return locks.run(session, output).await,
            Self::Latch(latch) => return latch.run(session, output).await,
            Self::Elect(elect) => return elect.run(session, output).await,
            Self::Leader(leader) => leader.run(session, output).await,
            Self::Group(group) => return group.run(session, output).await,
            Self::PersistentNode(node) => return node.run(session, output).await,
            Self::Discover(discover) => return discover.run(session, output).await,
            Self::Partitions(group) => group.run(session, output).await,
            Self::Job(job) => job.run(session, output).await,
            Self::Barrier(barrier) => barrier.run(session).await,
            Self::DoubleBarrier(barrier) => return barrier.run(session, output).await,
            Self::Queue(queue) => queue.run(session, output).await,
            Self::Count(count) => count.run(session, output).await,
            Self::AtomicLong(number) => number.run(session, output).await,
            Self::Participants(participants) => participants.run(session, output).await,
            Self::Explain(explain) => explain.run(session, output).await,
        }
        .map(|()| 0)
    }
}
