//! The `wchs`, `wchc`, `wchp` and `dump` commands, which report watches, sessions and ephemerals.

use std::collections::BTreeMap;
use std::fmt::Write;

use zk_proto::SessionId;

use super::stats::connections;
use crate::engine::ConnId;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;
use crate::state::Time;

type PathsBySession = BTreeMap<SessionId, Vec<String>>;

pub(super) fn wchs(shared: &Shared) -> Result<String, ShuttingDown> {
    let (connections, paths, total) = shared.lock()?.engine.watch_summary();
    Ok(format!(
        "{connections} connections watching {paths} paths\nTotal watches:{total}\n"
    ))
}

/// Returns all data watches, ordered by connection and then by path.
fn watches(shared: &Shared) -> Result<Vec<(ConnId, SessionId, String)>, ShuttingDown> {
    shared.collect_rows(|locked, last: Option<&(ConnId, SessionId, String)>| {
        let last = last.map(|(conn_id, _, path)| (*conn_id, path.as_str()));
        Box::new(locked.engine.watches(last))
    })
}

/// Escapes the control characters in `path`.
///
/// Watched paths are not validated, so without escaping a client could inject lines into the
/// output.
fn escape_control_chars(path: &str) -> String {
    let mut text = String::with_capacity(path.len());
    for char in path.chars() {
        if char.is_control() {
            text.extend(char.escape_default());
        } else {
            text.push(char);
        }
    }
    text
}

fn group<K: Ord, V>(pairs: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

/// Returns the sessions that have a data watch on each path.
pub(super) fn by_path(shared: &Shared) -> Result<BTreeMap<String, Vec<SessionId>>, ShuttingDown> {
    let watches = watches(shared)?.into_iter();
    Ok(group(watches.map(|(_, session, path)| (path, session))))
}

/// Returns the sorted paths on which each session has a data watch.
pub(super) fn by_session(shared: &Shared) -> Result<PathsBySession, ShuttingDown> {
    let watches = watches(shared)?.into_iter();
    let mut groups = group(watches.map(|(_, session, path)| (session, path)));
    // A session that is reconnecting can have two connections.
    for paths in groups.values_mut() {
        paths.sort_unstable();
        paths.dedup();
    }
    Ok(groups)
}

/// Returns the ephemeral nodes of each session.
pub(super) fn ephemerals(shared: &Shared) -> Result<PathsBySession, ShuttingDown> {
    let rows = shared.collect_rows(|locked, last: Option<&(SessionId, String)>| {
        let last = last.map(|(session, path)| (*session, path.as_str()));
        Box::new(locked.engine.tree().ephemerals_after(last))
    })?;
    Ok(group(rows))
}

/// Returns when each session expires, except for those that are already closing.
pub(super) fn session_deadlines(shared: &Shared) -> Result<Vec<(Time, SessionId)>, ShuttingDown> {
    let rows = shared.collect_rows(|locked, last: Option<&(SessionId, Option<Time>)>| {
        Box::new(locked.engine.session_deadlines(last.map(|(id, _)| *id)))
    })?;
    let rows = rows.into_iter();
    Ok(rows.filter_map(|(id, time)| Some((time?, id))).collect())
}

pub(super) fn wchp(shared: &Shared) -> Result<String, ShuttingDown> {
    let mut text = String::new();
    for (path, sessions) in by_path(shared)? {
        let _ = writeln!(text, "{}", escape_control_chars(&path));
        for session in sessions {
            let _ = writeln!(text, "\t0x{:x}", session.0);
        }
    }
    text.push('\n');
    Ok(text)
}

pub(super) fn wchc(shared: &Shared) -> Result<String, ShuttingDown> {
    let mut text = String::new();
    for (session, paths) in by_session(shared)? {
        let _ = writeln!(text, "0x{:x}", session.0);
        for path in paths {
            let _ = writeln!(text, "\t{}", escape_control_chars(&path));
        }
    }
    text.push('\n');
    Ok(text)
}

pub(super) fn dump(shared: &Shared) -> Result<String, ShuttingDown> {
    let (now, wall) = (shared.clock.now(), shared.clock.wall_ms());
    let date = |deadline: Time| {
        let remaining_ms =
            deadline.since(now).as_millis() as i64 - now.since(deadline).as_millis() as i64;
        super::conf::java_date(wall + remaining_ms)
    };
    let mut text = String::new();
    if shared.lock()?.engine.tracks_sessions() {
        let rows = (session_deadlines(shared)?.into_iter())
            .map(|(deadline, session)| (deadline, format!("0x{:x}", session.0)));
        write_expiry_sets("SessionTracker dump:\nSession Sets", rows, date, &mut text);
    } else {
        // Only the leader tracks session deadlines. List the timeouts instead, as Apache
        // ZooKeeper's followers and observers do.
        let sessions = shared.sessions()?;
        let count = sessions.len();
        let _ = writeln!(text, "SessionTracker dump:\nGlobal Sessions({count}):");
        for (session, timeout_ms) in sessions {
            let _ = writeln!(text, "0x{:x}\t{timeout_ms}ms", session.0);
        }
    }
    let ephemerals = ephemerals(shared)?;
    let _ = write!(
        text,
        "ephemeral nodes dump:\nSessions with Ephemerals ({}):\n",
        ephemerals.len()
    );
    for (session, paths) in ephemerals {
        let _ = writeln!(text, "0x{:x}:", session.0);
        for path in paths {
            let _ = writeln!(text, "\t{path}");
        }
    }
    // Apache ZooKeeper has a timer for each connection. Report when that timer would expire,
    // rounded up to a tick.
    let rows = connections(shared)?.into_iter().filter_map(|(info, conn)| {
        let timeout_ms = match info.session {
            Some(_) => u64::try_from(info.timeout_ms).unwrap_or(0),
            None => shared.config.sessionless_timeout.as_millis() as u64,
        };
        let tick_ms = u64::from(shared.config.tick_ms.max(1));
        let deadline_ms = info
            .stats
            .last_response
            .as_millis()
            .saturating_add(timeout_ms);
        let deadline = Time::from_millis(deadline_ms.checked_next_multiple_of(tick_ms)?);
        let session = info.session.unwrap_or_default();
        Some((
            deadline,
            format!("ip: /{} sessionId: 0x{:x}", conn?.peer(), session.0),
        ))
    });
    write_expiry_sets("Connections dump:\nConnections Sets", rows, date, &mut text);
    Ok(text)
}

/// Writes a `dump` section whose entries are grouped by expiry time.
fn write_expiry_sets(
    title: &str,
    rows: impl Iterator<Item = (Time, String)>,
    date: impl Fn(Time) -> String,
    text: &mut String,
) {
    let sets = group(rows);
    let count: usize = sets.values().map(Vec::len).sum();
    let _ = writeln!(text, "{title} ({})/({count}):", sets.len());
    for (deadline, lines) in sets {
        let _ = writeln!(text, "{} expire at {}:", lines.len(), date(deadline));
        for line in lines {
            let _ = writeln!(text, "\t{line}");
        }
    }
}
