//! Differential testing of two servers.
//!
//! The same history (a sequence of client actions) runs on both servers, and the results are
//! compared step by step.
//!
//! * [`step`]: the steps of a history. A [`Step`] refers to clients and paths, never to an earlier
//!   reply, so any subset of a history is also a valid history.
//! * [`generate`]: generates a history from a seed. Its [`Rules`] avoid the known differences.
//! * [`execute`]: runs a history on one server and records what the clients observe.
//! * [`shrink`]: reduces a history to a minimal one that still shows a difference.
//!
//! Each server runs the history independently. A step completes when the server has replied to a
//! ping on every connection, so nothing is left in flight and server speed cannot affect the
//! result.

pub mod execute;
pub mod generate;
pub mod shrink;
pub mod step;

use execute::Trace;
use step::Step;

/// The Apache ZooKeeper version used as the reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApacheVersion {
    /// Apache ZooKeeper 3.8.0. The cases in [`DEVIATIONS_38`] are avoided or normalized.
    V38,
    /// Apache ZooKeeper 3.9.5, which needs no version-specific workarounds.
    V39,
}

/// The settings for generating and comparing a history.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The reference version.
    pub version: ApacheVersion,
}

/// Known differences between Apache ZooKeeper 3.8.0 and 3.9, each with a description of how the
/// tests work around it.
pub const DEVIATIONS_38: &[(&str, &str)] = &[
    (
        "create2-in-multi",
        "3.8.0 replies with operation type 1 (create) and no Stat; only the path is compared",
    ),
    (
        "exists-unreadable",
        "3.8.0 returns the Stat, while 3.9 returns NO_AUTH; exists is not sent for paths under /l, \
         where READ may be denied",
    ),
    (
        "undecodable-write",
        "3.8.0 consumes a zxid for a write whose body it cannot decode; only read requests are \
         truncated",
    ),
    (
        "notification-zxid",
        "3.8.0 sends zxid -1 in watch events; the zxid is not compared",
    ),
    (
        "watch-modes",
        "3.8.0 stores only one watch mode per path and connection; the test sets only one kind of \
         watch on each path",
    ),
    (
        "watcher-types-4-5",
        "3.8.0 does not support watcher types 4 and 5; they are not sent",
    ),
    (
        "check-matches-any-connection",
        "on 3.8.0, checkWatches also matches the watches of other connections; checkWatches is not \
         sent",
    ),
    (
        "remove-half-of-persistent",
        "3.8.0 removes a persistent watch from only one of its watch tables; watcher types 1 and 2 \
         are not sent for paths with persistent watches",
    ),
    (
        "check-alone",
        "3.8.0 never replies to a check request outside a multi; such requests are not sent",
    ),
    (
        "addWatch-null-path",
        "3.8.0 returns MARSHALLING_ERROR, while 3.9 and Debian's 3.8.0 store the null path; \
         addWatch is never sent with a null path",
    ),
    (
        "container-flags-in-multi",
        "3.8.0 creates a regular node if the flags of a createContainer are not 4; the test always \
         uses flags 4 inside a multi",
    ),
    (
        "null-path-in-multi",
        "3.8.0 replies with an end header and consumes no zxid, while 3.9 omits the header and \
         consumes a zxid; null paths are not sent in a multi",
    ),
    (
        "ipv6-acl",
        "3.8.0 rejects IPv6 addresses in ACLs; valid ones are not sent",
    ),
    (
        "null-acl-in-multi",
        "3.8.0 fails only the operation, while 3.9 fails the whole request; null ACLs are not sent \
         in a multi",
    ),
    (
        "bad-flags-in-multi",
        "3.8.0 fails only the operation, while 3.9 fails the whole request (either is acceptable); \
         invalid flags are not sent in a multi",
    ),
];

/// Known differences between `zk-server-lite` and Apache ZooKeeper (any version), each with a
/// description of how the tests work around it.
pub const DIFFERENCES: &[(&str, &str)] = &[
    (
        "surrogates",
        "Apache encodes a character above U+FFFF as six bytes of invalid UTF-8; such characters \
         are not used in paths that the server sends back",
    ),
    (
        "setACL-in-flight",
        "while a setACL is in flight, Apache checks later requests against the old ACL, but \
         zk-server-lite uses the new ACL; setACL is not pipelined",
    ),
    (
        "setWatches-unreadable",
        "unlike zk-server-lite, Apache replays events for nodes that the client is not allowed to \
         read (CVE-2026-59739); setWatches omits nodes that may deny READ",
    ),
    (
        "auth-order",
        "Apache keeps a connection's identities in a hash set; ACL entries expanded from one \
         `auth` entry are compared in any order",
    ),
    (
        "takeover",
        "Apache loses track of a session's current connection if an earlier connection closes \
         late; the test does not compare whether reattaching closes the old connection",
    ),
    (
        "ephemeral-container-in-flight",
        "Apache treats a container with ephemeral flags as ephemeral until its create is applied; \
         such creates are not sent in a pipeline or multi",
    ),
    (
        "quota-after-restart",
        "after a restart, Apache computes quota usage from its last snapshot and then updates it, \
         while zk-server-lite computes it from the fully recovered tree; histories with restarts \
         do not use quotas",
    ),
    (
        "quota-in-flight",
        "Apache checks quotas against the applied state, which depends on thread timing; requests \
         under /q are not pipelined",
    ),
];

/// Requests that the tests never send, because Apache ZooKeeper handles them unsafely.
/// `zk-server-lite` deliberately behaves differently.
pub const HAZARDS: &[(&str, &str)] = &[
    (
        "poison-transaction",
        "createTTL with a non-TTL mode and a negative TTL takes Apache down permanently",
    ),
    (
        "deleteContainer",
        "3.9 executes deleteContainer for any client; zk-server-lite rejects the request",
    ),
    (
        "createSession",
        "3.8.0 responds to createSession with a frame that is not a valid reply; zk-server-lite \
         rejects the request",
    ),
    (
        "attach-with-wrong-password",
        "Apache closes the session's legitimate connection before it checks the password; a wrong \
         password is sent only when the session has no connection",
    ),
];

/// Returns the index of the first step at which two traces differ.
#[must_use]
pub fn first_difference(left: &Trace, right: &Trace) -> Option<usize> {
    let both = left.steps.iter().zip(&right.steps);
    let differing = both
        .enumerate()
        .find(|(_, (left, right))| left != right)
        .map(|(index, _)| index);
    // If all common steps match but one trace is shorter, report the first missing step.
    differing.or_else(|| {
        (left.steps.len() != right.steps.len()).then(|| left.steps.len().min(right.steps.len()))
    })
}

/// Formats a history for a failure report. The output ends at the first step where the servers
/// differ, and shows the results from both servers for that step.
#[must_use]
pub fn explain(steps: &[Step], left: (&str, &Trace), right: (&str, &Trace)) -> String {
    use std::fmt::Write as _;
    let mut text = String::new();
    let index = first_difference(left.1, right.1);
    for (number, step) in steps.iter().enumerate() {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "  step {number}: {step}");
        if index == Some(number) {
            for (name, trace) in [left, right] {
                let _ = writeln!(text, "    {name}:");
                for observation in trace.steps.get(number).into_iter().flatten() {
                    let _ = writeln!(text, "      {observation}");
                }
            }
            break;
        }
    }
    text
}
