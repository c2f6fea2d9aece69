//! Tests that the two-phase commit coordinator and all participants reach the same decision despite
//! crashes, timeouts and lost replies.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, stable_request_count};
use tests::recipe_support::two_phase_commit::next_vote_request;
use tests::recipe_support::{
    FATES, assert_kind, child_names, fails, next_ok, ok, setup, setup_pair, setup_proxied_pair,
    wait_for, wait_watches,
};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use zk_client::{Client, CreateMode, OpCode};
use zk_recipes::error::TransactionError;
use zk_recipes::two_phase_commit::{
    AbortReason, DecidedTransaction, Transaction, TransactionBuilder, TransactionCoordinator,
    TransactionDecision, TransactionParticipant, TransactionTask,
};

const SHORT_WAIT: Duration = Duration::from_millis(100);
const PARTICIPANTS: [&str; 2] = ["orders", "stock"];

fn coordinator(fixture: &RecipeFixture, client: &Client) -> TransactionCoordinator {
    TransactionCoordinator::new(client, &fixture.path).unwrap()
}

/// Returns a builder for a transaction between the `orders` and `stock` participants. The timeout
/// is long enough that it never expires during a test.
fn begin_order(coordinator: &TransactionCoordinator, id: &str) -> TransactionBuilder {
    let builder = coordinator.begin(id).timeout(LONG_SESSION * 10);
    builder.participant("orders", id).participant("stock", "3")
}

fn participant(fixture: &RecipeFixture, client: &Client, name: &str) -> TransactionParticipant {
    TransactionParticipant::start(client, &fixture.path, name).unwrap()
}

async fn next_decision(participant: &mut TransactionParticipant) -> DecidedTransaction {
    match next_ok(participant.next()).await {
        TransactionTask::Apply(decided) => decided,
        TransactionTask::Vote(vote) => panic!("expected a decision, got {vote:?}"),
    }
}

/// Receives a decision, marks it as applied and returns it.
async fn apply_next(participant: &mut TransactionParticipant) -> TransactionDecision {
    let decided = next_decision(participant).await;
    decided.mark_applied().await.unwrap();
    decided.decision().clone()
}

/// Asserts that the participant receives no task for a short time.
async fn assert_idle(participant: &mut TransactionParticipant) {
    let task = timeout(SHORT_WAIT, participant.next()).await;
    assert!(task.is_err(), "{task:?}");
}

/// Polls an idle participant until it stops sending requests, and returns the request count.
async fn requests_when_idle(
    participant: &mut TransactionParticipant,
    client: &Client,
    proxy: &testkit::proxy::Proxy,
) -> usize {
    tokio::select! {
        biased;
        task = participant.next() => panic!("{task:?}"),
        requests = stable_request_count(client, proxy) => requests,
    }
}

type Decisions = BTreeMap<String, TransactionDecision>;

/// Spawns a participant that always votes yes. The task returns the decisions once it has applied
/// `count` transactions.
fn spawn_yes_voter(mut participant: TransactionParticipant, count: usize) -> JoinHandle<Decisions> {
    tokio::spawn(async move {
        let mut decisions = Decisions::new();
        while decisions.len() < count {
            match participant.next().await.unwrap().unwrap() {
                TransactionTask::Vote(vote) => vote.yes().await.unwrap(),
                TransactionTask::Apply(decided) => {
                    let decision = decided.decision().clone();
                    if let Some(before) = decisions.insert(decided.id().to_owned(), decision) {
                        assert_eq!(before, decisions[decided.id()]);
                    }
                    decided.mark_applied().await.unwrap();
                }
            }
        }
        decisions
    })
}

/// Waits until all watches and nodes have been removed. Empty container nodes are ignored, because
/// the server deletes them later.
async fn wait_clean(fixture: &RecipeFixture, client: &Client) {
    for list in ["transactions", "participants/orders", "participants/stock"] {
        let list = format!("{}/{list}", fixture.path);
        let is_empty = async || child_names(client, &list).await.is_empty();
        wait_for(&format!("{list} is empty"), is_empty).await;
    }
    wait_watches(fixture, 0).await;
}

