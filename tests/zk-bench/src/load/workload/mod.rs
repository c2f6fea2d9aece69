//! Workload definitions, and the code that sets up and runs each workload.
//!
//! A workload needs only a server's address, so it works with any server implementation. Each run
//! uses its own subtree, so runs against the same server do not interfere with each other.
//! [`Workload::run`] leaves its nodes on the server; call [`Run::clean_up`] to delete them.

mod ephemerals;
mod fanout;
mod lock;
mod overwrite;
mod pipelined;
mod requests;
mod sessions;

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

pub(crate) use self::overwrite::{LargeTree, Overwritten};
pub(crate) use self::pipelined::Span;
pub(crate) use self::requests::{DATA_LEN, MULTI_LEN};

use self::requests::{CreateRequests, DataRequests};
use crate::error::{BenchError, BenchResult, ensure};
use crate::load::conn::{BlockingConn, BufferSize, ConnEvent, ConnPool};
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
    /// Reads and writes nodes that hold 1 KiB of data. `sets_per_ten` is the number of writes in
    /// every ten requests.
    Data {
        sets_per_ten: usize,
        conns: usize,
        window: usize,
    },
    /// Creates 100-byte nodes. If `per_request` is greater than one, the creates are sent in multi
    /// requests of that size.
    Create {
        per_request: usize,
        conns: usize,
        window: usize,
    },
    Sessions {
        concurrency: usize,
    },
    Fanout {
        watchers: usize,
    },
    Ephemerals {
        sessions: usize,
        nodes_per_session: usize,
    },
    Lock {
        contenders: usize,
    },
}

const fn data(sets_per_ten: usize, conns: usize, window: usize) -> Workload {
    Workload::Data {
        sets_per_ten,
        conns,
        window,
    }
}

const fn create(per_request: usize, conns: usize, window: usize) -> Workload {
    Workload::Create {
        per_request,
        conns,
        window,
    }
}

/// The workload that measures ensemble throughput.
pub(crate) const PIPELINED_CREATES: Workload = create(1, 4, 64);
pub(crate) const SINGLE_CREATES: Workload = create(1, 1, 1);

/// The name, definition and description of every workload.
pub(crate) const ALL: [(&str, Workload, &str); 15] = [
    (
        "get-1x1",
        data(0, 1, 1),
        "getData on 1000 nodes of 1 KiB each, one request at a time",
    ),
    (
        "get-4x64",
        data(0, 4, 64),
        "getData on 1000 nodes of 1 KiB each",
    ),
    (
        "get-1x256",
        data(0, 1, 256),
        "getData on 1000 nodes of 1 KiB each",
    ),
    (
        "mixed-4x64",
        data(1, 4, 64),
        "90% getData and 10% setData on 1000 nodes of 1 KiB each",
    ),
    (
        "set-1x1",
        data(10, 1, 1),
        "setData on 1000 nodes of 1 KiB each, one request at a time",
    ),
    (
        "set-4x64",
        data(10, 4, 64),
        "setData on 1000 nodes of 1 KiB each",
    ),
    (
        "create-1x1",
        create(1, 1, 1),
        "create 100-byte nodes, one request at a time",
    ),
    ("create-4x64", create(1, 4, 64), "create 100-byte nodes"),
    (
        "multi-4x16",
        create(MULTI_LEN, 4, 16),
        "create 100-byte nodes, 10 per multi request; reports multi requests per second",
    ),
    (
        "sessions-8",
        Workload::Sessions { concurrency: 8 },
        "open and close sessions, 8 at a time; latency is the time to open a session",
    ),
    (
        "fanout-1000",
        Workload::Fanout { watchers: 1000 },
        "notify 1000 watchers of a change; reports notifications per second and the time until the \
         last one arrives",
    ),
    (
        "ephemerals-200x10",
        Workload::Ephemerals {
            sessions: 200,
            nodes_per_session: 10,
        },
        "close 200 sessions at once, each with 10 ephemeral nodes; reports sessions closed per \
         second and the time to close them all",
    ),
    (
        "lock-2",
        Workload::Lock { contenders: 2 },
        "2 clients contend for a lock using raw operations; reports handoff latency",
    ),
    (
        "lock-8",
        Workload::Lock { contenders: 8 },
        "8 clients contend for a lock using raw operations; reports handoff latency",
    ),
    (
        "lock-32",
        Workload::Lock { contenders: 32 },
        "32 clients contend for a lock using raw operations; reports handoff latency",
    ),
];

