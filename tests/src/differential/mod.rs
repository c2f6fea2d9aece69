//! Differential testing: runs one history on two servers and compares the results step by step.
//!
//! * [`step`]: the steps of a history. A [`Step`] refers to clients and paths, never to an earlier
//!   reply, so any subset of a history is also a valid history.
//! * [`generate`]: generates a history from a seed. Its [`Rules`] avoid the known differences.
//! * [`execute`]: runs a history on one server and records what the clients observe.
//! * [`shrink`]: reduces a history to a minimal one that still shows a difference.
//!
//! Each server runs the history independently. A step completes when every connection has replied
//! to a ping, so nothing is left in flight and server speed cannot affect the result.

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
    /// Apache ZooKeeper 3.9, which needs no version-specific workarounds.
    V39,
}

/// The settings for generating and comparing a history.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The reference version.
    pub version: ApacheVersion,
}

/// Known differences between 3.8.0 and 3.9 behavior, and how the comparison avoids each.
pub const DEVIATIONS_38: &[(&str, &str)] = &[
    (
        "create2-in-multi",
        "3.8.0 replies with type 1 and no Stat; both results are reduced to the path",
    ),
    (
        "exists-unreadable",
        "3.8.0 returns the Stat, 3.9 returns NO_AUTH; exists is not sent where READ may be denied \
         (under /l)",
    ),
    (
        "undecodable-write",
        "3.8.0 consumes a zxid for a write whose body it cannot decode; only reads are truncated",
    ),
    ("notification-zxid", "3.8.0 sends -1; not compared"),
    (
        "watch-modes",
        "3.8.0 keeps one watch mode per path and connection; each path gets only one kind of watch",
    ),
    (
        "watcher-types-4-5",
        "3.8.0 does not support these watcher types; not sent",
    ),
    (
        "check-matches-any-connection",
        "3.8.0 also matches watches of other connections; checkWatches is not sent",
    ),
    (
        "remove-half-of-persistent",
        "3.8.0 removes a persistent watch from only one watch table; types 1 and 2 are not sent \
         for such paths",
    ),
    (
        "check-alone",
        "3.8.0 never replies to a check outside a multi; not sent",
    ),
    (
        "addWatch-null-path",
        "3.8.0 returns MARSHALLING_ERROR, while 3.9 and Debian's 3.8.0 store the null path; not \
         sent",
    ),
    (
        "container-flags-in-multi",
        "3.8.0 creates a regular node if the flags of a createContainer are not 4; a multi always \
         uses 4",
    ),
    (
        "null-path-in-multi",
        "3.8.0 replies with an end header and consumes no zxid, 3.9 does the opposite; not sent",
    ),
    (
        "null-acl-in-multi",
        "3.8.0 fails the operation, 3.9 fails the whole request; not sent",
    ),
    (
        "bad-flags-in-multi",
        "3.8.0 fails the operation, 3.9 fails the whole request, and both are acceptable; not sent",
    ),
];

/// Known differences from every Apache ZooKeeper version, which are excluded from the comparison.
pub const DIFFERENCES: &[(&str, &str)] = &[
    (
        "surrogates",
        "Apache encodes a character above U+FFFF as six bytes of invalid UTF-8; such paths are not \
         used where they would be echoed",
    ),
    (
        "setACL-in-flight",
        "while a setACL is in flight, Apache checks later requests against the old ACL and \
         zk-server-lite against the new one; setACL is not pipelined",
    ),
    (
        "setWatches-unreadable",
        "Apache replays events for nodes that the client may not read (CVE-2026-59739), \
         zk-server-lite does not; setWatches omits nodes that may deny READ",
    ),
    (
        "auth-order",
        "Apache keeps a connection's identities in a hash set; ACL entries expanded from one \
         `auth` entry are compared in any order",
    ),
    (
        "takeover",
        "Apache loses track of a session's connection if an earlier one closes late; whether an \
         attach closes the old connection is not compared",
    ),
    (
        "ephemeral-container-in-flight",
        "Apache treats a container with ephemeral flags as ephemeral until it is applied; not sent \
         in a pipeline or multi",
    ),
    (
        "quota-after-restart",
        "Apache recounts usage from its last snapshot and updates it from there, zk-server-lite \
         recounts from the fully recovered tree; histories with restarts use no quotas",
    ),
    (
        "quota-in-flight",
        "Apache checks quotas against the applied state, which depends on thread timing; requests \
         under /q are not pipelined",
    ),
];

/// Requests that are never sent, because Apache ZooKeeper handles them in an unsafe way that
/// `zk-server-lite` does not copy.
pub const HAZARDS: &[(&str, &str)] = &[
    (
        "poison-transaction",
        "createTTL with a non-TTL mode and a negative TTL takes Apache down permanently",
    ),
    (
        "deleteContainer",
        "3.9 executes it for any client; zk-server-lite rejects it",
    ),
    (
        "createSession",
        "3.8.0 responds with a frame that is not a valid reply; zk-server-lite rejects it",
    ),
    (
        "attach-with-wrong-password",
        "Apache closes the session's legitimate connection first; sent only when the session has \
         no connection",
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
    // A trace that stops early ends with the step that explains why.
    differing.or_else(|| {
        (left.steps.len() != right.steps.len()).then(|| left.steps.len().min(right.steps.len()))
    })
}

/// Formats a history up to its first difference, with each server's observations for that step.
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
