//! The `status` command, which summarizes an ensemble and checks that it has a quorum.
//!
//! A server's role is only a claim: a partitioned leader or follower keeps reporting it until
//! `syncLimit` has passed. The verdict therefore rests on a transaction committed through the
//! server.
//!
//! With `leaderServes=no`, the leader replies exactly like a member without a quorum. Only the
//! other members can show that it leads.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use zk_client::Host;

use super::four_letter_word::{not_allowed_message, send_with_timeout};
use super::stats::{ServerStats, lag, parse_zxid};
use crate::failure::{EXIT_UNREACHABLE, Failure};
use crate::inspect::if_readable;
use crate::output::Output;
use crate::output::view::{self, MemberStatus, Verdict};
use crate::session::Session;
use crate::values::parse_duration;

const MAY_BE_LEADER: &str = "it has no quorum, or is the leader with leaderServes=no";

/// Show each server's state and check for a quorum
///
/// Shows the role, zxid, lag, connections, latency and version of each server in the connect
/// string, from the four-letter word srvr. A partitioned member reports its old role for a while,
/// so the quorum is confirmed by committing a transaction that changes nothing.
///
/// Exit status: 0 with a quorum or a standalone server, 69 if no server responded, otherwise 1.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk -s zk1:2181,zk2:2181,zk3:2181 status"
)]
pub(crate) struct Status {
    /// How long to wait for each server's reply, and then for its commit
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "5s")]
    timeout: Duration,
}

impl Status {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let hosts = session.hosts()?;
        let queries = hosts.iter().map(|host| query(session, host, self.timeout));
        // Read all zxids before the first probe, whose transactions would show up as lag.
        let mut members = join_all(queries).await;
        set_lag(&mut members);
        let probes = members.iter_mut().filter(|member| needs_probe(member));
        join_all(probes.map(|member| probe(session, member, self.timeout))).await;
        infer_leader(&mut members);
        let verdict = verdict(&members);
        output.print(&view::Status {
            members: &members,
            verdict,
        })?;
        let problems = members.iter().filter_map(|member| {
            let problem = member.error.as_ref().or(member.role.as_ref())?;
            Some((member.server.as_str(), problem.as_str()))
        });
        to_result(verdict, problems)
    }
}

/// Returns whether a server in `role` claims that it can commit transactions.
pub(super) fn claims_quorum(role: &str) -> bool {
    matches!(role, "leader" | "follower" | "observer" | "standalone")
}

/// Turns a bad verdict into a failure that names each server and its state.
pub(super) fn to_result<'a>(
    verdict: Verdict,
    servers: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), Failure> {
    let mut groups: Vec<(Vec<&str>, &str)> = Vec::new();
    for (server, state) in servers {
        match groups.iter_mut().find(|(_, other)| *other == state) {
            Some((servers, _)) => servers.push(server),
            None => groups.push((vec![server], state)),
        }
    }
    let describe = |(servers, state): &(Vec<&str>, _)| format!("{}: {state}", servers.join(", "));
    let servers = groups.iter().map(describe).collect::<Vec<_>>().join("; ");
    let servers = view::escape_line(servers.as_bytes());
    let message = format!("{}: {servers}", verdict.description());
    match verdict {
        Verdict::Quorum | Verdict::Standalone => Ok(()),
        Verdict::Unreachable => Err(Failure::with_status(EXIT_UNREACHABLE, message)),
        Verdict::NoQuorum | Verdict::Unconfirmed | Verdict::Split => Err(Failure::new(message)),
    }
}

async fn query(session: &Session, host: &Host, timeout: Duration) -> MemberStatus {
    let mut member = MemberStatus {
        server: host.to_string(),
        ..MemberStatus::default()
    };
    match send_with_timeout(session, host, "srvr", timeout).await {
        Ok(Some(reply)) => parse_srvr(&String::from_utf8_lossy(&reply), &mut member),
        Ok(None) => {
            member.is_srvr_refused = true;
            member.error = Some(not_allowed_message("srvr"));
        }
        Err(error) => member.error = Some(error.to_string()),
    }
    member
}

fn parse_srvr(reply: &str, member: &mut MemberStatus) {
    let field = |name| reply.lines().find_map(|line| line.strip_prefix(name));
    let stats = ServerStats::from_srvr(reply);
    if stats.role.is_none() {
        let message = "no valid reply to srvr; check the port, TLS options and maxClientCnxns";
        member.is_srvr_invalid = true;
        member.error = Some(message.to_owned());
    }
    member.role = stats.role;
    member.connections = stats.connections;
    member.average_latency_ms = stats.average_latency;
    member.max_latency_ms = stats.max_latency;
    member.zxid = parse_zxid(reply);
    // A commit hash and a build date follow the version.
    let version = field("Zookeeper version: ").and_then(|text| text.split(',').next());
    member.version = version.map(|version| {
        let is_hash = |part: &str| part.is_empty() || part.len() >= 32 || part.starts_with('$');
        match version.rsplit_once('-') {
            Some((number, suffix)) if is_hash(suffix) => number.to_owned(),
            _ => version.to_owned(),
        }
    });
}

/// Sets each member's distance from the newest zxid. Zxids of different epochs have no distance.
fn set_lag(members: &mut [MemberStatus]) {
    let newest = members.iter().filter_map(|member| member.zxid).max();
    for member in members {
        let zxids = member.zxid.zip(newest);
        member.lag = zxids
            .and_then(|(zxid, newest)| lag(zxid, newest))
            .map(u64::from);
    }
}

