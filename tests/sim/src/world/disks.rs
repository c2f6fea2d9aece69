//! Simulated disk I/O and disk faults.

use std::collections::VecDeque;
use std::time::Duration;

use zk_server_lite::engine::PeerEvent;
use zk_server_lite::storage::format::memory::{CrashMode, MemoryDisk};
use zk_server_lite::storage::store::Job;
use zk_zab::{Ticket, Write};

use super::{DEFAULT_FSYNC_TIME, Event, MemberIndex, World};
use crate::checks::DiskContents;
use crate::member::DiskJob;

impl World {
    /// Crashes `member` and replaces its disk with an empty one.
    pub fn wipe(&mut self, member: usize) {
        self.crash(member, CrashMode::KeepAll);
        let host = &mut self.hosts[member];
        host.disk = MemoryDisk::new();
        self.recorder.on_wipe(self.now, member);
        if let Some(membership) = host.membership.as_ref().filter(|_| self.reconfig_enabled) {
            // The configuration files are on another volume.
            host.config = Some((*membership.committed).clone().into());
            self.recorder.logs.on_partial_loss(member);
        }
    }

    /// Makes each fsync of `member` take a random time of up to `max`.
    pub fn slow_disk(&mut self, member: usize, max: Duration) {
        self.hosts[member].fsync_time = *DEFAULT_FSYNC_TIME.start()..=max;
        self.recorder.trace(self.now, || {
            format!("fsyncs of member {member} take up to {max:?}")
        });
    }

    /// Makes each fsync of `member` take exactly `time`.
    pub fn set_fsync_time(&mut self, member: usize, time: Duration) {
        self.hosts[member].fsync_time = time..=time;
        self.recorder.trace(self.now, || {
            format!("fsyncs of member {member} take {time:?}")
        });
    }

    /// Keeps the disk of `member` from running further jobs until it is healed.
    pub fn hang_disk(&mut self, member: usize) {
        self.hosts[member].is_disk_hung = true;
        self.recorder
            .trace(self.now, || format!("disk of member {member} hangs"));
    }

    /// Returns whether the disk of `member` is [hung](Self::hang_disk).
    #[must_use]
    pub fn is_disk_hung(&self, member: usize) -> bool {
        self.hosts[member].is_disk_hung
    }

    /// Returns whether `member` has disk jobs but is not running any.
    #[must_use]
    pub fn has_queued_jobs(&self, member: usize) -> bool {
        let running = self.hosts[member].running.as_ref();
        running.is_some_and(|running| !running.jobs.is_empty() && !running.is_writing)
    }

    /// Returns whether `member` has no disk work queued or in progress.
    #[must_use]
    pub fn is_disk_idle(&self, member: usize) -> bool {
        let running = self.hosts[member].running.as_ref();
        running.is_none_or(|running| !running.is_writing && running.jobs.is_empty())
    }

    /// Lets the next `after` fsyncs succeed and makes the following one fail. The failure crashes
    /// `member`.
    pub fn fail_disk(&mut self, member: usize, after: u64) {
        self.hosts[member].disk.fail_sync_after(after);
        self.recorder.trace(self.now, || {
            format!("disk of member {member} will fail after {after} more fsyncs")
        });
    }

    /// Schedules `member` to crash after a number of disk operations, given by `after`. The crash
    /// may happen in the middle of a write.
    ///
    /// The crash mode determines which unsynced writes survive.
    pub fn crash_after_disk_steps(&mut self, member: usize, after: u64, crash: CrashMode) {
        self.hosts[member].pending_crash = Some(crash);
        self.hosts[member].disk.power_off_after(after);
        self.recorder.trace(self.now, || {
            format!("disk of member {member} will lose power after {after} more operations")
        });
    }

    /// Cancels all current and scheduled faults of the disk of `member`.
    pub fn heal_disk(&mut self, member: usize) {
        let host = &mut self.hosts[member];
        host.fsync_time = DEFAULT_FSYNC_TIME;
        host.pending_crash = None;
        host.disk.fail_sync_after(u64::MAX);
        host.disk.power_off_after(u64::MAX);
        if std::mem::take(&mut host.is_disk_hung) {
            self.start_disk_io(member, self.hosts[member].incarnation);
        }
    }

    /// Starts a snapshot on `member`, unless one is already in progress.
    pub fn start_snapshot(&mut self, member: usize) {
        let host = &mut self.hosts[member];
        let Some(running) = &mut host.running else {
            return;
        };
        match running.store.start_snapshot() {
            Ok(Some(job)) => {
                running.snapshot = Some((job, false));
                let event = Event::WriteSnapshot(member, host.incarnation);
                self.recorder
                    .trace(self.now, || format!("member {member} starts a snapshot"));
                self.schedule(Duration::from_micros(500), event);
            }
            Ok(None) => {}
            Err(_) => self.crash_on_disk_error(member),
        }
    }

