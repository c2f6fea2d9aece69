//! The `srvr`, `stat`, `cons` and `hash` commands, which report server and connection statistics.

use std::fmt::Write;
use std::sync::Arc;

use zk_proto::{OpCode, Zxid};

use super::VERSION;
use super::status::Status;
use crate::engine::ConnectionInfo;
use crate::runtime::conn_handle::ConnHandle;
use crate::runtime::rows::ROWS_PER_BATCH;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;
use crate::state::Time;

pub(super) fn srvr(shared: &Shared) -> Result<String, ShuttingDown> {
    let status = Status::read(shared)?;
    Ok(heading(&status) + &totals(&status))
}

pub(super) fn stat(shared: &Shared) -> Result<String, ShuttingDown> {
    let status = Status::read(shared)?;
    let mut text = heading(&status) + "Clients:\n";
    for (info, conn) in connections(shared)? {
        write_connection_prefix(conn.as_deref(), &info, &mut text);
        text.push_str(")\n");
    }
    Ok(text + "\n" + &totals(&status))
}

fn heading(status: &Status) -> String {
    let notice = if status.is_read_only {
        "READ-ONLY mode; serving only read-only clients\n"
    } else {
        ""
    };
    format!("Zookeeper version: {VERSION}\n{notice}")
}

fn totals(status: &Status) -> String {
    let (counters, latency) = (&status.counters, &status.counters.latency);
    let mut text = format!(
        "Latency min/avg/max: {}/{}/{}\nReceived: {}\nSent: {}\nConnections: {}\nOutstanding: {}\n\
         Zxid: 0x{:x}\nMode: {}\nNode count: {}\n",
        latency.min_or_zero(),
        format_mean(latency.mean()),
        latency.max,
        counters.received,
        counters.sent,
        status.connections,
        status.outstanding,
        status.zxid.0,
        status.mode,
        status.nodes,
    );
    if status.learners.is_some() {
        let [last, min, max] = counters.proposal_size.last_min_max();
        let _ = writeln!(text, "Proposal sizes last/min/max: {last}/{min}/{max}");
    }
    text
}

/// Formats `value` like a Java double rounded to four decimals, for example `0.0` or `1.25`.
pub(super) fn format_mean(value: f64) -> String {
    format!("{:?}", round_mean(value))
}

pub(super) fn round_mean(value: f64) -> f64 {
    (value * 10_000.0).round() / 10_000.0
}

/// Resets the statistics of all connections, releasing the engine lock between batches.
pub(super) fn reset_connections(shared: &Shared) -> Result<(), ShuttingDown> {
    let mut last = None;
    loop {
        last = (shared.lock()?.engine).reset_connection_stats(last, ROWS_PER_BATCH);
        if last.is_none() {
            return Ok(());
        }
    }
}

/// Returns a function that converts a past time to milliseconds since the Unix epoch.
pub(super) fn wall_clock(shared: &Shared) -> impl Fn(Time) -> i64 {
    let (now, wall) = (shared.clock.now(), shared.clock.wall_ms());
    move |time| wall - i64::try_from(now.since(time).as_millis()).unwrap_or(0)
}

/// Returns the interest ops of Java NIO's `SelectionKey`: 1 for read and 4 for write.
pub(super) fn interest_ops(conn: &ConnHandle) -> u8 {
    u8::from(conn.can_read()) + if conn.is_blocked() { 4 } else { 0 }
}

/// A connection's statistics and its I/O handle.
type ConnectionRow = (ConnectionInfo, Option<Arc<ConnHandle>>);

pub(super) fn connections(shared: &Shared) -> Result<Vec<ConnectionRow>, ShuttingDown> {
    shared.collect_rows(|locked, last: Option<&ConnectionRow>| {
        let infos = locked.engine.connections(last.map(|(info, _)| info.conn));
        Box::new(infos.map(|info| (info, locked.conn(info.conn).cloned())))
    })
}

