//! The `snapshot` and `restore` commands of ZooKeeper 3.9, which alone need a login.

use std::io::{self, Read};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{Request, StatusCode};
use serde_json::json;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use zk_proto::{Id, SessionId, Zxid};

use super::commands;
use super::job_queue::JobQueue;
use super::login::Logins;
use super::peer::Peer;
use super::response::{self, Response};
use crate::engine::Database;
use crate::engine::audit::{self, Operation};
use crate::engine::backup::{Backup, BackupError, Replacement};
use crate::runtime::disk_watchdog::MAX_WRITE_TIME;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;
use crate::state::Work;
use crate::state::tree::acl;
use crate::storage::format::snapshot_read::read_upload;
use crate::storage::format::snapshot_write::BackupFraming;
use crate::storage::format::{SnapshotWriter, StorageError};
use crate::storage::store::{CHUNK_LIMIT, Files, Job, SnapshotJob};

/// How much of a backup to copy before releasing the engine lock.
const BACKUP_CHUNK_LIMIT: Work = Work {
    items: 1000,
    ..CHUNK_LIMIT
};
/// The number of frames of an upload that may wait for the decoder.
const UPLOAD_QUEUE_FRAMES: usize = 64;
const FSYNC_INTERVAL_BYTES: u64 = 8 << 20;
/// How long the leader may take to learn of a local session, which is two ping intervals.
const LOCAL_SESSION_DELAY: Duration = Duration::from_millis(600);
/// How long a restore waits for a quorum to store the new state.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(300);
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Snapshot,
    Restore,
}

impl Command {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "snapshot" | "snap" => Some(Self::Snapshot),
            "restore" | "rest" => Some(Self::Restore),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Restore => "restore",
        }
    }
}

/// The status and message of a failed command.
struct Failure(StatusCode, String);

impl Failure {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self(status, message.into())
    }

    fn rejected_upload(status: StatusCode, cause: impl std::fmt::Display) -> Self {
        Self(status, format!("nothing was restored: {cause}"))
    }
}

impl From<ShuttingDown> for Failure {
    fn from(_: ShuttingDown) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the server is shutting down",
        )
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        use BackupError::*;
        let status = match error {
            NotServing => StatusCode::SERVICE_UNAVAILABLE,
            NotLeader(_) | HasSessions(..) | HasLocalSessions(_) | EnsembleNotReady => {
                StatusCode::CONFLICT
            }
            HasTtlNodes | NodeTooLarge(_) | ZxidExhausted(_) => StatusCode::UNPROCESSABLE_ENTITY,
        };
        Self(status, error.to_string())
    }
}

/// The time of each command's last success.
type LastSuccess = [Option<Instant>; 2];

/// The superuser's turn to run a command, which excludes all other commands.
struct Turn {
    last_success: OwnedMutexGuard<LastSuccess>,
    command: Command,
    /// The superuser's identity and address.
    caller: (Id, IpAddr),
}

impl Turn {
    /// Records the outcome in the rate limit and the audit log.
    fn end<T>(mut self, shared: &Shared, result: Result<T, Failure>) -> Result<T, Failure> {
        let outcome = match &result {
            Ok(_) => "success",
            Err(Failure(StatusCode::GATEWAY_TIMEOUT, _)) => "invoked",
            Err(_) => "failure",
        };
        if result.is_ok() {
            self.last_success[self.command as usize] = Some(Instant::now());
        }
        let (id, ip) = self.caller;
        audit(shared, self.command, Some(id), ip, outcome);
        result
    }
}

fn audit(shared: &Shared, command: Command, user: Option<Id>, ip: IpAddr, outcome: &str) {
    if shared.config.security.access.audit {
        let ids: Vec<_> = user.into_iter().chain([acl::ip_identity(ip)]).collect();
        audit::log(
            SessionId(0),
            &ids,
            &Operation::named(command.name()),
            outcome,
        );
    }
}

pub(super) struct Backups {
    shared: Arc<Shared>,
    logins: Logins,
    jobs: Arc<JobQueue>,
    last_success: Arc<Mutex<LastSuccess>>,
}