    pub(super) fn queue_job(&mut self, member: MemberIndex, incarnation: u64, job: Job) {
        if let Some(running) = self.running(member, incarnation) {
            running.jobs.push_back(DiskJob::Run(job));
        }
    }

    pub(super) fn queue_write(
        &mut self,
        member: MemberIndex,
        incarnation: u64,
        ticket: Ticket,
        write: Write,
    ) {
        match self.bug {
            Some(bug) => self.queue_write_with_bug(bug, member, ticket, write),
            None => self.queue_job(member, incarnation, Job::Write(ticket, write)),
        }
    }

    /// Schedules a `DiskIoDone` event if the disk is idle and has queued jobs.
    pub(super) fn start_disk_io(&mut self, member: MemberIndex, incarnation: u64) {
        if !self.is_disk_hung(member)
            && let Some(running) = self.running(member, incarnation)
            && !running.jobs.is_empty()
            && !running.is_writing
        {
            running.is_writing = true;
            let latency = self.random_fsync_time(member);
            self.schedule(latency, Event::DiskIoDone(member, incarnation));
        }
    }

    fn random_fsync_time(&mut self, member: MemberIndex) -> Duration {
        let (min, max) = self.hosts[member].fsync_time.clone().into_inner();
        min + (max - min).mul_f64(self.rng.f64())
    }

    /// Runs the next job or batch of writes, and reports the result to the engine.
    pub(super) fn on_disk_io_done(&mut self, member: MemberIndex, incarnation: u64) {
        // Randomize the batch size so that a crash can fall between any two writes.
        // A disk with a fixed fsync time measures latency, so it batches as the log thread does.
        let (min, max) = self.hosts[member].fsync_time.clone().into_inner();
        let max_batch = if min == max {
            usize::MAX
        } else {
            self.rng.usize(1..=20)
        };
        let Some(running) = self.running(member, incarnation) else {
            return;
        };
        running.is_writing = false;
        let mut jobs = VecDeque::new();
        while jobs.len() < max_batch
            && let Some(job) = running.jobs.pop_front()
        {
            match job {
                DiskJob::Run(job) => jobs.push_back(job),
                DiskJob::Skip(ticket) if jobs.is_empty() => {
                    return self.on_peer_event(member, incarnation, PeerEvent::Persisted(ticket));
                }
                DiskJob::Skip(_) => {
                    running.jobs.push_front(job);
                    break;
                }
            }
        }
        let disk = self.hosts[member].disk.clone();
        let count_fsyncs = || disk.sync_count() + disk.dir_sync_count();
        let fsyncs_before = count_fsyncs();
        let rewrites = |job: &Job| {
            matches!(
                job,
                Job::Write(_, Write::Truncate(_) | Write::InstallSnapshot(..))
            )
        };
        let mut contents = jobs.iter().any(rewrites).then(|| DiskContents::read(&disk));
        for job in &jobs {
            if let (Job::Write(_, Write::InstallSnapshot(_, ends)), Some(it)) = (job, &mut contents)
            {
                it.forget_shared(ends);
            }
        }
        let result = self.run_next_job(member, &mut jobs);
        if let Some(contents) = contents {
            (self.recorder).record_result(contents.check_retained(member, &disk));
        }
        if let Some(running) = self.running(member, incarnation) {
            for job in jobs.into_iter().rev() {
                running.jobs.push_front(DiskJob::Run(job));
            }
        }
        let Ok(event) = result else {
            return self.crash_on_disk_error(member);
        };
        // The time of one fsync has already passed.
        let fsyncs = 1..count_fsyncs() - fsyncs_before;
        let delay: Duration = fsyncs.map(|_| self.random_fsync_time(member)).sum();
        if delay.is_zero() {
            self.on_job_done(member, incarnation, event);
        } else if let Some(running) = self.running(member, incarnation) {
            running.is_writing = true;
            self.schedule(delay, Event::FsyncsDone(member, incarnation, event));
        }
    }

    pub(super) fn on_job_done(
        &mut self,
        member: MemberIndex,
        incarnation: u64,
        event: Option<PeerEvent>,
    ) {
        if let Some(running) = self.running(member, incarnation) {
            running.is_writing = false;
        }
        match event {
            Some(event) => self.on_peer_event(member, incarnation, event),
            None => self.start_disk_io(member, incarnation),
        }
    }

    /// Crashes a member after a disk error. A real server also exits, because the state of its disk
    /// is unknown.
    pub(super) fn crash_on_disk_error(&mut self, member: MemberIndex) {
        let crash = self.hosts[member].pending_crash;
        let crash = crash.unwrap_or_else(|| self.random_crash());
        self.crash(member, crash);
    }

    pub(super) fn random_crash(&mut self) -> CrashMode {
        match self.rng.u8(0..3) {
            0 => CrashMode::KeepAll,
            1 => CrashMode::LoseAll,
            _ => CrashMode::Tear(self.rng.u64(..)),
        }
    }
}
