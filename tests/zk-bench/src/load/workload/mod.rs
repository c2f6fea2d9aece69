//! Workload definitions, and the code that sets up and runs each workload.
//!
//! A workload needs only a server's address, so it works with any server implementation. Each run
//! uses its own subtree, so runs against the same server do not interfere with each other.
//! [`Workload::run`] leaves its nodes on the server; call [`Run::clean_up`] to delete them.

mod lock;
mod overwrite;
mod pipelined;
mod requests;

use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

pub(crate) use self::overwrite::{LargeTree, Overwritten};
pub(crate) use self::pipelined::Span;
pub(crate) use self::requests::DATA_LEN;

use self::requests::{CreateRequests, DataRequests};
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BlockingConn, BufferSize, ConnPool};
use crate::load::tls::TlsEndpoint;
use crate::load::wire;
use crate::sample::Sample;

/// Number of nodes that getData and setData requests are spread over.
const DATA_NODE_COUNT: usize = 1000;

/// A benchmark workload.
///
/// In a workload's name, a `CxW` suffix means C connections with W requests in flight on each. For
/// example, `get-4x64` uses 4 connections with 64 requests each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Workload {
    /// Reads or overwrites nodes that hold 1 KiB of data.
    Data {
        is_write: bool,
        conns: usize,
        window: usize,
    },
    /// Creates 100-byte nodes.
    Create { conns: usize, window: usize },
    /// Contends for a lock using raw operations. The latency is that of a handoff.
    Lock { contenders: usize },
}

/// The workload that measures ensemble throughput.
pub(crate) const PIPELINED_CREATES: Workload = Workload::Create {
    conns: 4,
    window: 64,
};
pub(crate) const SINGLE_CREATES: Workload = Workload::Create {
    conns: 1,
    window: 1,
};

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Data {
                is_write,
                conns,
                window,
            } => {
                let name = if is_write { "set" } else { "get" };
                write!(f, "{name}-{conns}x{window}")
            }
            Self::Create { conns, window } => write!(f, "create-{conns}x{window}"),
            Self::Lock { contenders } => write!(f, "lock-{contenders}"),
        }
    }
}

impl FromStr for Workload {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let count = |text: &str| text.parse::<usize>().ok().filter(|count| *count > 0);
        let parse = || {
            let (kind, size) = name.split_once('-')?;
            if kind == "lock" {
                return count(size).map(|contenders| Self::Lock { contenders });
            }
            let (conns, window) = size.split_once('x')?;
            let (conns, window, is_write) = (count(conns)?, count(window)?, kind == "set");
            match kind {
                // Each connection needs nodes of its own.
                "get" | "set" if conns <= DATA_NODE_COUNT => Some(Self::Data {
                    is_write,
                    conns,
                    window,
                }),
                "create" => Some(Self::Create { conns, window }),
                _ => None,
            }
        };
        parse().ok_or("expected get-CxW, set-CxW, create-CxW or lock-N")
    }
}

/// The server that a workload runs against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) addr: SocketAddr,
    /// The server's PID, if it runs on this machine. Used to measure the server's CPU time.
    pub(crate) pid: Option<u32>,
    /// Whether the server stores data. This is `false` for the null server, which sends canned
    /// replies. In that case, the versions and data in replies are not verified.
    pub(crate) has_data_tree: bool,
}

/// A completed workload run. Its nodes stay on the server until [`Self::clean_up`] is called.
pub(crate) struct Run {
    pub(crate) sample: Sample,
    root: String,
    target: Target,
}

impl Run {
    /// Deletes the nodes that the run created. Does nothing for the null server.
    pub(crate) fn clean_up(&self) -> BenchResult<()> {
        if !self.target.has_data_tree {
            return Ok(());
        }
        let mut conn = BlockingConn::open(self.target.addr)?;
        conn.remove_tree(&self.root, 2)?;
        conn.close()
    }
}

impl Workload {
    /// Returns `true` if the workload performs writes and is therefore affected by fsync.
    pub(crate) fn writes(self) -> bool {
        !matches!(
            self,
            Self::Data {
                is_write: false,
                ..
            }
        )
    }

    /// Sets up the required nodes and runs the workload, verifying every reply.
    pub(crate) fn run(self, target: Target, span: Span) -> BenchResult<Run> {
        self.run_over(None, target, span)
    }