impl Backups {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            shared: Arc::clone(shared),
            logins: Logins::default(),
            jobs: Arc::new(JobQueue::new(shared)),
            last_success: Arc::default(),
        }
    }

    pub(super) async fn run(
        &self,
        command: Command,
        peer: &Peer,
        request: Request<Incoming>,
    ) -> Response {
        let name = command.name();
        let result = self.try_run(command, peer, request).await;
        result.unwrap_or_else(|Failure(status, error)| {
            let (limiter, now) = (&self.shared.log_limiter, self.shared.clock.now());
            if limiter.should_log("failed backup command", now) {
                let peer = peer.address;
                tracing::warn!(%peer, command = name, error, "snapshot or restore command failed");
            }
            commands::error(status, name, &error)
        })
    }

    async fn try_run(
        &self,
        command: Command,
        peer: &Peer,
        request: Request<Incoming>,
    ) -> Result<Response, Failure> {
        let (config, name) = (&self.shared.config.http, command.name());
        let is_enabled = match command {
            Command::Snapshot => config.snapshot_enabled,
            Command::Restore => config.restore_enabled,
        };
        if !is_enabled {
            let message = format!("this command is disabled by admin.{name}.enabled");
            return Err(Failure(StatusCode::SERVICE_UNAVAILABLE, message));
        }
        let (header, ip) = (request.headers().get(AUTHORIZATION), peer.address.ip());
        let login = self.logins.log_in(&self.shared.config, peer, header).await;
        let id = login.map_err(|(status, message)| {
            if status == StatusCode::FORBIDDEN {
                audit(&self.shared, command, None, ip, "failure");
            }
            Failure::new(status, message)
        })?;
        peer.flags.is_authorized.store(true, Ordering::Relaxed);
        let turn = Turn {
            last_success: self.take_turn(command)?,
            command,
            caller: (id, ip),
        };
        // Each job ends the turn itself, because it continues if the client disconnects.
        match command {
            Command::Snapshot if is_streaming(request.uri().query())? => {
                let (shared, jobs) = (Arc::clone(&self.shared), Arc::clone(&self.jobs));
                let download = tokio::spawn(start_download(shared, jobs, turn));
                download.await.map_err(|_| ShuttingDown)?
            }
            Command::Snapshot => {
                let job = |shared: &Shared| Ok(turn.end(shared, write_snapshot(shared)));
                self.jobs.run(job).await?
            }
            Command::Restore => {
                let min_zxid = min_zxid(request.uri().query())?;
                // Fail before the upload, which may take minutes.
                let check = |shared: &Shared| Ok(shared.lock()?.engine.check_restore());
                self.jobs.run(check).await??;
                let (sender, frames) = mpsc::channel(UPLOAD_QUEUE_FRAMES);
                let job = move |shared: &Shared| {
                    let rest = Some(Bytes::new());
                    let result = restore(shared, Upload { frames, rest }, min_zxid);
                    Ok(turn.end(shared, result))
                };
                let upload = receive(request.into_body(), sender, config.idle_timeout);
                let (uploaded, restored) = tokio::join!(upload, self.jobs.run(job));
                uploaded.and(restored?)
            }
        }
    }

    fn take_turn(&self, command: Command) -> Result<OwnedMutexGuard<LastSuccess>, Failure> {
        let too_many = |message| Failure(StatusCode::TOO_MANY_REQUESTS, message);
        let turn = Arc::clone(&self.last_success).try_lock_owned();
        let turn = turn.map_err(|_| too_many("another snapshot or restore is running".into()))?;
        let interval = self.shared.config.http.rate_limit_interval;
        match turn[command as usize].and_then(|last| interval.checked_sub(last.elapsed())) {
            Some(wait) if !wait.is_zero() => Err(too_many(format!(
                "rate limited by admin.rateLimiterIntervalInMS; retry in {} s",
                wait.as_secs() + 1
            ))),
            _ => Ok(turn),
        }
    }
}

fn argument(query: Option<&str>, name: &str) -> Option<String> {
    let mut arguments = form_urlencoded::parse(query?.as_bytes());
    arguments.find_map(|(key, value)| (key == name).then(|| value.to_ascii_lowercase()))
}

fn is_streaming(query: Option<&str>) -> Result<bool, Failure> {
    let value = argument(query, "streaming").map_or(Ok(true), |value| value.parse());
    value.map_err(|_| Failure::new(StatusCode::BAD_REQUEST, "streaming must be true or false"))
}

fn min_zxid(query: Option<&str>) -> Result<Zxid, Failure> {
    let value = argument(query, "min_zxid").map_or(Ok(0), |value| match value.strip_prefix("0x") {
        Some(digits) => i64::from_str_radix(digits, 16),
        None => value.parse(),
    });
    let cause = "min_zxid must be a decimal number, or a hexadecimal one after 0x";
    value
        .map(Zxid)
        .map_err(|_| Failure::rejected_upload(StatusCode::BAD_REQUEST, cause))
}