/// Writes the address and counters that begin each connection line in `stat` and `cons` output.
///
/// The caller must append the closing parenthesis.
fn write_connection_prefix(conn: Option<&ConnHandle>, info: &ConnectionInfo, text: &mut String) {
    let peer = conn.map_or_else(String::new, |conn| conn.peer().to_string());
    let ops = conn.map_or(0, interest_ops);
    let _ = write!(
        text,
        " /{peer}[{ops:x}](queued={},recved={},sent={}",
        info.queued, info.stats.received, info.stats.sent
    );
}

pub(super) fn cons(shared: &Shared) -> Result<String, ShuttingDown> {
    let to_wall_ms = wall_clock(shared);
    let mut text = String::new();
    for (info, conn) in connections(shared)? {
        write_connection_prefix(conn.as_deref(), &info, &mut text);
        if let Some(session) = info.session {
            let _ = write!(
                text,
                ",sid=0x{:x},lop={},est={},to={}",
                session.0,
                op_name(info.stats.last_op),
                to_wall_ms(info.stats.established),
                info.timeout_ms
            );
            if info.stats.last_cxid.0 >= 0 {
                let _ = write!(text, ",lcxid=0x{:x}", info.stats.last_cxid.0);
            }
            let _ = write!(
                text,
                ",lzxid=0x{:x},lresp={},llat={},minlat={},avglat={},maxlat={}",
                info.stats.last_zxid.0,
                to_wall_ms(info.stats.last_response),
                info.stats.last_latency,
                info.stats.latency.min_or_zero(),
                info.stats.latency.mean() as u64,
                info.stats.latency.max,
            );
        }
        text.push_str(")\n");
    }
    text.push('\n');
    Ok(text)
}

/// Returns the `hash` response, which contains the current tree digest.
///
/// Unlike Apache ZooKeeper, this server does not keep a history of digests.
pub(super) fn hash(shared: &Shared) -> Result<String, ShuttingDown> {
    let (Zxid(zxid), digest) = digest(shared)?;
    Ok(format!(
        "ZooKeeper zxid: 0x{zxid:x}, digest: {digest}, digestVersion: 2\n"
    ))
}

/// Returns the last applied zxid and the tree's digest at that point.
pub(super) fn digest(shared: &Shared) -> Result<(Zxid, u64), ShuttingDown> {
    let locked = shared.lock()?;
    let tree = locked.engine.tree();
    Ok((tree.last_zxid(), tree.digest()))
}

/// Returns the abbreviation that `cons` prints for `op`.
pub(super) fn op_name(op: OpCode) -> &'static str {
    match op {
        OpCode::CREATE_SESSION => "SESS",
        OpCode::PING => "PING",
        OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL => "CREA",
        OpCode::DELETE | OpCode::DELETE_CONTAINER => "DELE",
        OpCode::EXISTS => "EXIS",
        OpCode::GET_DATA => "GETD",
        OpCode::SET_DATA => "SETD",
        OpCode::GET_ACL => "GETA",
        OpCode::SET_ACL => "SETA",
        OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 => "GETC",
        OpCode::GET_ALL_CHILDREN_NUMBER => "GETACN",
        OpCode::GET_EPHEMERALS => "GETE",
        OpCode::SYNC => "SYNC",
        OpCode::MULTI => "MULT",
        OpCode::MULTI_READ => "MLTR",
        OpCode::CHECK => "CHEC",
        OpCode::SET_WATCHES => "SETW",
        OpCode::SET_WATCHES2 => "STW2",
        OpCode::ADD_WATCH => "ADDW",
        OpCode::CHECK_WATCHES => "CHKW",
        OpCode::REMOVE_WATCHES => "REMW",
        OpCode::RECONFIG => "RECO",
        OpCode::CLOSE_SESSION => "CLOS",
        OpCode::WHO_AM_I => "HOMI",
        _ => "NA",
    }
}
