//! Output formatting for the server and connection tables of `zk top`.

use anstyle::AnsiColor;
use serde_json::{Value, json};

use super::timestamp::Timestamp;
use super::{View, colorize, escape};

/// The headers of the left-aligned columns.
const TEXT_COLUMNS: [&str; 7] = [
    "server", "role", "client", "last", "session", "version", "error",
];

/// The load on all servers at one point in time.
///
/// Rates cover the time since the previous sample. Unknown values are `None`.
#[derive(Debug)]
pub(crate) struct Load {
    /// Milliseconds since the Unix epoch.
    pub(crate) time_ms: i64,
    pub(crate) servers: Vec<ServerLoad>,
    /// The busiest connections, in descending order of request rate.
    pub(crate) busiest: Vec<ConnectionLoad>,
}

/// A row of the server table.
#[derive(Debug)]
pub(crate) struct ServerLoad {
    pub(crate) server: String,
    /// The error, if the server could not be queried.
    pub(crate) error: Option<String>,
    pub(crate) role: Option<String>,
    pub(crate) requests_per_second: Option<f64>,
    pub(crate) average_latency_ms: Option<f64>,
    pub(crate) max_latency_ms: Option<u64>,
    pub(crate) outstanding: Option<u64>,
    pub(crate) connections: Option<u64>,
    pub(crate) sessions: Option<u64>,
    pub(crate) watches: Option<u64>,
    pub(crate) nodes: Option<u64>,
    /// The four-letter words that are not on the server's whitelist.
    pub(crate) refused_words: Vec<&'static str>,
}

/// A row of the connection table.
#[derive(Debug)]
pub(crate) struct ConnectionLoad {
    pub(crate) client: String,
    pub(crate) server: String,
    pub(crate) session: String,
    pub(crate) requests_per_second: Option<f64>,
    pub(crate) last_operation: String,
    pub(crate) average_latency_ms: u64,
}

impl ServerLoad {
    fn row(&self) -> Vec<String> {
        let role = match (&self.error, &self.role) {
            (Some(_), _) => "down",
            (None, Some(role)) => role,
            // The server allows neither `mntr` nor `srvr`.
            (None, None) => "?",
        };
        let latency = self.average_latency_ms.map(|ms| format!("{ms:.1}"));
        let mut row = vec![
            self.server.clone(),
            role.to_owned(),
            format_rate(self.requests_per_second),
        ];
        row.push(latency.unwrap_or_else(unknown_cell));
        row.extend(
            [
                self.max_latency_ms,
                self.outstanding,
                self.connections,
                self.sessions,
                self.watches,
                self.nodes,
            ]
            .map(|number| number.map_or_else(unknown_cell, |number| number.to_string())),
        );
        row
    }

    /// Returns notes that explain missing values in the row.
    fn notes(&self) -> Vec<String> {
        let server = &self.server;
        if let Some(error) = &self.error {
            return vec![format!("{server} is not responding: {error}")];
        }
        if let Some(role @ ("not-serving" | "read-only")) = self.role.as_deref() {
            let other_cause = match role {
                "not-serving" => ", or is the leader with leaderServes=no",
                _ => "",
            };
            return vec![format!("{server} has no quorum ({role}){other_cause}")];
        }
        let missing = |word: &&'static str| match *word {
            "mntr" => "sessions and watches",
            "cons" => "connections",
            _ => "all other statistics",
        };
        let notes = self.refused_words.iter().map(|word| {
            let missing = missing(word);
            format!(
                "{server} does not allow {word}, so {missing} are not shown; add {word} to \
                 4lw.commands.whitelist"
            )
        });
        notes.collect()
    }

    fn json(&self) -> Value {
        json!({
            "server": self.server,
            "error": self.error,
            "role": self.role,
            "requests_per_second": self.requests_per_second,
            "average_latency_ms": self.average_latency_ms,
            "max_latency_ms": self.max_latency_ms,
            "outstanding": self.outstanding,
            "connections": self.connections,
            "sessions": self.sessions,
            "watches": self.watches,
            "nodes": self.nodes,
            "refused_words": self.refused_words,
        })
    }
}

impl ConnectionLoad {
    fn row(&self) -> Vec<String> {
        vec![
            self.client.clone(),
            self.server.clone(),
            format_rate(self.requests_per_second),
            self.average_latency_ms.to_string(),
            self.last_operation.clone(),
            self.session.clone(),
        ]
    }

    fn json(&self) -> Value {
        json!({
            "client": self.client,
            "server": self.server,
            "session": self.session,
            "requests_per_second": self.requests_per_second,
            "last_operation": self.last_operation,
            "average_latency_ms": self.average_latency_ms,
        })
    }
}