/// Starts a backup, and returns a response whose body follows as the client reads it.
async fn start_download(
    shared: Arc<Shared>,
    jobs: Arc<JobQueue>,
    turn: Turn,
) -> Result<Response, Failure> {
    let start = |shared: &Shared| {
        let backup = shared.lock()?.engine.start_backup();
        Ok(backup.map(|backup| {
            (
                backup.tables().map(|chunk| chunk.len()).sum::<usize>(),
                backup,
            )
        }))
    };
    let (table_bytes, backup) = match jobs.run(start).await? {
        Ok(started) => started,
        Err(error) => return turn.end(&shared, Err(error.into())),
    };
    let (mut framing, digest) = (BackupFraming::default(), backup.digest);
    let framing_bytes = framing.header().len() + framing.trailer(digest).len();
    let bytes = (framing_bytes + table_bytes) as u64 + backup.node_bytes;
    let (mut sender, body) = Channel::new(1);
    tokio::spawn(async move {
        let result = send_nodes(&jobs, &mut sender, backup).await;
        let cancel = |shared: &Shared| {
            shared
                .lock()
                .map(|mut locked| locked.engine.cancel_backup())
        };
        let result = jobs.run(cancel).await.map_err(Failure::from).and(result);
        // A client that has the whole file may start the next command at once.
        match turn.end(&shared, result) {
            Ok(trailer) => {
                tracing::info!(zxid = %digest.zxid, bytes, "took a backup");
                // A client that disconnects now knows that its file is short.
                let _ = sender.send_data(trailer).await;
            }
            Err(Failure(_, error)) => {
                tracing::warn!(error, "aborted the download of a backup");
                sender.abort(io::Error::other(error));
            }
        }
    });
    let mut response = Response::new(body.boxed_unsync());
    let content_type = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    // The length lets the client notice an aborted download, even over HTTP/1.0.
    response.headers_mut().insert(CONTENT_LENGTH, bytes.into());
    Ok(with_snapshot_headers(response, digest.zxid, bytes))
}

/// Sends a backup up to its last node, and returns the rest of the file.
async fn send_nodes(
    jobs: &JobQueue,
    sender: &mut Sender<Bytes, io::Error>,
    backup: Backup,
) -> Result<Bytes, Failure> {
    let failure = |cause: String| Failure(StatusCode::SERVICE_UNAVAILABLE, cause);
    let disconnected = |_| failure("the client has disconnected or stopped reading".to_owned());
    let mut framing = BackupFraming::default();
    (sender.send_data(framing.header().freeze()).await).map_err(disconnected)?;
    let copy = |shared: &Shared| Ok(shared.lock()?.engine.continue_backup(BACKUP_CHUNK_LIMIT));
    let mut tables = backup.tables();
    while let Some(chunk) = match tables.next() {
        None => (jobs.run(copy).await?).map_err(|error| failure(error.to_string()))?,
        chunk => chunk,
    } {
        framing.add(&chunk);
        sender.send_data(chunk).await.map_err(disconnected)?;
    }
    Ok(framing.trailer(backup.digest).freeze())
}

fn write_snapshot(shared: &Shared) -> Result<Response, Failure> {
    let files = shared.files.upgrade();
    let files =
        files.ok_or_else(|| Failure::new(StatusCode::CONFLICT, "this server has no dataDir"))?;
    let mut job = SnapshotJob::start(&files).ok_or_else(|| {
        Failure::new(
            StatusCode::TOO_MANY_REQUESTS,
            "the server is already writing a snapshot",
        )
    })?;
    loop {
        if shared.shutdown.token().is_cancelled() {
            return Err(ShuttingDown.into());
        }
        let start = Instant::now();
        let is_valid = job.encode(&shared.lock()?.engine, CHUNK_LIMIT);
        let watch = shared.disk_watchdog.watch(MAX_WRITE_TIME);
        if !is_valid || !job.write() {
            break;
        }
        drop(watch);
        // Leave the engine to clients half of the time.
        std::thread::park_timeout(start.elapsed());
    }
    let (zxid, bytes) = job.outcome().ok_or_else(|| {
        let message = "failed to write the snapshot, or resynced meanwhile; see the server's log";
        Failure::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    })?;
    let reply = json!({ "command": "snapshot", "error": null });
    Ok(with_snapshot_headers(
        response::json(StatusCode::OK, &reply),
        zxid,
        bytes,
    ))
}

fn with_snapshot_headers(mut response: Response, zxid: Zxid, bytes: u64) -> Response {
    let zxid = HeaderValue::try_from(format!("{:#x}", zxid.0)).expect("hex digits are valid");
    response.headers_mut().insert("last_zxid", zxid);
    response.headers_mut().insert("snapshot_size", bytes.into());
    response
}

