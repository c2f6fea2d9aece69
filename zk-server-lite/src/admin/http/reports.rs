//! The JSON replies of the commands that describe one server, with Apache ZooKeeper's field names.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use zk_proto::SessionId;

use super::response::Fields;
use crate::admin::status::Status;
use crate::admin::{VERSION, conf, metrics, stats, watches};
use crate::engine::Sizes;
use crate::runtime::shared::Shared;
use crate::storage::format::names::parse_snapshot;

pub(super) fn configuration(shared: &Shared) -> Value {
    let config = &shared.config;
    let (data, log) = conf::directories(config);
    let [data, log] = [data, log].map(|dir| dir.unwrap_or_default().display().to_string());
    json!({
        "client_port": conf::client_ports(shared).0,
        "data_dir": data,
        "data_log_dir": log,
        "tick_time": config.tick_ms,
        "max_client_cnxns": config.max_client_cnxns,
        "min_session_timeout": config.min_timeout_ms(),
        "max_session_timeout": config.max_timeout_ms(),
        "server_id": conf::server_id(shared),
        "client_port_listen_backlog": config.backlog.map_or(-1, i64::from),
    })
}

pub(super) fn initial_configuration(shared: &Shared) -> Value {
    let settings = shared.config.redacted_settings.iter();
    let lines = settings.map(|(key, value)| format!("{key}={value}\n"));
    json!({ "initial_configuration": lines.collect::<String>() })
}

pub(super) fn environment() -> Value {
    conf::environment().into_iter().collect()
}

pub(super) fn system_properties(shared: &Shared) -> Value {
    let mut properties = environment();
    for (key, value) in &shared.config.redacted_settings {
        properties[format!("zookeeper.{key}")] = value.as_str().into();
    }
    properties
}

pub(super) fn dirs(shared: &Shared) -> Value {
    let (data, log) = conf::dir_sizes(&shared.config);
    json!({ "datadir_size": data, "logdir_size": log })
}

pub(super) fn last_snapshot(shared: &Shared) -> Value {
    let latest = match conf::directories(&shared.config).0.map(std::fs::read_dir) {
        Some(Ok(entries)) => (entries.flatten())
            .filter_map(|entry| {
                let (zxid, _) = parse_snapshot(entry.file_name().to_str()?)?;
                let modified = entry.metadata().ok()?.modified().ok()?;
                let seconds = modified.duration_since(UNIX_EPOCH).ok()?.as_secs();
                Some((zxid.0, seconds.cast_signed()))
            })
            .max(),
        Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
            return json!({ "error": format!("failed to list the data directory: {error}") });
        }
        // The data is in memory.
        _ => None,
    };
    let (zxid, timestamp) = latest.unwrap_or((-1, -1));
    json!({ "zxid": format!("{zxid:x}"), "timestamp": timestamp })
}

pub(super) fn trace_mask(shared: &Shared) -> Value {
    json!({ "tracemask": shared.metrics.trace_mask() })
}

pub(super) fn set_trace_mask(shared: &Shared, query: &str) -> Value {
    const USAGE: &str = "setTraceMask requires long traceMask argument";
    let mut arguments = form_urlencoded::parse(query.as_bytes());
    let Some((_, text)) = arguments.find(|(name, _)| name == "traceMask") else {
        return json!({ "error": USAGE });
    };
    let Ok(mask) = text.parse() else {
        return json!({ "error": format!("{USAGE}, got {text}") });
    };
    shared.metrics.set_trace_mask(mask);
    json!({ "tracemask": mask })
}

pub(super) fn hash(shared: &Shared) -> Fields {
    let (zxid, digest) = stats::digest(shared)?;
    Ok(json!({ "digests": [{ "zxid": zxid.0, "digest": digest.cast_signed() }] }))
}

pub(super) fn is_read_only(shared: &Shared) -> Fields {
    let is_read_only = shared.lock()?.engine.is_read_only();
    Ok(json!({ "read_only": is_read_only }))
}

pub(super) fn monitor(shared: &Shared) -> Fields {
    let entries = metrics::collect(shared)?.entries().into_iter();
    let entries = entries.map(|(name, value)| match value {
        metrics::Value::Integer(value) => (name, json!(value)),
        metrics::Value::Float(value) => (name, json!(stats::round_mean(value))),
        metrics::Value::Text(value) => (name, json!(value)),
    });
    Ok(entries.collect())
}

pub(super) fn stat_reset(shared: &Shared) -> Fields {
    metrics::reset(shared).map(|()| json!({}))
}

pub(super) fn connection_stat_reset(shared: &Shared) -> Fields {
    stats::reset_connections(shared).map(|()| json!({}))
}

fn buffer_stats(sizes: Sizes) -> Value {
    let [last, min, max] = sizes.last_min_max();
    json!({ "last_buffer_size": last, "min_buffer_size": min, "max_buffer_size": max })
}

