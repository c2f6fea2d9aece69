//! Tests of partition assignment under bad deploys, restarts and crash loops.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use testkit::log::LogCapture;
use testkit::proxy::Proxy;
use tests::partition_owners::{Owners, names};
use tests::recipe_support::locks::proxied;
use tests::server::TestServer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use zk_client::Client;
use zk_recipes::leader::CancellationToken;
use zk_recipes::partitions::{
    GroupStatus, MemberState, Partition, PartitionSet, Partitioner, PartitionerBuilder,
};

const PATH: &str = "/group";
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const SESSION: Duration = Duration::from_secs(40);
/// How long a supervisor takes to restart a process.
const RESTART: Duration = Duration::from_secs(3);
/// How long the partitions of a killed member can be idle. Sessions expire on a tick.
const TAKEOVER: Duration = Duration::from_secs(42);

/// A member that can be killed.
struct Process {
    member: Partitioner,
    proxy: Proxy,
}

impl Process {
    /// Stops its tasks, and leaves its session to expire.
    fn kill(self) {
        self.proxy.blackhole(true);
    }
}

struct Group {
    server: TestServer,
    owners: Owners,
    names: Vec<String>,
}

impl Group {
    fn new(partitions: usize) -> Self {
        Self {
            server: TestServer::simulated(SECOND),
            owners: Owners::default(),
            names: names(partitions),
        }
    }

    fn builder_on(&self, client: &Client, id: usize) -> PartitionerBuilder {
        Partitioner::builder(client, PATH, &self.names).id(format!("web-{id}"))
    }

    async fn builder(&self, id: usize) -> PartitionerBuilder {
        self.builder_on(&self.server.client(SESSION).await, id)
    }

    async fn join(&self, id: usize) -> Partitioner {
        self.owners.join(id, self.builder(id).await)
    }

    /// Starts a member whose tasks fail after `delay` if `fails` accepts their names.
    async fn join_failing(
        &self,
        id: usize,
        delay: Duration,
        fails: impl Fn(&str) -> bool + Clone + Send + 'static,
    ) -> Partitioner {
        let task = async move |partition: Partition| {
            let stop = partition.cancellation_token();
            if fails(partition.name()) && stop.run_until_cancelled(sleep(delay)).await.is_some() {
                return Err("disk full".to_owned());
            }
            stop.cancelled().await;
            Ok(())
        };
        self.owners.join_with(id, self.builder(id).await, task)
    }

    async fn spawn(&self, id: usize) -> Process {
        let (client, proxy) = proxied(&self.server, SESSION).await;
        let member = self.owners.join(id, self.builder_on(&client, id));
        Process { member, proxy }
    }

    async fn spawn_all(&self, ids: Range<usize>) -> Vec<Process> {
        join_all(ids.map(|id| self.spawn(id))).await
    }

    /// Starts a member, and kills it after two seconds.
    async fn join_and_crash(&self, id: usize) {
        let process = self.spawn(id).await;
        sleep(SECOND * 2).await;
        process.kill();
    }

    /// Kills `process`, restarts it, and kills it for good after `uptime`.
    async fn kill_twice(&self, id: usize, process: Process, uptime: Duration) {
        process.kill();
        sleep(RESTART).await;
        let process = self.spawn(id).await;
        sleep(uptime).await;
        process.kill();
    }

    async fn status(&self) -> GroupStatus {
        let client = self.server.client(SESSION).await;
        GroupStatus::read(&client, PATH).await.unwrap()
    }