/// Returns whether only a commit can show that `member` is working.
fn needs_probe(member: &MemberStatus) -> bool {
    let role = member.role.as_deref();
    // A proxy may pass sessions but not four-letter words.
    member.is_srvr_refused
        || member.is_srvr_invalid
        || role.is_some_and(|role| claims_quorum(role) && role != "standalone")
}

/// Commits a transaction through `member`, and records the result.
async fn probe(session: &Session, member: &mut MemberStatus, timeout: Duration) {
    let mut settings = session.settings();
    settings.servers = Some(member.server.clone());
    settings.follow_ensemble = Some(false);
    let session = Session::new(settings);
    // Neither a new session, which may be local, nor `sync` on Apache involves a quorum.
    let commit = async {
        let client = session.client()?;
        let mut multi = client.multi();
        multi.check("/");
        match multi.commit().await.map_err(zk_client::Error::from) {
            // A request that an ACL rejects is committed too, as an error transaction.
            Err(error) if !error.is_no_auth() => Err(Failure::from(error)),
            _ => Ok(if_readable(client.get_config().await)?),
        }
    };
    let error = match tokio::time::timeout(timeout, commit).await {
        Ok(Ok(config)) => {
            member.config = config.map(|node| String::from_utf8_lossy(&node.data).into_owned());
            if member.role.is_none() && member.config.as_deref() == Some("") {
                member.role = Some("standalone".to_owned());
            }
            None
        }
        Ok(Err(failure)) => Some(format!("failed to commit: {}", failure.message())),
        Err(_) if member.role.is_none() => Some(format!("failed to commit within {timeout:?}")),
        Err(_) => Some(format!(
            "failed to commit within {timeout:?}, so its role may be stale"
        )),
    };
    // A port that accepts neither `srvr` nor a session is unreachable.
    member.can_commit = Some(error.is_none()).filter(|&works| works || !member.is_srvr_invalid);
    let errors = [member.error.take(), error].into_iter().flatten();
    member.error = errors.reduce(|first, second| format!("{first}; {second}"));
    session.close().await;
}

/// Identifies a leader that serves no clients, which is possible if all other members follow.
fn infer_leader(members: &mut [MemberStatus]) {
    let has_role = |member: &MemberStatus, role| member.role.as_deref() == Some(role);
    let is_learner = |member: &&MemberStatus| {
        member.can_commit == Some(true)
            && (has_role(member, "follower") || has_role(member, "observer"))
    };
    let learners = members.iter().filter(is_learner).count();
    let config = members.iter().find_map(|member| member.config.as_deref());
    let lines = config.unwrap_or_default().lines();
    let size = lines.filter(|line| line.starts_with("server.")).count();
    let is_whole = size == members.len() && size == learners + 1;
    let may_lead = !members.iter().any(|member| has_role(member, "leader"))
        && (learners > 0 || members.len() == 1);
    for member in members
        .iter_mut()
        .filter(|member| has_role(member, "not-serving"))
    {
        if is_whole {
            member.role = Some("leader".to_owned());
            member.error =
                Some("the others follow it, but it serves no clients (leaderServes=no)".to_owned());
        } else if may_lead {
            member.error = Some(MAY_BE_LEADER.to_owned());
        }
    }
}

fn verdict(members: &[MemberStatus]) -> Verdict {
    let roles = || members.iter().filter_map(|member| member.role.as_deref());
    let any_commit = |result| members.iter().any(|m| m.can_commit == Some(result));
    let is_working_leader = |member: &&MemberStatus| {
        member.role.as_deref() == Some("leader") && member.can_commit == Some(true)
    };
    if roles().any(|role| role == "standalone") {
        let responds =
            |member: &&MemberStatus| member.role.is_some() || member.can_commit == Some(true);
        match members.iter().filter(responds).count() {
            1 => Verdict::Standalone,
            _ => Verdict::Split,
        }
    } else if members.iter().filter(is_working_leader).count() > 1 {
        Verdict::Split
    } else if any_commit(true) {
        Verdict::Quorum
    } else if any_commit(false) || members.len() == 1 && roles().eq(["not-serving"]) {
        Verdict::Unconfirmed
    } else if roles().next().is_some() {
        Verdict::NoQuorum
    } else {
        Verdict::Unreachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(role: &str, zxid: i64) -> MemberStatus {
        let mut member = MemberStatus::default();
        let version = "3.9.3-c26634f34490bb0ea7a09cc51e05ede3b4e320ee, built on x";
        let reply = format!("Zookeeper version: {version}\nZxid: {zxid:#x}\nMode: {role}\n");
        parse_srvr(&reply, &mut member);
        member
    }

    #[test]
    fn lag_is_known_only_within_the_newest_epoch() {
        let mut members = [0x2_0000_0009, 0x2_0000_0002, 0x1_0000_0020].map(|z| member("x", z));
        set_lag(&mut members);
        assert_eq!(members[0].version.as_deref(), Some("3.9.3"));
        assert_eq!(members.map(|member| member.lag), [Some(0), Some(7), None]);
    }

    #[test]
    fn two_leaders_that_can_commit_are_not_one_ensemble() {
        let mut members = [member("leader", 1), member("leader", 1)];
        (members[0].can_commit, members[1].can_commit) = (Some(true), Some(false));
        assert_eq!(verdict(&members), Verdict::Quorum);
        members[1].can_commit = Some(true);
        assert_eq!(verdict(&members), Verdict::Split);
    }

    #[test]
    fn standalone_server_among_others_is_not_one_ensemble() {
        let members = [member("standalone", 1), member("standalone", 1)];
        assert_eq!(verdict(&members), Verdict::Split);
        assert_eq!(verdict(&members[..1]), Verdict::Standalone);
    }
}