pub(super) fn server_stats(shared: &Shared) -> Fields {
    let status = Status::read(shared)?;
    let (counters, latency) = (&status.counters, &status.counters.latency);
    let (data_size, log_size) = conf::dir_sizes(&shared.config);
    let mut reply = json!({
        "version": VERSION,
        "read_only": status.is_read_only,
        "server_stats": {
            "packets_sent": counters.sent,
            "packets_received": counters.received,
            "client_response_stats": buffer_stats(counters.response_size),
            // A detail of Apache ZooKeeper's implementation that is false whenever it serves.
            "provider_null": false,
            "server_state": status.mode,
            "outstanding_requests": status.outstanding,
            "min_latency": latency.min_or_zero(),
            "avg_latency": stats::round_mean(latency.mean()),
            "max_latency": latency.max,
            "data_dir_size": data_size,
            "log_dir_size": log_size,
            "last_processed_zxid": status.zxid.0,
            "num_alive_client_connections": status.connections,
            "uptime": shared.clock.now().as_millis(),
            "auth_failed_count": counters.auth_failed,
            "non_mtlsremote_conn_count": status.connections - status.local_connections,
            "non_mtlslocal_conn_count": status.local_connections,
        },
        "client_response": buffer_stats(counters.response_size),
        "node_count": status.nodes,
    });
    if status.learners.is_some() {
        reply["proposal_stats"] = buffer_stats(counters.proposal_size);
    }
    Ok(reply)
}

pub(super) fn stats(shared: &Shared) -> Fields {
    add_connections(shared, server_stats(shared)?, false)
}

pub(super) fn connections(shared: &Shared) -> Fields {
    add_connections(shared, json!({}), true)
}

fn add_connections(shared: &Shared, mut reply: Value, with_sessions: bool) -> Fields {
    let to_wall_ms = stats::wall_clock(shared);
    let (mut plain, mut secure) = (Vec::new(), Vec::new());
    for (info, conn) in stats::connections(shared)? {
        let (Some(conn), traffic) = (conn, info.stats) else {
            continue;
        };
        let mut row = json!({
            "remote_socket_address": conn.peer().to_string(),
            "interest_ops": stats::interest_ops(&conn),
            "outstanding_requests": info.queued,
            "packets_received": traffic.received,
            "packets_sent": traffic.sent,
        });
        if with_sessions {
            row["session_id"] = info.session.unwrap_or_default().0.into();
            row["last_operation"] = stats::op_name(traffic.last_op).into();
            row["established"] = to_wall_ms(traffic.established).into();
            row["session_timeout"] = info.timeout_ms.into();
            row["last_cxid"] = traffic.last_cxid.0.into();
            row["last_zxid"] = traffic.last_zxid.0.into();
            row["last_response_time"] = to_wall_ms(traffic.last_response).into();
            row["last_latency"] = traffic.last_latency.into();
            row["min_latency"] = traffic.latency.min_or_zero().into();
            row["avg_latency"] = (traffic.latency.mean() as u64).into();
            row["max_latency"] = traffic.latency.max.into();
        }
        if conn.is_tls() {
            secure.push(row);
        } else {
            plain.push(row);
        }
    }
    reply["connections"] = plain.into();
    reply["secure_connections"] = secure.into();
    Ok(reply)
}

pub(super) fn dump(shared: &Shared) -> Fields {
    let mut by_deadline: BTreeMap<u64, Vec<i64>> = BTreeMap::new();
    for (deadline, session) in watches::session_deadlines(shared)? {
        let sessions = by_deadline.entry(deadline.as_millis()).or_default();
        sessions.push(session.0);
    }
    Ok(json!({
        "expiry_time_to_session_ids": by_deadline,
        "session_id_to_ephemeral_paths": keyed_by_session(watches::ephemerals(shared)?),
    }))
}

fn keyed_by_session(paths: BTreeMap<SessionId, Vec<String>>) -> Value {
    let entries = paths.into_iter();
    entries
        .map(|(id, paths)| (id.0.to_string(), paths))
        .collect()
}

pub(super) fn watch_summary(shared: &Shared) -> Fields {
    let (connections, paths, total) = shared.lock()?.engine.watch_summary();
    Ok(json!({ "num_connections": connections, "num_paths": paths, "num_total_watches": total }))
}

pub(super) fn watches(shared: &Shared) -> Fields {
    let paths = keyed_by_session(watches::by_session(shared)?);
    Ok([("session_id_to_watched_paths", paths)]
        .into_iter()
        .collect())
}

pub(super) fn watches_by_path(shared: &Shared) -> Fields {
    let entries = watches::by_path(shared)?.into_iter();
    let ids = |sessions: Vec<SessionId>| sessions.iter().map(|id| id.0).collect::<Value>();
    let sessions: Value = entries
        .map(|(path, sessions)| (path, ids(sessions)))
        .collect();
    Ok([("path_to_session_ids", sessions)].into_iter().collect())
}