async fn run_to_completion(transaction: &Transaction) -> TransactionDecision {
    let decision = ok(transaction.decision()).await;
    ok(transaction.wait_applied()).await;
    ok(transaction.finish()).await;
    decision
}

#[tokio::test]
async fn transaction_commits_only_if_all_participants_vote_yes() {
    let (fixture, client) = setup("transactions-all").await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = PARTICIPANTS.map(|name| participant(&fixture, &client, name));
    let first = ok(begin_order(&coordinator, "1").start()).await;
    let votes = [
        next_vote_request(&mut orders).await,
        next_vote_request(&mut stock).await,
    ];
    assert_eq!(votes.each_ref().map(|vote| vote.id()), ["1", "1"]);
    assert_eq!(votes.each_ref().map(|vote| &vote.data()[..]), [b"1", b"3"]);
    votes[0].yes().await.unwrap();
    assert_idle(&mut orders).await;
    votes[1].yes().await.unwrap();
    for participant in [&mut orders, &mut stock] {
        assert!(apply_next(participant).await.is_committed());
    }
    assert!(run_to_completion(&first).await.is_committed());

    let second = ok(begin_order(&coordinator, "2").start()).await;
    let reason = "2 apples\nare left";
    ok(next_vote_request(&mut stock).await.no(reason)).await;
    let aborted = ok(second.decision()).await;
    let TransactionDecision::Aborted(AbortReason::VotedNo {
        participant: voter,
        reason,
        ..
    }) = &aborted
    else {
        panic!("{aborted:?}");
    };
    assert_eq!(voter, "stock");
    assert_eq!(reason, "2 apples are left");
    // A participant that has not voted still receives the decision, because it may have prepared
    // its change before crashing.
    for participant in [&mut orders, &mut stock] {
        let decided = match next_ok(participant.next()).await {
            TransactionTask::Apply(decided) => decided,
            TransactionTask::Vote(vote) => {
                vote.yes().await.unwrap();
                next_decision(participant).await
            }
        };
        assert_eq!(*decided.decision(), aborted);
        decided.mark_applied().await.unwrap();
    }
    assert_eq!(run_to_completion(&second).await, aborted);
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// The coordinator normally enforces the timeout. If the coordinator is not waiting for the
/// decision, a waiting participant enforces the timeout instead.
#[tokio::test]
async fn transaction_aborts_after_timeout_if_vote_is_missing() {
    let (fixture, client) = setup("transactions-late").await;
    let coordinator = coordinator(&fixture, &client);
    let assert_timed_out = |decision: &TransactionDecision| {
        let TransactionDecision::Aborted(AbortReason::TimedOut { participants, .. }) = decision
        else {
            panic!("{decision:?}");
        };
        assert_eq!(*participants, ["stock"]);
    };
    let mut orders = participant(&fixture, &client, "orders");
    for (id, coordinator_waits) in [("1", true), ("2", false)] {
        let builder = begin_order(&coordinator, id).timeout(SHORT_WAIT);
        let transaction = ok(builder.start()).await;
        // A participant checks the timeout only while it is waiting for its next task.
        next_vote_request(&mut orders).await.yes().await.unwrap();
        if coordinator_waits {
            assert_timed_out(&ok(transaction.decision()).await);
        }
        assert_timed_out(&apply_next(&mut orders).await);
    }
    // A participant that starts late receives both decisions and no vote requests.
    let mut stock = participant(&fixture, &client, "stock");
    for id in ["1", "2"] {
        let decided = next_decision(&mut stock).await;
        assert_eq!(decided.id(), id);
        assert_timed_out(decided.decision());
        decided.mark_applied().await.unwrap();
    }
    for transaction in coordinator.unfinished().await.unwrap() {
        assert_timed_out(&run_to_completion(&transaction).await);
    }
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// A restarted process needs no state other than what is stored in ZooKeeper.
#[tokio::test]
async fn coordinator_and_participants_resume_after_restart() {
    let (fixture, operator, mut client) = setup_pair("transactions-again").await;
    ok(begin_order(&coordinator(&fixture, &client), "1").start()).await;
    // Simulates a crash: the session ends without the process sending anything.
    let restart = async |client: &mut Client| {
        fixture.kill_session(client).await;
        *client = fixture.client().await;
    };
    for _ in 0..2 {
        restart(&mut client).await;
        let _ignored = next_vote_request(&mut participant(&fixture, &client, "stock")).await;
    }
    let vote = next_vote_request(&mut participant(&fixture, &client, "stock")).await;
    vote.yes().await.unwrap();
    restart(&mut client).await;
    // The participant has already voted, so it receives no second vote request.
    assert_idle(&mut participant(&fixture, &client, "stock")).await;
    let vote = next_vote_request(&mut participant(&fixture, &client, "orders")).await;
    vote.yes().await.unwrap();
    for name in PARTICIPANTS {
        for _ in 0..2 {
            restart(&mut client).await;
            let decided = next_decision(&mut participant(&fixture, &client, name)).await;
            assert!(decided.decision().is_committed());
        }
        apply_next(&mut participant(&fixture, &client, name)).await;
        assert_idle(&mut participant(&fixture, &client, name)).await;
    }
    for _ in 0..2 {
        restart(&mut client).await;
        let open = coordinator(&fixture, &client).unfinished().await.unwrap();
        assert_eq!(open.len(), 1);
        assert_eq!(open[0].id(), "1");
        assert_eq!(open[0].participants(), &PARTICIPANTS.map(str::to_owned)[..]);
        assert!(open[0].decision().await.unwrap().is_committed());
    }
    let coordinator = coordinator(&fixture, &client);
    let found = coordinator.resume("1").await.unwrap().unwrap();
    found.finish().await.unwrap();
    // `finish` is idempotent.
    found.finish().await.unwrap();
    let error = found.decision().await.unwrap_err();
    assert_kind!(error, Transaction(TransactionError::NotFound));
    assert!(coordinator.resume("1").await.unwrap().is_none());
    assert!(coordinator.unfinished().await.unwrap().is_empty());
    wait_clean(&fixture, &operator).await;
}

/// Drops the connection at each request that the coordinator or a participant sends. Every request
/// is tested twice. In the first run the request is lost, and in the second run its reply is lost.
#[tokio::test]
async fn transaction_commits_despite_disconnect_at_any_request() {
    let (fixture, flaky, proxy, client) = setup_proxied_pair("transactions-lost").await;
    let mut faults = Vec::new();
    for fate in FATES {
        for (op, count) in [
            (OpCode::MULTI, 3),
            (OpCode::MULTI_READ, 1),
            (OpCode::GET_DATA, 6),
            (OpCode::DELETE, 1),
            (OpCode::SET_DATA, 1),
            (OpCode::GET_CHILDREN2, 1),
        ] {
            faults.extend((1..=count).map(|nth| (op, nth, fate)));
        }
    }
    let orders = spawn_yes_voter(participant(&fixture, &client, "orders"), faults.len());
    for (number, (op, nth, fate)) in faults.into_iter().enumerate() {
        let connections = proxy.accepted();
        proxy.disconnect_at_request(op, nth, fate);
        let (id, coordinator) = (number.to_string(), coordinator(&fixture, &flaky));
        let transaction = ok(begin_order(&coordinator, &id).start()).await;
        // The participant lists its inbox only if the inbox is not empty at startup.
        let stock = spawn_yes_voter(participant(&fixture, &flaky, "stock"), 1);
        let decision = run_to_completion(&transaction).await;
        assert!(decision.is_committed(), "{op:?} {nth} {fate:?}: {decision}");
        assert_eq!(ok(stock).await[&id], decision);
        assert!(proxy.accepted() > connections, "{op:?} {nth} was not sent");
        proxy.heal();
    }
    let decisions = ok(orders).await;
    assert!(decisions.values().all(TransactionDecision::is_committed));
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn cancelled_operations_can_be_retried() {
    const DROP_POINTS: usize = 12;
    let (fixture, client) = setup("transactions-dropped").await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = PARTICIPANTS.map(|name| participant(&fixture, &client, name));
    for (point, id) in drop_points(DROP_POINTS).zip(0..) {
        let id = id.to_string();
        drop(with_timeout(drop_at(begin_order(&coordinator, &id).start(), point)).await);
        let transaction = match with_timeout(begin_order(&coordinator, &id).start()).await {
            Ok(transaction) => transaction,
            Err(error) => {
                assert_kind!(error, Transaction(TransactionError::Exists));
                coordinator.resume(&id).await.unwrap().unwrap()
            }
        };
        // There is no decision yet, so the call is either canceled or times out.
        let waited = timeout(SHORT_WAIT, drop_at(transaction.decision(), point)).await;
        assert!(!matches!(waited, Ok(Some(_))));
        for participant in [&mut orders, &mut stock] {
            let task = match timeout(WAIT_TIMEOUT, drop_at(participant.next(), point)).await {
                Ok(Some(task)) => task.unwrap().unwrap(),
                _ => next_ok(participant.next()).await,
            };
            let TransactionTask::Vote(vote) = task else {
                panic!("expected a vote request, got {task:?}");
            };
            drop(with_timeout(drop_at(vote.yes(), point)).await);
            ok(vote.yes()).await;
        }
        for participant in [&mut orders, &mut stock] {
            let decided = next_decision(participant).await;
            assert!(decided.decision().is_committed());
            drop(with_timeout(drop_at(decided.mark_applied(), point)).await);
            ok(decided.mark_applied()).await;
        }
        drop(with_timeout(drop_at(transaction.wait_applied(), point)).await);
        ok(transaction.wait_applied()).await;
        drop(with_timeout(drop_at(transaction.finish(), point)).await);
        ok(transaction.finish()).await;
    }
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// A participant must receive a decision that was made while it was disconnected, even if its
/// session expired in the meantime (fs R4, fs R16).
#[tokio::test]
async fn fs_r16_decision_made_during_outage_is_delivered() {
    let (fixture, flaky, proxy, client) = setup_proxied_pair("transactions-cut").await;
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let mut stock = participant(&fixture, &flaky, "stock");
    for (id, loses_session) in [("1", false), ("2", true)] {
        let transaction = ok(begin_order(&coordinator, id).start()).await;
        next_vote_request(&mut stock).await.yes().await.unwrap();
        proxy.stall(Direction::ToServer, true);
        proxy.stall(Direction::ToClient, true);
        next_vote_request(&mut orders).await.yes().await.unwrap();
        apply_next(&mut orders).await;
        if loses_session {
            fixture.kill_session(&flaky).await;
        }
        proxy.disconnect_all();
        proxy.heal();
        assert!(apply_next(&mut stock).await.is_committed());
        assert!(run_to_completion(&transaction).await.is_committed());
    }
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// A transaction must not wake participants that are not involved in it. Other open transactions
/// must not increase the number of requests that a participant sends (fs R7, fs R15).
#[tokio::test]
async fn fs_r15_unrelated_transactions_cause_no_extra_requests() {
    const OTHERS: usize = 300;
    let (fixture, bystander, bystander_proxy, client) =
        setup_proxied_pair("transactions-cost").await;
    let (involved, proxy) = fixture.proxied(LONG_SESSION).await;
    let coordinator = coordinator(&fixture, &client);
    let mut shipping = participant(&fixture, &bystander, "shipping");
    assert_idle(&mut shipping).await;
    for id in 0..OTHERS {
        let other = coordinator.begin(&format!("other-{id}"));
        let other = other.timeout(LONG_SESSION * 10).participant("orders", "");
        other.start().await.unwrap();
    }
    let inbox = involved.create(format!("{}/participants/stock", fixture.path), "");
    ok(inbox.mode(CreateMode::Container).with_container_parents()).await;
    let mut stock = participant(&fixture, &involved, "stock");
    assert_idle(&mut stock).await;
    let bystander_before = requests_when_idle(&mut shipping, &bystander, &bystander_proxy).await;
    let before = requests_when_idle(&mut stock, &involved, &proxy).await;
    let builder = coordinator.begin("own").participant("stock", "3");
    let transaction = ok(builder.start()).await;
    next_vote_request(&mut stock).await.yes().await.unwrap();
    apply_next(&mut stock).await;
    assert!(run_to_completion(&transaction).await.is_committed());
    let bystander_after = requests_when_idle(&mut shipping, &bystander, &bystander_proxy).await;
    assert_eq!(bystander_after, bystander_before, "bystander was woken");
    // The participant sends six requests. It reads the vote request, the transaction record and its
    // own node. It then votes, reads the decision, and deletes its own node.
    assert_eq!(stable_request_count(&involved, &proxy).await - before, 6);
    for transaction in coordinator.unfinished().await.unwrap() {
        let record = format!("{}/transactions/{}", fixture.path, transaction.id());
        client.delete(record).with_children().await.unwrap();
    }
}

/// The server may delete an empty container node at any time, so the recipe must recreate missing
/// containers.
#[tokio::test]
async fn fs_r20_deleted_containers_are_recreated() {
    let (fixture, client) = setup("transactions-collected").await;
    let coordinator = coordinator(&fixture, &client);
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 5));
    for id in 0..5 {
        let transaction = ok(begin_order(&coordinator, &id.to_string()).start()).await;
        assert!(run_to_completion(&transaction).await.is_committed());
        client.delete(&fixture.path).with_children().await.unwrap();
    }
    for voter in voters {
        assert_eq!(ok(voter).await.len(), 5);
    }
}

/// An operator can abort a transaction by deleting the transaction's nodes, or give up on a
/// participant by deleting the participant's nodes.
#[tokio::test]
async fn externally_deleted_nodes_do_not_block_transaction() {
    let (fixture, client) = setup("transactions-deleted").await;
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let first = begin_order(&coordinator, "1").timeout(SHORT_WAIT).start();
    let first = ok(first).await;
    let vote = next_vote_request(&mut orders).await;
    let record = format!("{}/transactions/1", fixture.path);
    client.delete(record).with_children().await.unwrap();
    vote.yes().await.unwrap();
    let removed = TransactionDecision::Aborted(AbortReason::NodeDeleted);
    assert_eq!(apply_next(&mut orders).await, removed);
    let error = fails(first.decision()).await;
    assert_kind!(error, Transaction(TransactionError::NotFound));

    let second = begin_order(&coordinator, "2").timeout(SHORT_WAIT).start();
    let second = ok(second).await;
    next_vote_request(&mut orders).await.yes().await.unwrap();
    let list = format!("{}/participants/stock", fixture.path);
    client.delete(list).with_children().await.unwrap();
    assert!(!apply_next(&mut orders).await.is_committed());
    run_to_completion(&second).await;
    drop(orders);
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn fs_r1_stale_coordinator_cannot_start_transaction() {
    let (fixture, client) = setup("transactions-former").await;
    let [former, current] = [(); 2].map(|()| coordinator(&fixture, &client));
    let first = ok(begin_order(&former, "1").start()).await;
    assert!(current.resume("2").await.unwrap().is_none());
    let error = fails(begin_order(&former, "2").start()).await;
    assert_kind!(error, Transaction(TransactionError::NotCoordinator));
    let second = ok(begin_order(&current, "2").start()).await;
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 2));
    // The old coordinator started `first` before it was replaced, so that transaction still
    // completes.
    for transaction in [first, second] {
        assert!(run_to_completion(&transaction).await.is_committed());
    }
    ok(try_join_all(voters)).await;
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn invalid_transactions_and_conflicting_votes_are_rejected() {
    let (fixture, client) = setup("transactions-refused").await;
    let coordinator = coordinator(&fixture, &client);
    let begin_error = async |id| fails(begin_order(&coordinator, id).start()).await;
    let error = fails(coordinator.begin("1").start()).await;
    assert_kind!(error, InvalidArgument(_));
    let duplicate = begin_order(&coordinator, "1").participant("stock", "");
    assert_kind!(fails(duplicate.start()).await, InvalidArgument(_));
    assert_kind!(begin_error("a/b").await, BadName(_));
    assert_kind!(begin_error("..").await, BadPath(_));
    assert_kind!(fails(coordinator.resume("")).await, BadName(_));
    let large = begin_order(&coordinator, "1").participant("third", vec![0; 1 << 20]);
    assert_kind!(fails(large.start()).await, TooLarge { .. });
    let transaction = ok(begin_order(&coordinator, "1").start()).await;
    assert_kind!(
        begin_error("1").await,
        Transaction(TransactionError::Exists)
    );

    // Two processes use the same participant name.
    let [mut one, mut other] = ["stock"; 2].map(|name| participant(&fixture, &client, name));
    let one = next_vote_request(&mut one).await;
    let other = next_vote_request(&mut other).await;
    one.yes().await.unwrap();
    let error = fails(other.no("none left")).await;
    assert_kind!(error, Transaction(TransactionError::ConflictingVote));

    ok(client.set_data(format!("{}/transactions/1", fixture.path), "mine")).await;
    let error = fails(transaction.decision()).await;
    assert_kind!(error, Transaction(TransactionError::InvalidRecord));
    let error = fails(coordinator.resume("1")).await;
    assert_kind!(error, Transaction(TransactionError::InvalidRecord));
}

/// `Duration::MAX` means no timeout, and must be stored in a form that participants can parse.
#[tokio::test]
async fn transaction_with_max_timeout_commits() {
    let (fixture, client) = setup("transactions-no-limit").await;
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 1));
    let builder = begin_order(&coordinator(&fixture, &client), "1").timeout(Duration::MAX);
    let transaction = ok(builder.start()).await;
    assert!(run_to_completion(&transaction).await.is_committed());
    ok(try_join_all(voters)).await;
    wait_clean(&fixture, &client).await;
}

/// The reply to `finish` is lost, and a new transaction reuses the id before the client reconnects.
#[tokio::test]
async fn retried_finish_does_not_delete_transaction_with_reused_id() {
    let (fixture, flaky, proxy, client) = setup_proxied_pair("transactions-id-again").await;
    let former = coordinator(&fixture, &flaky);
    let mut orders = participant(&fixture, &client, "orders");
    let first = ok(begin_order(&former, "1").start()).await;
    ok(next_vote_request(&mut orders).await.no("closed")).await;
    apply_next(&mut orders).await;
    assert!(!ok(first.decision()).await.is_committed());
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let finishing = tokio::spawn(async move { first.finish().await });
    let current = coordinator(&fixture, &client);
    let is_removed = async || current.resume("1").await.unwrap().is_none();
    wait_for("removal of the first transaction", is_removed).await;
    let second = ok(begin_order(&current, "1").start()).await;
    proxy.heal();
    ok(finishing).await.unwrap();
    // This participant has not yet seen the decision for the first transaction.
    let mut stock = participant(&fixture, &client, "stock");
    assert!(!apply_next(&mut stock).await.is_committed());
    let voters = [orders, stock].map(|participant| spawn_yes_voter(participant, 1));
    assert!(run_to_completion(&second).await.is_committed());
    ok(try_join_all(voters)).await;
    wait_clean(&fixture, &client).await;
}