    /// Like [`run`](Self::run), but sends the measured requests to a TLS port if one is given.
    pub(crate) fn run_over(
        self,
        tls: Option<&TlsEndpoint>,
        target: Target,
        span: Span,
    ) -> BenchResult<Run> {
        if tls.is_some() && matches!(self, Self::Lock { .. }) {
            return Err(BenchError::Setup(format!("{self} cannot run over TLS")));
        }
        let root = format!("/zk-bench-{:016x}", fastrand::u64(..));
        if target.has_data_tree {
            let mut conn = BlockingConn::open(target.addr)?;
            conn.call_all([wire::create(&root, b"", wire::PERSISTENT)])?;
            conn.close()?;
        }
        let (addr, pid) = (target.addr, target.pid);
        let sample = match self {
            Self::Data {
                is_write,
                conns,
                window,
            } => {
                let paths = create_data_nodes(target, &root)?;
                let gets = Rc::new(
                    paths
                        .iter()
                        .map(|path| wire::get_data(path, false))
                        .collect(),
                );
                let sources = (0..conns).map(|first| {
                    DataRequests::new(&paths, &gets, first, conns, is_write, target.has_data_tree)
                });
                pipelined::drive(
                    addr,
                    tls,
                    pid,
                    &mut sources.collect::<Vec<_>>(),
                    window,
                    span,
                )?
            }
            Self::Create { conns, window } => {
                let parents: Vec<String> =
                    (0..conns).map(|index| format!("{root}/{index}")).collect();
                if target.has_data_tree {
                    let mut conn = BlockingConn::open(addr)?;
                    conn.call_all(
                        parents
                            .iter()
                            .map(|parent| wire::create(parent, b"", wire::PERSISTENT)),
                    )?;
                    conn.close()?;
                }
                let mut sources: Vec<_> = parents
                    .iter()
                    .map(|parent| CreateRequests::new(parent))
                    .collect();
                pipelined::drive(addr, tls, pid, &mut sources, window, span)?
            }
            Self::Lock { contenders } => lock::run(addr, pid, &root, contenders, span)?,
        };
        Ok(Run {
            sample,
            root,
            target,
        })
    }
}

/// Creates the nodes for [`Workload::Data`] and returns their paths. All paths have the same
/// length.
fn create_data_nodes(target: Target, root: &str) -> BenchResult<Vec<String>> {
    let paths: Vec<String> = (0..DATA_NODE_COUNT)
        .map(|node| format!("{root}/{node:06}"))
        .collect();
    if target.has_data_tree {
        let mut conn = BlockingConn::open(target.addr)?;
        conn.call_all(paths.iter().zip(0..).map(|(path, node)| {
            wire::create(path, &requests::content(node, 0), wire::PERSISTENT)
        }))?;
        conn.close()?;
    }
    Ok(paths)
}

/// The result of [`fill`]. The created nodes are divided among four parent nodes under `root`.
pub(crate) struct FillResult {
    /// The path of the last node that the first connection created.
    pub(crate) last_path: String,
    pub(crate) root: String,
    pub(crate) nodes: usize,
}

/// Creates at least `nodes` nodes with 100 bytes of data each, using 4 connections with 256
/// requests in flight per connection.
pub(crate) fn fill(addr: SocketAddr, nodes: usize) -> BenchResult<FillResult> {
    let root = "/zk-bench-fill".to_owned();
    let conns = 4;
    let nodes_per_conn = nodes.div_ceil(conns);
    let mut conn = BlockingConn::open(addr)?;
    conn.call_all([wire::create(&root, b"", wire::PERSISTENT)])?;
    conn.call_all(
        (0..conns).map(|index| wire::create(&format!("{root}/{index}"), b"", wire::PERSISTENT)),
    )?;
    let mut pool = ConnPool::new()?;
    pool.open_sessions(addr, conns, BufferSize::Large)?;
    let mut sources: Vec<CreateRequests> = (0..conns)
        .map(|index| CreateRequests::new(&format!("{root}/{index}")))
        .collect();
    let mut sent = vec![0_usize; conns];
    for (slot, source) in sources.iter_mut().enumerate() {
        while sent[slot] < nodes_per_conn.min(256) {
            sent[slot] += 1;
            pipelined::RequestSource::put_request(source, xid(sent[slot])?, pool.out(slot));
        }
        pool.flush(slot)?;
    }
    let mut replies = vec![0_usize; conns];
    while replies.iter().any(|replies| *replies < nodes_per_conn) {
        let had_events = pool.poll_once(Duration::from_secs(60), |slot, frame, out| {
            let mut cursor = wire::Cursor::new(frame);
            let header = cursor.header()?;
            replies[slot] += 1;
            ensure!(
                header.xid == xid(replies[slot])? && header.err == 0,
                "unexpected reply to create: {header:?}"
            );
            pipelined::RequestSource::check_reply(&mut sources[slot], cursor)?;
            if sent[slot] < nodes_per_conn {
                sent[slot] += 1;
                pipelined::RequestSource::put_request(&mut sources[slot], xid(sent[slot])?, out);
            }
            Ok(())
        })?;
        if !had_events {
            return Err(BenchError::TimedOut(
                "no reply to a create request within 60 s".into(),
            ));
        }
    }
    conn.close()?;
    Ok(FillResult {
        last_path: format!("{root}/0/{:010}", nodes_per_conn - 1),
        root,
        nodes: nodes_per_conn * conns,
    })
}

fn xid(count: usize) -> BenchResult<i32> {
    i32::try_from(count)
        .map_err(|_| BenchError::Setup("too many nodes: the xid would overflow".into()))
}