/// Passes the frames of `body` to an [`Upload`], followed by `None`.
async fn receive(
    mut body: Incoming,
    sender: mpsc::Sender<Option<Bytes>>,
    idle_timeout: Duration,
) -> Result<(), Failure> {
    let stalled = |_| Failure::rejected_upload(StatusCode::REQUEST_TIMEOUT, "the upload stalled");
    let broken = |error| Failure::rejected_upload(StatusCode::BAD_REQUEST, error);
    loop {
        let frame = tokio::time::timeout(idle_timeout, body.frame()).await;
        let frame = frame.map_err(stalled)?.transpose().map_err(broken)?;
        let data = frame.map(|frame| frame.into_data().unwrap_or_default());
        let is_end = data.is_none();
        // If the decoder has failed, read on. Otherwise the client would not get its error.
        let _ = sender.send(data).await;
        if is_end {
            return Ok(());
        }
    }
}

/// A blocking reader of a request's body.
struct Upload {
    frames: mpsc::Receiver<Option<Bytes>>,
    /// The unread part of the current frame, or `None` at the end of the body.
    rest: Option<Bytes>,
}

impl Read for Upload {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.rest.as_ref().is_some_and(Bytes::is_empty) {
            let frame = self.frames.blocking_recv();
            self.rest = frame.ok_or(io::ErrorKind::ConnectionAborted)?;
        }
        (self.rest.as_mut()).map_or(Ok(0), |rest| rest.reader().read(buf))
    }
}

/// Writes the new state before the restore starts, so that the ensemble does not wait for that.
fn stage(
    shared: &Shared,
    files: &Files,
    state: &mut Replacement,
) -> Result<Box<SnapshotWriter>, StorageError> {
    let watch = || shared.disk_watchdog.watch(MAX_WRITE_TIME);
    let creating = watch();
    let (mut writer, mut synced) = (files.stage_snapshot()?, 0);
    drop(creating);
    state.encode(|chunk| {
        let _watch = watch();
        if writer.bytes_written() >= synced + FSYNC_INTERVAL_BYTES {
            synced = writer.bytes_written();
            writer.sync()?;
        }
        writer.write(chunk)
    })?;
    let _watch = watch();
    writer.sync().map(|()| Box::new(writer))
}

fn restore(shared: &Shared, upload: Upload, min_zxid: Zxid) -> Result<Response, Failure> {
    let config = shared.lock()?.engine.config();
    let mut database = Database::for_restore(config.extended_types);
    read_upload(upload, &mut database)
        .map_err(|error| Failure::rejected_upload(StatusCode::BAD_REQUEST, error.to_string()))?;
    let uploaded_at = Instant::now();
    let mut replacement = Replacement::new(database, &config, min_zxid)?;
    let staged = shared
        .files
        .upgrade()
        .map(|files| stage(shared, &files, &mut replacement));
    let staged = staged.transpose().map_err(|error| {
        Failure::rejected_upload(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    })?;
    if shared.config.local_sessions && shared.quorum.is_some() {
        std::thread::park_timeout(LOCAL_SESSION_DELAY.saturating_sub(uploaded_at.elapsed()));
    }
    let zxid = shared.with_engine(|engine, now| {
        let zxid = engine.restore(replacement, now, shared.clock.wall_ms());
        zxid.inspect(|_| shared.log.push(staged.map(Job::StageSnapshot)))
    });
    // The server may have failed while writing the new state.
    let unknown = |cause| {
        let message = format!(
            "the restore may or may not take effect, because {cause}; check the data before you admit clients"
        );
        Failure(StatusCode::GATEWAY_TIMEOUT, message)
    };
    let stopped = |ShuttingDown| unknown("the server is stopping");
    let zxid = zxid.map_err(stopped)??;
    let start = Instant::now();
    loop {
        let outcome = shared.lock().map_err(stopped)?.engine.restore_outcome(zxid);
        match outcome {
            Some(true) => break,
            Some(false) => return Err(unknown("another member became the leader")),
            None if shared.shutdown.token().is_cancelled() => return Err(stopped(ShuttingDown)),
            None if start.elapsed() > RESTORE_TIMEOUT => {
                return Err(unknown("no quorum stored it in time"));
            }
            None => std::thread::park_timeout(RESTORE_POLL_INTERVAL),
        }
    }
    tracing::warn!(%zxid, "replaced all data with a backup");
    let reply = json!({ "last_zxid": zxid.0, "command": "restore", "error": null });
    Ok(response::json(StatusCode::OK, &reply))
}