impl Load {
    /// Returns the output lines, each with its highlight color, if any.
    fn lines(&self) -> Vec<(String, Option<AnsiColor>)> {
        let headers = [
            "server", "role", "req/s", "avg ms", "max ms", "waiting", "conns", "sessions",
            "watches", "nodes",
        ];
        let time = Timestamp(self.time_ms).to_string();
        let mut lines = vec![(time, None)];
        let rows = format_table(&headers, self.servers.iter().map(ServerLoad::row).collect());
        let is_down = self.servers.iter().map(|server| server.error.is_some());
        let colors = is_down.map(|is_down| is_down.then_some(AnsiColor::Red));
        lines.extend(
            rows.into_iter()
                .zip([Some(AnsiColor::Cyan)].into_iter().chain(colors)),
        );
        let notes = self.servers.iter().flat_map(ServerLoad::notes);
        lines.extend(notes.map(|note| (note, Some(AnsiColor::Yellow))));
        if !self.busiest.is_empty() {
            let headers = ["client", "server", "req/s", "avg ms", "last", "session"];
            let rows = format_table(
                &headers,
                self.busiest.iter().map(ConnectionLoad::row).collect(),
            );
            let colors = [Some(AnsiColor::Cyan)]
                .into_iter()
                .chain(std::iter::repeat(None));
            lines.push((String::new(), None));
            lines.extend(rows.into_iter().zip(colors));
        }
        lines
    }
}

impl View for Load {
    fn text(&self) -> Vec<u8> {
        let lines = self.lines().into_iter();
        lines
            .flat_map(|(line, _)| (line + "\n").into_bytes())
            .collect()
    }

    fn terminal_text(&self, use_color: bool) -> String {
        let lines = self.lines().into_iter().map(|(line, color)| {
            let line = escape::data(line.as_bytes());
            match color.filter(|_| use_color) {
                Some(color) => colorize(color, &line) + "\n",
                None => line + "\n",
            }
        });
        lines.collect()
    }

    fn json(&self) -> Value {
        json!({
            "time": Timestamp(self.time_ms).to_string(),
            "servers": self.servers.iter().map(ServerLoad::json).collect::<Value>(),
            "busiest": self.busiest.iter().map(ConnectionLoad::json).collect::<Value>(),
        })
    }
}

pub(super) fn unknown_cell() -> String {
    "-".to_owned()
}

fn format_rate(requests_per_second: Option<f64>) -> String {
    requests_per_second.map_or_else(unknown_cell, |requests_per_second| {
        format!("{requests_per_second:.1}")
    })
}

/// Formats the headers and rows as aligned columns. Numbers are right-aligned.
pub(super) fn format_table(headers: &[&str], mut rows: Vec<Vec<String>>) -> Vec<String> {
    rows.insert(0, headers.iter().map(ToString::to_string).collect());
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<_> = (0..headers.len())
        .map(|column| width(column).unwrap_or(0))
        .collect();
    let is_text = |header: &str| TEXT_COLUMNS.contains(&header);
    let lines = rows.iter().map(|row| {
        let cells = row.iter().zip(&widths).zip(headers);
        let cells = cells.map(|((cell, width), header)| {
            if is_text(header) {
                format!("{cell:<width$}")
            } else {
                format!("{cell:>width$}")
            }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(server: &str) -> ServerLoad {
        ServerLoad {
            server: server.to_owned(),
            error: None,
            role: Some("leader".to_owned()),
            requests_per_second: Some(1234.56),
            average_latency_ms: Some(0.25),
            max_latency_ms: Some(12),
            outstanding: Some(0),
            connections: Some(3),
            sessions: None,
            watches: None,
            nodes: Some(7),
            refused_words: vec!["mntr", "cons"],
        }
    }

    #[test]
    fn table_has_row_per_server_and_explains_missing_values() {
        let mut down = server("b:2181");
        down.error = Some("connection refused".to_owned());
        (
            down.requests_per_second,
            down.average_latency_ms,
            down.max_latency_ms,
        ) = (None, None, None);
        (down.outstanding, down.connections, down.nodes) = (None, None, None);
        let load = Load {
            time_ms: 0,
            servers: vec![server("zk-1:2181"), down],
            busiest: vec![ConnectionLoad {
                client: "10.0.0.7:5".to_owned(),
                server: "zk-1:2181".to_owned(),
                session: "0x1".to_owned(),
                requests_per_second: Some(5.0),
                last_operation: "GETD".to_owned(),
                average_latency_ms: 1,
            }],
        };
        let expected = "\
1970-01-01T00:00:00.000Z
server     role     req/s  avg ms  max ms  waiting  conns  sessions  watches  nodes
zk-1:2181  leader  1234.6     0.2      12        0      3         -        -      7
b:2181     down         -       -       -        -      -         -        -      -
zk-1:2181 does not allow mntr, so sessions and watches are not shown; add mntr to 4lw.commands.whitelist
zk-1:2181 does not allow cons, so connections are not shown; add cons to 4lw.commands.whitelist
b:2181 is not responding: connection refused

client      server     req/s  avg ms  last  session
10.0.0.7:5  zk-1:2181    5.0       1  GETD  0x1
";
        assert_eq!(String::from_utf8(load.text()).unwrap(), expected);
        let colored = load.terminal_text(true);
        assert!(colored.contains("\u{1b}[31mb:2181     down"), "{colored}");
    }
}