pub(crate) fn by_name(name: &str) -> Option<Workload> {
    ALL.iter()
        .find(|(candidate, ..)| *candidate == name)
        .map(|(_, workload, _)| *workload)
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
    pub(crate) fn name(self) -> &'static str {
        ALL.iter()
            .find(|(_, workload, _)| *workload == self)
            .map_or("custom", |(name, ..)| name)
    }

    /// Returns `true` if the workload performs writes and is therefore affected by fsync.
    pub(crate) fn writes(self) -> bool {
        !matches!(
            self,
            Self::Data {
                sets_per_ten: 0,
                ..
            }
        )
    }

    pub(crate) fn supports_null_server(self) -> bool {
        matches!(
            self,
            Self::Data { .. } | Self::Create { .. } | Self::Sessions { .. }
        )
    }

    /// Sets up the required nodes and runs the workload, verifying every reply.
    pub(crate) fn run(self, target: Target, span: Span) -> BenchResult<Run> {
        self.run_over(None, target, span)
    }

    pub(crate) fn supports_tls(self) -> bool {
        matches!(self, Self::Data { .. } | Self::Create { .. })
    }

    /// Like [`run`](Self::run), but sends the measured requests to a TLS port if one is given.
    pub(crate) fn run_over(
        self,
        tls: Option<&TlsEndpoint>,
        target: Target,
        span: Span,
    ) -> BenchResult<Run> {
        if tls.is_some() && !self.supports_tls() {
            return Err(BenchError::Setup(format!(
                "{} cannot run over TLS",
                self.name()
            )));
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
                sets_per_ten,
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
                    DataRequests::new(
                        &paths,
                        &gets,
                        first,
                        conns,
                        sets_per_ten,
                        target.has_data_tree,
                    )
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
            Self::Create {
                per_request,
                conns,
                window,
            } => {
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
                    .map(|parent| CreateRequests::new(parent, per_request))
                    .collect();
                pipelined::drive(addr, tls, pid, &mut sources, window, span)?
            }
            Self::Sessions { concurrency } => sessions::run(addr, pid, concurrency, span)?,
            Self::Fanout { watchers } => fanout::run(addr, pid, &root, watchers, span)?,
            Self::Ephemerals {
                sessions,
                nodes_per_session,
            } => ephemerals::run(addr, pid, &root, sessions, nodes_per_session, span)?,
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
    pub(crate) seconds: f64,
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
        .map(|index| CreateRequests::new(&format!("{root}/{index}"), 1))
        .collect();
    let start = std::time::Instant::now();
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
        let had_events = pool.poll_once(Duration::from_secs(60), |slot, event, out| {
            let ConnEvent::Frame(frame) = event else {
                return Err(BenchError::Validation(
                    "the server closed the connection while requests were in flight".into(),
                ));
            };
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
    let seconds = start.elapsed().as_secs_f64();
    conn.close()?;
    Ok(FillResult {
        last_path: format!("{root}/0/{:010}", nodes_per_conn - 1),
        root,
        nodes: nodes_per_conn * conns,
        seconds,
    })
}

fn xid(count: usize) -> BenchResult<i32> {
    i32::try_from(count)
        .map_err(|_| BenchError::Setup("too many nodes: the xid would overflow".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_can_be_looked_up_by_its_name() {
        for (name, workload, _) in ALL {
            assert_eq!(by_name(name), Some(workload));
            assert_eq!(workload.name(), name);
        }
    }
}