    fn unowned(&self) -> Vec<String> {
        let names = self.names.iter().cloned();
        names.filter(|it| self.owners.owner(it).is_none()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn member_in_a_crash_loop_is_reported_and_disturbs_only_its_own_share() {
    let (log, _subscriber) = LogCapture::start(tracing::Level::INFO);
    let group = Group::new(12);
    let mut processes = group.spawn_all(0..4).await;
    let before = group.owners.settle(12, 0..4).await;
    let crashing = processes.pop().unwrap();
    let share = crashing.member.owned();
    crashing.kill();
    for _ in 0..100 {
        sleep(RESTART).await;
        group.join_and_crash(3).await;
    }
    let status = group.status().await;
    assert_eq!(status.shares[3].state, MemberState::CrashLoop);
    assert_eq!(status.shares[3].partitions, share);
    assert_eq!(group.owners.starts(), before);
    for message in [
        "a member is in a crash loop",
        "this member is in a crash loop",
    ] {
        let line = &log.lines_with(message)[0];
        assert!(
            line.contains("web-3") && line.contains(&share.join(", ")),
            "{line}"
        );
    }
    assert_eq!(log.lines_with("a member is in a crash loop").len(), 1);

    let _fixed = group.spawn(3).await;
    sleep(TAKEOVER).await;
    assert!(group.unowned().is_empty());
    sleep(MINUTE * 2).await;
    assert_eq!(group.status().await.shares[3].state, MemberState::Live);
    assert_eq!(log.lines_with("no longer in a crash loop").len(), 1);
    assert_eq!(group.owners.starts() - before, share.len());
}

#[tokio::test(start_paused = true)]
async fn share_of_a_member_that_is_killed_twice_is_spread_evenly() {
    for uptime in [SECOND * 5, MINUTE] {
        let group = Group::new(60);
        let mut processes = group.spawn_all(0..6).await;
        group.owners.settle(60, 0..6).await;
        group.kill_twice(5, processes.remove(5), uptime).await;
        // A member with more than its even share could run out of memory.
        for _ in 0..TAKEOVER.as_secs() {
            sleep(SECOND).await;
            assert!(
                processes
                    .iter()
                    .all(|process| process.member.owned().len() <= 12)
            );
        }
        assert_eq!(group.unowned(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn unrelated_kill_after_a_member_was_killed_twice_idles_nothing_for_long() {
    for unrelated in 0..3 {
        let group = Group::new(40);
        let mut processes = group.spawn_all(0..4).await;
        group.owners.settle(40, 0..4).await;
        group.kill_twice(3, processes.remove(3), SECOND * 5).await;
        sleep(MINUTE).await;
        processes.remove(unrelated).kill();
        sleep(RESTART).await;
        let _restarted = group.spawn(unrelated).await;
        sleep(TAKEOVER - RESTART).await;
        assert_eq!(group.unowned(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_members_with_new_ids_take_over_from_a_crashing_fleet() {
    let group = Group::new(12);
    for _ in 0..20 {
        join_all((0..3).map(|id| group.join_and_crash(id))).await;
        sleep(RESTART).await;
    }
    let status = group.status().await;
    let states: Vec<_> = status.shares.iter().map(|share| share.state).collect();
    assert_eq!(states, [MemberState::CrashLoop; 3]);

    let _processes = group.spawn_all(3..6).await;
    sleep(TAKEOVER).await;
    assert_eq!(group.unowned(), [""; 0]);
    group.owners.settle(12, 3..6).await;
    sleep(MINUTE * 10).await;
    assert_eq!(group.status().await.shares.len(), 3);
}

/// Follows the guide's advice for a partition that crashes its process.
#[tokio::test(start_paused = true)]
async fn partition_that_crashes_its_process_can_be_found_and_removed() {
    const FATAL: &str = "p005";
    let group = Group::new(12);
    let client = group.server.client(SESSION).await;
    let set = PartitionSet::new(&client, PATH).unwrap();
    set.create_or_add(&group.names).await.unwrap();
    let is_fatal = watch::Sender::new(false);
    let crashes = watch::Sender::new([0; 4]);
    let supervise = async |id: usize| {
        loop {
            let (client, proxy) = proxied(&group.server, SESSION).await;
            let builder = Partitioner::builder_with_stored_set(&client, PATH)
                .id(format!("web-{id}"))
                .grace_period(Duration::ZERO);
            let mut is_fatal = is_fatal.subscribe();
            let crash = CancellationToken::new();
            let crashed = crash.clone().cancelled_owned();
            let member = group.owners.join_with(id, builder, async move |partition| {
                if partition.name() == FATAL {
                    drop(is_fatal.wait_for(|is_fatal| *is_fatal).await);
                    crash.cancel();
                }
                std::future::pending().await
            });
            crashed.await;
            Process { member, proxy }.kill();
            crashes.send_modify(|crashes| crashes[id] += 1);
            sleep(RESTART).await;
        }
    };
    let scenario = async {
        group.owners.settle(12, 0..4).await;
        let home = group.owners.owner(FATAL).unwrap();
        is_fatal.send_replace(true);
        sleep(MINUTE * 10).await;
        let counts = *crashes.borrow();
        assert!(
            (0..4).all(|id| (counts[id] > 0) == (id == home)),
            "{counts:?}"
        );
        let share = group.status().await.shares.remove(home);
        assert_eq!(share.state, MemberState::CrashLoop);
        assert!(share.partitions.iter().any(|name| name == FATAL));

        set.remove([FATAL]).await.unwrap();
        sleep(TAKEOVER).await;
        assert_eq!(group.unowned(), [FATAL]);
        sleep(MINUTE * 2).await;
        assert_eq!(group.status().await.shares[home].state, MemberState::Live);
    };
    tokio::select! {
        biased;
        () = scenario => {}
        _ = join_all((0..4).map(supervise)) => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_at_any_point_of_a_join_is_not_a_crash() {
    let group = Group::new(4);
    let (log, _subscriber) = LogCapture::start(tracing::Level::WARN);
    let _coordinator = group.join(0).await;
    for millis in 0..80 {
        let (client, proxy) = proxied(&group.server, SESSION).await;
        proxy.latency(Duration::from_millis(10));
        let member = group.owners.join(1, group.builder_on(&client, 1));
        sleep(Duration::from_millis(millis)).await;
        member.shutdown().await.unwrap();
    }
    assert!(log.lines_with("crash loop").is_empty());
}

#[tokio::test(start_paused = true)]
async fn member_is_not_live_until_a_coordinator_has_seen_it() {
    let group = Group::new(4);
    group.join_and_crash(0).await;
    let member = group.join(1).await;
    sleep(SECOND).await;
    assert_eq!(
        member.status().await.unwrap().shares[1].state,
        MemberState::Joining
    );
    member.wait_joined().await.unwrap();
    assert_eq!(
        member.status().await.unwrap().shares[0].state,
        MemberState::Live
    );
}

#[tokio::test(start_paused = true)]
async fn quick_restarts_and_expired_sessions_are_not_a_crash_loop() {
    // Alone, the member is the coordinator, so nobody sees it leave.
    let group = Group::new(4);
    for _ in 0..4 {
        let (client, proxy) = proxied(&group.server, SESSION).await;
        proxy.latency(SECOND / 10);
        let member = group.owners.join(0, group.builder_on(&client, 0));
        group.owners.settle(4, [0]).await;
        group.server.kill_session(&client).await;
        sleep(SECOND * 10).await;
        assert_eq!(
            member.status().await.unwrap().shares[0].state,
            MemberState::Live
        );
        member.shutdown().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_does_not_wait_for_its_predecessors_session() {
    let group = Group::new(4);
    let client = group.server.client(SESSION).await;
    let (crashing, proxy) = proxied(&group.server, SESSION).await;
    let idle = |client| Partitioner::builder(client, PATH, names(0)).id("web-0");
    let _crashed = group.owners.join(0, idle(&crashing));
    sleep(SECOND).await;
    proxy.blackhole(true);
    let _members = [group.owners.join(0, idle(&client)), group.join(1).await];
    sleep(SECOND).await;
    assert!(group.unowned().is_empty());
}

#[tokio::test(start_paused = true)]
async fn partitions_leave_a_failing_member_until_it_is_replaced() {
    for delay in [Duration::ZERO, SECOND * 30] {
        let group = Group::new(30);
        let _members = [group.join(0).await, group.join(1).await];
        group.owners.settle(30, 0..2).await;
        let broken = group.join_failing(2, delay, |_| true).await;
        sleep(delay * 3 + SECOND * 25).await;
        let before = group.owners.settle(30, 0..2).await;

        let _fixed = group.join(2).await;
        assert_eq!(group.owners.settle(30, 0..3).await - before, 10);
        broken.shutdown().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn task_that_cancels_its_own_token_and_ends_loses_its_partition() {
    for result in [Err("disk full".to_owned()), Ok(())] {
        let group = Group::new(4);
        let healthy = group.join(0).await;
        group.owners.settle(4, [0]).await;
        let task = async move |partition: Partition| {
            let _stop_helpers = partition.cancellation_token().drop_guard_ref();
            sleep(SECOND).await;
            result
        };
        let _broken = group.owners.join_with(1, group.builder(1).await, task);
        sleep(SECOND * 30).await;
        assert_eq!(healthy.owned().len(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn new_member_gets_partitions_of_every_kind() {
    let patterns = [["clicks-#", "refunds-#"], ["#-clicks", "#-refunds"]];
    for kinds in patterns {
        let mut group = Group::new(0);
        let names = (0..8).flat_map(|n| kinds.map(|kind| kind.replace('#', &n.to_string())));
        group.names.extend(names);
        let _first = group.join(0).await;
        group.owners.settle(16, [0]).await;
        let second = group.join(1).await;
        group.owners.settle(16, 0..2).await;
        let owned = second.owned();
        let clicks = owned.iter().filter(|name| name.contains("clicks")).count();
        assert!((3..=5).contains(&clicks), "{owned:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn partition_that_fails_everywhere_is_reported_and_moves_rarely() {
    let (group, mut members) = (Group::new(9), Vec::new());
    let visits = watch::Sender::new(Vec::new());
    for id in 0..3 {
        let visits = visits.clone();
        let fails = move |name: &str| {
            visits.send_modify(|it| it.push((id, name.to_owned())));
            assert_ne!(name, "p004", "bad record");
            false
        };
        members.push(group.join_failing(id, SECOND, fails).await);
    }
    sleep(SECOND * 5).await;
    visits.send_modify(Vec::clear);
    sleep(MINUTE * 6).await;
    let mut visits = visits.borrow().clone();
    visits.dedup();
    assert!(
        visits.len() == 5 && visits.iter().all(|it| it.1 == "p004"),
        "{visits:?}"
    );
    let status = members[0].status().await.unwrap();
    let mut failing = status.shares.iter().flat_map(|it| it.failing.get("p004"));
    assert!(failing.next().unwrap().contains("bad record"));
    assert_eq!(status.unowned, ["p004"]);
}

#[tokio::test(start_paused = true)]
async fn partitions_return_to_a_member_that_recovers() {
    let (group, started) = (Group::new(6), Instant::now());
    let healthy = group.join(0).await;
    let _other = group
        .join_failing(1, SECOND, move |_| started.elapsed() < MINUTE * 3)
        .await;
    sleep(MINUTE * 4).await;
    let status = healthy.status().await.unwrap();
    assert_eq!(
        Vec::from_iter(status.shares[0].borrowed.values()),
        ["web-1"; 3]
    );
    sleep(MINUTE * 4).await;
    assert!(healthy.owned().len() == 3 && group.unowned().is_empty());
}

#[tokio::test(start_paused = true)]
async fn brief_or_rare_failures_move_nothing() {
    for (delay, outage) in [(Duration::ZERO, SECOND * 9), (MINUTE * 5, Duration::MAX)] {
        let (group, started) = (Group::new(6), Instant::now());
        let healthy = group.join(0).await;
        let _other = group
            .join_failing(1, delay, move |_| started.elapsed() < outage)
            .await;
        while started.elapsed() < MINUTE + delay * 3 {
            sleep(SECOND * 10).await;
            assert_eq!(healthy.owned().len(), 3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rolling_restart_within_the_rebalance_delay_moves_nothing() {
    let group = Group::new(10);
    let join = async |id| {
        group
            .owners
            .join(id, group.builder(id).await.rebalance_delay(MINUTE))
    };
    let mut members = vec![join(0).await, join(1).await, join(2).await];
    let before = group.owners.settle(10, 0..3).await;
    for id in 0..3 {
        let share = members[0].owned();
        members.remove(0).shutdown().await.unwrap();
        sleep(SECOND * 59).await;
        let status = members[0].status().await.unwrap();
        assert!(status.shares[id].state == MemberState::Absent && status.unowned == share);
        members.push(join(id).await);
        group.owners.settle(10, 0..3).await;
        assert_eq!(members[2].owned(), share);
    }
    assert_eq!(group.owners.starts() - before, 10);

    // A change of leader does not extend the delay.
    let left = Instant::now();
    members.remove(2).shutdown().await.unwrap();
    sleep(SECOND * 30).await;
    members.remove(0).shutdown().await.unwrap();
    members.push(join(0).await);
    group.owners.settle(10, 0..2).await;
    assert_eq!(left.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn group_recovers_from_deleted_nodes_and_keeps_running_with_an_invalid_set() {
    let group = Group::new(6);
    let client = group.server.client(SESSION).await;
    PartitionSet::new(&client, PATH)
        .unwrap()
        .create_or_add(&group.names)
        .await
        .unwrap();
    let join = |id| {
        group
            .owners
            .join(id, Partitioner::builder_with_stored_set(&client, PATH))
    };
    let _members = [0, 1].map(join);
    for parent in ["members", "assignments", "leader"] {
        group.owners.settle(6, 0..2).await;
        let (path, mut multi) = (format!("{PATH}/{parent}"), client.multi());
        for name in client.get_children(&path).await.unwrap().names {
            multi.delete(format!("{path}/{name}"));
        }
        multi.delete(&path);
        multi.commit().await.unwrap();
        sleep(SECOND * 5).await;
    }
    client
        .set_data("/group/partition-set", "oops")
        .await
        .unwrap();
    let _third = join(2);
    group.owners.settle(6, 0..3).await;
}

#[tokio::test(start_paused = true)]
async fn outage_of_a_dependency_does_not_pile_partitions_onto_the_last_member_to_notice() {
    let (group, started, mut members) = (Group::new(18), Instant::now(), Vec::new());
    for (id, delay) in [0, 0, 0, 0, 0, 9].into_iter().enumerate() {
        members.push(
            group
                .join_failing(id, SECOND * delay, move |_| started.elapsed() < MINUTE * 2)
                .await,
        );
    }
    for _ in 0..30 {
        sleep(SECOND * 5).await;
        let shares = members[0].status().await.unwrap().shares;
        assert!(
            shares.iter().all(|it| it.partitions.len() <= 6),
            "{shares:?}"
        );
    }
    assert!(group.unowned().is_empty());
}
