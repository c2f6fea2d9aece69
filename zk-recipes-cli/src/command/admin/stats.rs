//! Parsers for the output of `mntr`, `srvr` and `cons`.

use std::collections::BTreeMap;

use zk_proto::Zxid;

/// Text that appears in the reply of a server that has no quorum or is still starting.
const NOT_SERVING_MESSAGE: &str = "not currently serving requests";

/// A snapshot of a server's statistics. A field is `None` if the server does not report it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServerStats {
    pub(crate) role: Option<String>,
    /// Requests received since the server started.
    pub(crate) received: Option<u64>,
    /// Average latency since the server started, in milliseconds.
    pub(crate) average_latency: Option<f64>,
    pub(crate) max_latency: Option<u64>,
    pub(crate) outstanding: Option<u64>,
    pub(crate) connections: Option<u64>,
    pub(crate) sessions: Option<u64>,
    pub(crate) watches: Option<u64>,
    pub(crate) nodes: Option<u64>,
}

impl ServerStats {
    /// Parses `mntr` output, which has a tab-separated name and value on each line.
    pub(crate) fn from_mntr(reply: &str) -> Self {
        let fields = parse_fields(reply, "\t");
        let number = |name| parse_number(&fields, name);
        Self {
            role: parse_role(reply, fields.get("zk_server_state")),
            received: number("zk_packets_received"),
            average_latency: fields.get("zk_avg_latency").and_then(|ms| ms.parse().ok()),
            max_latency: number("zk_max_latency"),
            outstanding: number("zk_outstanding_requests"),
            connections: number("zk_num_alive_connections"),
            // The leader counts the global sessions of the whole ensemble. Local sessions are known
            // only to the server that hosts them.
            sessions: number("zk_global_sessions")
                .map(|global| global + number("zk_local_sessions").unwrap_or(0)),
            watches: number("zk_watch_count"),
            nodes: number("zk_znode_count"),
        }
    }

    /// Parses `srvr` output, which consists of `name: value` lines.
    pub(crate) fn from_srvr(reply: &str) -> Self {
        let fields = parse_fields(reply, ": ");
        let number = |name| parse_number(&fields, name);
        let latency = fields
            .get("Latency min/avg/max")
            .copied()
            .unwrap_or_default();
        let mut latency = latency.split('/').skip(1);
        Self {
            role: parse_role(reply, fields.get("Mode")),
            received: number("Received"),
            average_latency: latency.next().and_then(|ms| ms.parse().ok()),
            max_latency: latency.next().and_then(|ms| ms.parse().ok()),
            outstanding: number("Outstanding"),
            connections: number("Connections"),
            sessions: None,
            watches: None,
            nodes: number("Node count"),
        }
    }
}

/// Statistics for one client connection that has a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionStats {
    pub(crate) client: String,
    pub(crate) session: String,
    /// Requests received since the connection was opened.
    pub(crate) received: u64,
    /// The server's abbreviation for the last operation, such as `GETD`.
    pub(crate) last_operation: String,
    /// Average latency since the connection was opened, in milliseconds.
    pub(crate) average_latency: u64,
}

impl ConnectionStats {
    /// Parses `cons` output, which has one line per connection.
    ///
    /// A line looks like ` /10.0.0.7:53318[1](queued=0,recved=7,…,sid=0x1000a,lop=PING,…)`.
    pub(crate) fn from_cons(reply: &str) -> Vec<Self> {
        let lines = reply.lines().filter_map(|line| {
            let (head, fields) = line.trim().split_once("](")?;
            let (client, _) = head.rsplit_once('[')?;
            let fields = fields.trim_end_matches(')').split(',');
            let fields: BTreeMap<_, _> = fields.filter_map(|field| field.split_once('=')).collect();
            Some(Self {
                client: client.trim_start_matches('/').to_owned(),
                // Skip connections without a session: the one that sent `cons`, and clients that
                // have not completed the handshake.
                session: (*fields.get("sid")?).to_owned(),
                received: parse_number(&fields, "recved")?,
                last_operation: fields.get("lop").copied().unwrap_or_default().to_owned(),
                average_latency: parse_number(&fields, "avglat").unwrap_or_default(),
            })
        });
        lines.collect()
    }
}

