//! Pipelined setData requests that overwrite every node of a large tree in turn.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use super::DATA_LEN;
use super::pipelined::{self, RequestSource, Span};
use crate::error::{BenchResult, ensure};
use crate::load::conn::BlockingConn;
use crate::load::wire::{self, Cursor};
use crate::sample::Sample;

const ROOT: &str = "/zk-bench-tree";
/// Not zeros, so that log entries differ from the preallocated part of a log file.
const DATA: [u8; DATA_LEN] = [b'z'; DATA_LEN];
const CONNS_PER_SERVER: usize = 4;
const WINDOW: usize = 64;
/// Number of nodes to create between two calls of the progress callback.
const FILL_BATCH: usize = 4096;

/// A tree of 1 KiB nodes, divided equally among the connections that overwrite them.
pub(crate) struct LargeTree {
    nodes_per_conn: usize,
    servers: usize,
}

/// The result of [`LargeTree::overwrite`].
pub(crate) struct Overwritten {
    pub(crate) sample: Sample,
    /// The path and version of each connection's last acknowledged write.
    last_writes: Vec<(String, usize)>,
}

fn path(node: usize) -> String {
    format!("{ROOT}/{node:010}")
}

impl LargeTree {
    /// Creates at least `bytes` of node data, to be overwritten through `servers` servers. Calls
    /// `on_progress` every few megabytes.
    pub(crate) fn create(
        addr: SocketAddr,
        bytes: usize,
        servers: usize,
        mut on_progress: impl FnMut() -> BenchResult<()>,
    ) -> BenchResult<Self> {
        let conns = servers * CONNS_PER_SERVER;
        let nodes_per_conn = bytes.div_ceil(DATA_LEN * conns);
        let nodes = nodes_per_conn * conns;
        let mut conn = BlockingConn::open(addr)?;
        conn.call_all([wire::create(ROOT, b"", wire::PERSISTENT)])?;
        for first in (0..nodes).step_by(FILL_BATCH) {
            let batch = first..nodes.min(first + FILL_BATCH);
            conn.call_all(batch.map(|node| wire::create(&path(node), &DATA, wire::PERSISTENT)))?;
            on_progress()?;
        }
        conn.close()?;
        Ok(Self {
            nodes_per_conn,
            servers,
        })
    }

    /// Overwrites the share of the nodes that belongs to server number `server`, until `span` has
    /// passed or `stop` is set. Expects to be the first to write to these nodes.
    pub(crate) fn overwrite(
        &self,
        server: usize,
        addr: SocketAddr,
        span: Span,
        stop: &AtomicBool,
    ) -> BenchResult<Overwritten> {
        assert!(
            server < self.servers,
            "the tree has no nodes for server {server}"
        );
        let source = |conn| Overwrites {
            first: (server * CONNS_PER_SERVER + conn) * self.nodes_per_conn,
            nodes: self.nodes_per_conn,
            sent: 0,
            acked: 0,
            stop,
        };
        let mut sources: Vec<_> = (0..CONNS_PER_SERVER).map(source).collect();
        let sample = pipelined::drive(addr, None, None, &mut sources, WINDOW, span)?;
        let last_writes = sources.iter().map(|source| {
            let last = source.acked - 1;
            (source.path(last), source.version(last))
        });
        Ok(Overwritten {
            sample,
            last_writes: last_writes.collect(),
        })
    }
}

impl Overwritten {
    /// Checks that the server at `addr` has the last acknowledged write of each connection.
    pub(crate) fn verify(&self, addr: SocketAddr) -> BenchResult<()> {
        let mut conn = BlockingConn::open(addr)?;
        for (path, version) in &self.last_writes {
            let (err, body) = conn.call(wire::exists(path, false))?;
            ensure!(err == 0, "reading {path} failed with error code {err}");
            check_version(&mut Cursor::new(&body), *version)?;
        }
        conn.close()
    }
}

fn check_version(stat: &mut Cursor<'_>, expected: usize) -> BenchResult<()> {
    let version = stat.stat()?.version;
    ensure!(
        usize::try_from(version) == Ok(expected),
        "node has version {version}, expected {expected}"
    );
    stat.expect_end()
}

/// Generates the requests of one connection, which cycles through a range of nodes.
struct Overwrites<'a> {
    first: usize,
    nodes: usize,
    sent: usize,
    acked: usize,
    stop: &'a AtomicBool,
}

impl Overwrites<'_> {
    fn path(&self, request: usize) -> String {
        path(self.first + request % self.nodes)
    }

    fn version(&self, request: usize) -> usize {
        request / self.nodes + 1
    }
}

impl RequestSource for Overwrites<'_> {
    fn put_request(&mut self, xid: i32, out: &mut Vec<u8>) {
        wire::put_request(out, &wire::set_data(&self.path(self.sent), &DATA), xid);
        self.sent += 1;
    }

    fn check_reply(&mut self, mut body: Cursor<'_>) -> BenchResult<()> {
        check_version(&mut body, self.version(self.acked))?;
        self.acked += 1;
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}
