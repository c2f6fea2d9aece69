//! Workload definitions, and the code that sets up and runs each workload.
//!
//! A workload needs only a server's address, so it works with any server implementation. Each run
//! uses its own subtree, so runs against the same server do not interfere with each other.

mod pipelined;
mod requests;

use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::str::FromStr;

pub(crate) use self::pipelined::Span;
pub(crate) use self::requests::DATA_LEN;

use self::requests::DataRequests;
use crate::error::BenchResult;
use crate::load::conn::BlockingConn;
use crate::load::wire;
use crate::sample::Sample;

/// Number of nodes that getData and setData requests are spread over.
const DATA_NODE_COUNT: usize = 1000;

/// Reads or overwrites nodes that hold 1 KiB of data.
///
/// In a workload's name, a `CxW` suffix means C connections with W requests in flight on each. For
/// example, `get-4x64` uses 4 connections with 64 requests each.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) is_write: bool,
    pub(crate) conns: usize,
    pub(crate) window: usize,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.is_write { "set" } else { "get" };
        write!(f, "{name}-{}x{}", self.conns, self.window)
    }
}

impl FromStr for Workload {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let count = |text: &str| text.parse::<usize>().ok().filter(|count| *count > 0);
        let parse = || {
            let (kind, size) = name.split_once('-')?;
            let (conns, window) = size.split_once('x')?;
            matches!(kind, "get" | "set").then_some(Self {
                is_write: kind == "set",
                // Each connection needs nodes of its own.
                conns: count(conns).filter(|conns| *conns <= DATA_NODE_COUNT)?,
                window: count(window)?,
            })
        };
        parse().ok_or("expected get-CxW or set-CxW")
    }
}

/// The server that a workload runs against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) addr: SocketAddr,
    /// The processes whose CPU time counts as the server's. Empty for a remote server.
    pub(crate) pids: &'a [u32],
    /// Whether the server stores data. This is `false` for the null server, which sends canned
    /// replies. In that case, the versions and data in replies are not verified.
    pub(crate) has_data_tree: bool,
}

impl Workload {
    /// Creates the nodes, runs the workload while verifying every reply, and deletes the nodes.
    pub(crate) fn run(self, target: Target<'_>, span: Span) -> BenchResult<Sample> {
        let root = format!("/zk-bench-{:016x}", fastrand::u64(..));
        // `DataRequests` needs paths of equal length.
        let paths: Vec<_> = (0..DATA_NODE_COUNT)
            .map(|node| format!("{root}/{node:06}"))
            .collect();
        let creates = paths
            .iter()
            .zip(0..)
            .map(|(path, node)| wire::create(path, &requests::content(node, 0)));
        target.change_tree([wire::create(&root, b"")].into_iter().chain(creates))?;

        let gets = Rc::new(paths.iter().map(|path| wire::get_data(path)).collect());
        let source = |first| {
            DataRequests::new(
                &paths,
                &gets,
                first,
                self.conns,
                self.is_write,
                target.has_data_tree,
            )
        };
        let mut sources: Vec<_> = (0..self.conns).map(source).collect();
        let sample = pipelined::drive(target.addr, target.pids, &mut sources, self.window, span)?;

        target.change_tree(paths.iter().chain([&root]).map(|path| wire::delete(path)))?;
        Ok(sample)
    }
}

impl Target<'_> {
    /// Sends `requests` on a new session. Does nothing for the null server.
    fn change_tree(self, requests: impl IntoIterator<Item = Vec<u8>>) -> BenchResult<()> {
        if !self.has_data_tree {
            return Ok(());
        }
        let mut conn = BlockingConn::open(self.addr)?;
        conn.call_all(requests)?;
        conn.close()
    }
}