fn parse_role(reply: &str, reported: Option<&&str>) -> Option<String> {
    let reported = reported.copied();
    reported
        .or_else(|| reply.contains(NOT_SERVING_MESSAGE).then_some("not-serving"))
        .map(str::to_owned)
}

fn parse_fields<'a>(reply: &'a str, separator: &str) -> BTreeMap<&'a str, &'a str> {
    let lines = reply.lines();
    lines
        .filter_map(|line| line.split_once(separator))
        .collect()
}

fn parse_number(fields: &BTreeMap<&str, &str>, name: &str) -> Option<u64> {
    fields.get(name)?.parse().ok()
}

/// Returns the zxid in `srvr` output.
pub(crate) fn parse_zxid(srvr: &str) -> Option<Zxid> {
    let digits = srvr
        .lines()
        .find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    i64::from_str_radix(digits, 16).ok().map(Zxid)
}

/// Returns how many transactions `zxid` is behind, or `None` if the epochs are not comparable.
pub(crate) fn lag(zxid: Zxid, leader: Zxid) -> Option<u32> {
    if zxid.epoch() == leader.epoch() {
        // The servers are not sampled at the same instant, so a follower can seem to be ahead.
        return Some(leader.counter().saturating_sub(zxid.counter()));
    }
    // Until the first write of an epoch, synced followers report the last zxid of an earlier one.
    (leader.counter() == 0 && zxid < leader).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srvr_and_mntr_output_yield_same_stats() {
        let srvr = ServerStats::from_srvr(
            "Zookeeper version: 3.8.0, built on x\nLatency min/avg/max: 0/1.1883/10\nReceived: 154\nSent: 153\n\
             Connections: 2\nOutstanding: 1\nZxid: 0x5c\nMode: standalone\nNode count: 7\n",
        );
        let expected = ServerStats {
            role: Some("standalone".to_owned()),
            received: Some(154),
            average_latency: Some(1.1883),
            max_latency: Some(10),
            outstanding: Some(1),
            connections: Some(2),
            sessions: None,
            watches: None,
            nodes: Some(7),
        };
        assert_eq!(srvr, expected);
        let mntr = ServerStats::from_mntr(
            "zk_version\t3.8.0\nzk_server_state\tstandalone\nzk_num_alive_connections\t2\nzk_avg_latency\t1.1883\n\
             zk_max_latency\t10\nzk_outstanding_requests\t1\nzk_znode_count\t7\nzk_global_sessions\t3\nzk_local_sessions\t1\n\
             zk_packets_received\t154\nzk_watch_count\t5\n",
        );
        let expected = ServerStats {
            sessions: Some(4),
            watches: Some(5),
            ..expected
        };
        assert_eq!(mntr, expected);
        let reply = "This ZooKeeper instance is not currently serving requests\n";
        for stats in [ServerStats::from_srvr(reply), ServerStats::from_mntr(reply)] {
            let role = Some("not-serving".to_owned());
            let empty = ServerStats::default();
            assert_eq!(stats, ServerStats { role, ..empty });
        }
    }

    #[test]
    fn cons_parsing_skips_connections_without_session() {
        let connections = ConnectionStats::from_cons(
            " /[0:0:0:0:0:0:0:1]:53318[1](queued=0,recved=7,sent=7,sid=0x1000a,lop=GETC,est=1,to=30000,lcxid=0x5,\
             lzxid=0xffffffffffffffff,lresp=1,llat=0,minlat=0,avglat=2,maxlat=9)\n /127.0.0.1:5[0](queued=0,recved=1,sent=0)\n\n",
        );
        let expected = ConnectionStats {
            client: "[0:0:0:0:0:0:0:1]:53318".to_owned(),
            session: "0x1000a".to_owned(),
            received: 7,
            last_operation: "GETC".to_owned(),
            average_latency: 2,
        };
        assert_eq!(connections, [expected]);
    }

    #[test]
    fn lag_is_counted_only_within_an_epoch() {
        let zxid = parse_zxid("Outstanding: 0\nZxid: 0x200000005\nMode: follower\n").unwrap();
        assert_eq!(lag(zxid, Zxid::new(2, 9)), Some(4));
        assert_eq!(lag(zxid, Zxid::new(2, 4)), Some(0));
        assert_eq!(lag(zxid, Zxid::new(3, 0)), Some(0));
        assert_eq!(lag(zxid, Zxid::new(3, 9)), None);
    }
}
