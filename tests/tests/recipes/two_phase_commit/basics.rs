//! Tests that the two-phase commit coordinator and all participants reach the same decision despite
//! crashes, timeouts and lost replies.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, stable_request_count};
use tokio::task::JoinHandle;
use zk_client::{Client, CreateMode, OpCode};
use zk_recipes::{
    AbortReason, DecidedTransaction, ErrorKind, Transaction, TransactionBuilder,
    TransactionCoordinator, TransactionDecision, TransactionError, TransactionParticipant,
    TransactionTask, VoteRequest,
};

const SHORT_WAIT: Duration = Duration::from_millis(100);
const PARTICIPANTS: [&str; 2] = ["orders", "stock"];

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("transactions-{test}")).await
}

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

async fn next_task(participant: &mut TransactionParticipant) -> TransactionTask {
    with_timeout(participant.next()).await.unwrap().unwrap()
}

async fn next_vote_request(participant: &mut TransactionParticipant) -> VoteRequest {
    match next_task(participant).await {
        TransactionTask::Vote(vote) => vote,
        TransactionTask::Apply(decided) => panic!("expected a vote request, got {decided:?}"),
    }
}

async fn next_decision(participant: &mut TransactionParticipant) -> DecidedTransaction {
    match next_task(participant).await {
        TransactionTask::Apply(decided) => decided,
        TransactionTask::Vote(vote) => panic!("expected a decision, got {vote:?}"),
    }
}

/// Asserts that the participant receives no task for a short time.
async fn assert_idle(participant: &mut TransactionParticipant) {
    let task = tokio::time::timeout(SHORT_WAIT, participant.next()).await;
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
    eventually(
        "removal of all nodes and watches",
        WAIT_TIMEOUT,
        async || {
            for list in ["transactions", "participants/orders", "participants/stock"] {
                let children = client.get_children(format!("{}/{list}", fixture.path));
                match children.await {
                    Ok(children) if !children.names.is_empty() => return None,
                    Err(error) if !error.is_no_node() => panic!("{error}"),
                    _ => {}
                }
            }
            (fixture.watches().await == 0).then_some(())
        },
    )
    .await;
}

async fn run_to_completion(transaction: &Transaction) -> TransactionDecision {
    let decision = with_timeout(transaction.decision()).await.unwrap();
    with_timeout(transaction.wait_applied()).await.unwrap();
    with_timeout(transaction.finish()).await.unwrap();
    decision
}

#[tokio::test]
async fn transaction_commits_only_if_all_participants_vote_yes() {
    let fixture = fixture("all").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = PARTICIPANTS.map(|name| participant(&fixture, &client, name));
    let first = with_timeout(begin_order(&coordinator, "1").start())
        .await
        .unwrap();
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
        let decided = next_decision(participant).await;
        assert!(decided.decision().is_committed());
        decided.mark_applied().await.unwrap();
    }
    assert_eq!(
        run_to_completion(&first).await,
        TransactionDecision::Committed
    );

    let second = with_timeout(begin_order(&coordinator, "2").start())
        .await
        .unwrap();
    let reason = "2 apples\nare left";
    next_vote_request(&mut stock)
        .await
        .no(reason)
        .await
        .unwrap();
    let aborted = TransactionDecision::Aborted(AbortReason::VotedNo {
        participant: "stock".to_owned(),
        reason: "2 apples are left".to_owned(),
    });
    // A participant that has not voted still receives the decision, because it may have prepared
    // its change before crashing.
    for participant in [&mut orders, &mut stock] {
        let decided = match next_task(participant).await {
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
    let fixture = fixture("late").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let timed_out = TransactionDecision::Aborted(AbortReason::TimedOut {
        participants: vec!["stock".to_owned()],
    });
    let mut orders = participant(&fixture, &client, "orders");
    for (id, coordinator_waits) in [("1", true), ("2", false)] {
        let builder = begin_order(&coordinator, id).timeout(SHORT_WAIT);
        let transaction = with_timeout(builder.start()).await.unwrap();
        // A participant checks the timeout only while it is waiting for its next task.
        next_vote_request(&mut orders).await.yes().await.unwrap();
        if coordinator_waits {
            assert_eq!(
                with_timeout(transaction.decision()).await.unwrap(),
                timed_out
            );
        }
        let decided = next_decision(&mut orders).await;
        assert_eq!(*decided.decision(), timed_out);
        decided.mark_applied().await.unwrap();
    }
    // A participant that starts late receives both decisions and no vote requests.
    let mut stock = participant(&fixture, &client, "stock");
    for id in ["1", "2"] {
        let decided = next_decision(&mut stock).await;
        assert_eq!((decided.id(), decided.decision()), (id, &timed_out));
        decided.mark_applied().await.unwrap();
    }
    for transaction in coordinator.unfinished().await.unwrap() {
        assert_eq!(run_to_completion(&transaction).await, timed_out);
    }
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// A restarted process needs no state other than what is stored in ZooKeeper.
#[tokio::test]
async fn coordinator_and_participants_resume_after_restart() {
    let fixture = fixture("again").await;
    let (operator, mut client) = (fixture.client().await, fixture.client().await);
    let transaction = begin_order(&coordinator(&fixture, &client), "1")
        .start()
        .await;
    transaction.unwrap();
    // Simulates a crash: the session ends without the process sending anything.
    macro_rules! restart {
        () => {
            fixture.kill_session(&client).await;
            client = fixture.client().await;
        };
    }
    for _ in 0..2 {
        restart!();
        let _ignored = next_vote_request(&mut participant(&fixture, &client, "stock")).await;
    }
    let vote = next_vote_request(&mut participant(&fixture, &client, "stock")).await;
    vote.yes().await.unwrap();
    restart!();
    // The participant has already voted, so it receives no second vote request.
    assert_idle(&mut participant(&fixture, &client, "stock")).await;
    let vote = next_vote_request(&mut participant(&fixture, &client, "orders")).await;
    vote.yes().await.unwrap();
    for name in PARTICIPANTS {
        for _ in 0..2 {
            restart!();
            let decided = next_decision(&mut participant(&fixture, &client, name)).await;
            assert!(decided.decision().is_committed());
        }
        let decided = next_decision(&mut participant(&fixture, &client, name)).await;
        decided.mark_applied().await.unwrap();
        assert_idle(&mut participant(&fixture, &client, name)).await;
    }
    for _ in 0..2 {
        restart!();
        let open = coordinator(&fixture, &client).unfinished().await.unwrap();
        assert_eq!(open.len(), 1);
        assert_eq!(
            (open[0].id(), open[0].participants()),
            ("1", &PARTICIPANTS.map(str::to_owned)[..])
        );
        assert!(open[0].decision().await.unwrap().is_committed());
    }
    let coordinator = coordinator(&fixture, &client);
    let found = coordinator.resume("1").await.unwrap().unwrap();
    found.finish().await.unwrap();
    // `finish` is idempotent.
    found.finish().await.unwrap();
    let not_found = found.decision().await.unwrap_err();
    assert!(
        matches!(
            not_found.kind(),
            ErrorKind::Transaction(TransactionError::NotFound)
        ),
        "{not_found}"
    );
    assert!(coordinator.resume("1").await.unwrap().is_none());
    assert!(coordinator.unfinished().await.unwrap().is_empty());
    wait_clean(&fixture, &operator).await;
}

/// Drops the connection at each request that the coordinator or a participant sends. Every request
/// is tested twice. In the first run the request is lost, and in the second run its reply is lost.
#[tokio::test]
async fn transaction_commits_despite_disconnect_at_any_request() {
    let fixture = fixture("lost").await;
    let (client, (flaky, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let faults = [RequestFate::Withheld, RequestFate::Delivered]
        .into_iter()
        .flat_map(|fate| {
            [
                (OpCode::MULTI, 3),
                (OpCode::MULTI_READ, 1),
                (OpCode::GET_DATA, 6),
                (OpCode::DELETE, 1),
                (OpCode::SET_DATA, 1),
                (OpCode::GET_CHILDREN2, 1),
            ]
            .into_iter()
            .flat_map(move |(op, count)| (1..=count).map(move |nth| (op, nth, fate)))
        });
    let faults: Vec<_> = faults.collect();
    let orders = spawn_yes_voter(participant(&fixture, &client, "orders"), faults.len());
    for (number, (op, nth, fate)) in faults.into_iter().enumerate() {
        let connections = proxy.accepted();
        proxy.disconnect_at_request(op, nth, fate);
        let (id, coordinator) = (number.to_string(), coordinator(&fixture, &flaky));
        let transaction = with_timeout(begin_order(&coordinator, &id).start())
            .await
            .unwrap();
        // The participant lists its inbox only if the inbox is not empty at startup.
        let stock = spawn_yes_voter(participant(&fixture, &flaky, "stock"), 1);
        let decision = run_to_completion(&transaction).await;
        assert!(decision.is_committed(), "{op:?} {nth} {fate:?}: {decision}");
        assert_eq!(with_timeout(stock).await.unwrap()[&id], decision);
        assert!(
            proxy.accepted() > connections,
            "the connection was not dropped at {op:?} request number {nth}"
        );
        proxy.heal();
    }
    let decisions = with_timeout(orders).await.unwrap();
    assert!(decisions.values().all(TransactionDecision::is_committed));
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn cancelled_operations_can_be_retried() {
    const DROP_POINTS: usize = 12;
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = PARTICIPANTS.map(|name| participant(&fixture, &client, name));
    for (drop_point, id) in drop_points(DROP_POINTS).zip(0..) {
        let id = id.to_string();
        drop(with_timeout(drop_at(begin_order(&coordinator, &id).start(), drop_point)).await);
        let transaction = match with_timeout(begin_order(&coordinator, &id).start()).await {
            Ok(transaction) => transaction,
            Err(error) => {
                assert!(
                    matches!(
                        error.kind(),
                        ErrorKind::Transaction(TransactionError::Exists)
                    ),
                    "{error}"
                );
                coordinator.resume(&id).await.unwrap().unwrap()
            }
        };
        // There is no decision yet, so the call is either canceled or times out.
        let waited =
            tokio::time::timeout(SHORT_WAIT, drop_at(transaction.decision(), drop_point)).await;
        assert!(!matches!(waited, Ok(Some(_))));
        for participant in [&mut orders, &mut stock] {
            let task =
                match tokio::time::timeout(WAIT_TIMEOUT, drop_at(participant.next(), drop_point))
                    .await
                {
                    Ok(Some(task)) => task.unwrap().unwrap(),
                    _ => next_task(participant).await,
                };
            let TransactionTask::Vote(vote) = task else {
                panic!("expected a vote request, got {task:?}");
            };
            drop(with_timeout(drop_at(vote.yes(), drop_point)).await);
            with_timeout(vote.yes()).await.unwrap();
        }
        for participant in [&mut orders, &mut stock] {
            let decided = next_decision(participant).await;
            assert!(decided.decision().is_committed());
            drop(with_timeout(drop_at(decided.mark_applied(), drop_point)).await);
            with_timeout(decided.mark_applied()).await.unwrap();
        }
        drop(with_timeout(drop_at(transaction.wait_applied(), drop_point)).await);
        with_timeout(transaction.wait_applied()).await.unwrap();
        drop(with_timeout(drop_at(transaction.finish(), drop_point)).await);
        with_timeout(transaction.finish()).await.unwrap();
    }
    drop((orders, stock));
    wait_clean(&fixture, &client).await;
}

/// A participant must receive a decision that was made while it was disconnected, even if its
/// session expired in the meantime (fs R4, fs R16).
#[tokio::test]
async fn fs_r16_decision_made_during_outage_is_delivered() {
    let fixture = fixture("cut").await;
    let (client, (flaky, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let mut stock = participant(&fixture, &flaky, "stock");
    for (id, loses_session) in [("1", false), ("2", true)] {
        let transaction = with_timeout(begin_order(&coordinator, id).start())
            .await
            .unwrap();
        next_vote_request(&mut stock).await.yes().await.unwrap();
        proxy.stall(Direction::ToServer, true);
        proxy.stall(Direction::ToClient, true);
        next_vote_request(&mut orders).await.yes().await.unwrap();
        next_decision(&mut orders)
            .await
            .mark_applied()
            .await
            .unwrap();
        if loses_session {
            fixture.kill_session(&flaky).await;
        }
        proxy.disconnect_all();
        proxy.heal();
        let decided = next_decision(&mut stock).await;
        assert!(decided.decision().is_committed());
        decided.mark_applied().await.unwrap();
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
    let fixture = fixture("cost").await;
    let client = fixture.client().await;
    let (bystander, bystander_proxy) = fixture.proxied(LONG_SESSION).await;
    let (involved, proxy) = fixture.proxied(LONG_SESSION).await;
    let coordinator = coordinator(&fixture, &client);
    let mut shipping = participant(&fixture, &bystander, "shipping");
    assert_idle(&mut shipping).await;
    for id in 0..OTHERS {
        let other = coordinator
            .begin(&format!("other-{id}"))
            .timeout(LONG_SESSION * 10);
        other.participant("orders", "").start().await.unwrap();
    }
    let inbox = involved.create(format!("{}/participants/stock", fixture.path), "");
    inbox
        .mode(CreateMode::Container)
        .with_container_parents()
        .await
        .unwrap();
    let mut stock = participant(&fixture, &involved, "stock");
    assert_idle(&mut stock).await;
    let bystander_before = requests_when_idle(&mut shipping, &bystander, &bystander_proxy).await;
    let before = requests_when_idle(&mut stock, &involved, &proxy).await;
    let builder = coordinator.begin("own").participant("stock", "3");
    let transaction = with_timeout(builder.start()).await.unwrap();
    next_vote_request(&mut stock).await.yes().await.unwrap();
    next_decision(&mut stock)
        .await
        .mark_applied()
        .await
        .unwrap();
    assert!(run_to_completion(&transaction).await.is_committed());
    let bystander_after = requests_when_idle(&mut shipping, &bystander, &bystander_proxy).await;
    assert_eq!(
        bystander_after, bystander_before,
        "an unrelated participant was woken"
    );
    // The participant sends six requests. It reads the vote request, the transaction record and its
    // own node. It then votes, reads the decision, and deletes its own node.
    assert_eq!(stable_request_count(&involved, &proxy).await - before, 6);
    for transaction in coordinator.unfinished().await.unwrap() {
        client
            .delete(format!(
                "{}/transactions/{}",
                fixture.path,
                transaction.id()
            ))
            .with_children()
            .await
            .unwrap();
    }
}

/// The server may delete an empty container node at any time, so the recipe must recreate missing
/// containers.
#[tokio::test]
async fn fs_r20_deleted_containers_are_recreated() {
    let fixture = fixture("collected").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 5));
    for id in 0..5 {
        let transaction = with_timeout(begin_order(&coordinator, &id.to_string()).start())
            .await
            .unwrap();
        assert!(run_to_completion(&transaction).await.is_committed());
        client.delete(&fixture.path).with_children().await.unwrap();
    }
    for voter in voters {
        assert_eq!(with_timeout(voter).await.unwrap().len(), 5);
    }
}

/// An operator can abort a transaction by deleting the transaction's nodes, or give up on a
/// participant by deleting the participant's nodes.
#[tokio::test]
async fn externally_deleted_nodes_do_not_block_transaction() {
    let fixture = fixture("deleted").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let first = begin_order(&coordinator, "1").timeout(SHORT_WAIT).start();
    let first = with_timeout(first).await.unwrap();
    let vote = next_vote_request(&mut orders).await;
    client
        .delete(format!("{}/transactions/1", fixture.path))
        .with_children()
        .await
        .unwrap();
    vote.yes().await.unwrap();
    let decided = next_decision(&mut orders).await;
    let removed = TransactionDecision::Aborted(AbortReason::NodeDeleted);
    assert_eq!(*decided.decision(), removed);
    decided.mark_applied().await.unwrap();
    let not_found = with_timeout(first.decision()).await.unwrap_err();
    assert!(
        matches!(
            not_found.kind(),
            ErrorKind::Transaction(TransactionError::NotFound)
        ),
        "{not_found}"
    );

    let second = begin_order(&coordinator, "2").timeout(SHORT_WAIT).start();
    let second = with_timeout(second).await.unwrap();
    next_vote_request(&mut orders).await.yes().await.unwrap();
    let list = format!("{}/participants/stock", fixture.path);
    client.delete(list).with_children().await.unwrap();
    let decided = next_decision(&mut orders).await;
    assert!(!decided.decision().is_committed());
    decided.mark_applied().await.unwrap();
    run_to_completion(&second).await;
    drop(orders);
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn fs_r1_stale_coordinator_cannot_start_transaction() {
    let fixture = fixture("former").await;
    let client = fixture.client().await;
    let [former, current] = [(); 2].map(|()| coordinator(&fixture, &client));
    let first = with_timeout(begin_order(&former, "1").start())
        .await
        .unwrap();
    assert!(current.resume("2").await.unwrap().is_none());
    let rejected = with_timeout(begin_order(&former, "2").start())
        .await
        .unwrap_err();
    assert!(
        matches!(
            rejected.kind(),
            ErrorKind::Transaction(TransactionError::NotCoordinator)
        ),
        "{rejected}"
    );
    let second = with_timeout(begin_order(&current, "2").start())
        .await
        .unwrap();
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 2));
    // The old coordinator started `first` before it was replaced, so that transaction still
    // completes.
    for transaction in [first, second] {
        assert!(run_to_completion(&transaction).await.is_committed());
    }
    for voter in voters {
        with_timeout(voter).await.unwrap();
    }
    wait_clean(&fixture, &client).await;
}

#[tokio::test]
async fn invalid_transactions_and_conflicting_votes_are_rejected() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    macro_rules! refused {
        ($attempt:expr, $kind:pat) => {
            let error = with_timeout($attempt).await.unwrap_err();
            assert!(matches!(error.kind(), $kind), "{error}");
        };
    }
    refused!(
        coordinator.begin("1").start(),
        ErrorKind::InvalidArgument(_)
    );
    let duplicate = begin_order(&coordinator, "1").participant("stock", "");
    refused!(duplicate.start(), ErrorKind::InvalidArgument(_));
    refused!(
        begin_order(&coordinator, "a/b").start(),
        ErrorKind::BadName(_)
    );
    refused!(
        begin_order(&coordinator, "..").start(),
        ErrorKind::BadPath(_)
    );
    refused!(coordinator.resume(""), ErrorKind::BadName(_));
    let large = begin_order(&coordinator, "1").participant("third", vec![0; 1 << 20]);
    refused!(large.start(), ErrorKind::TooLarge { .. });
    let transaction = with_timeout(begin_order(&coordinator, "1").start())
        .await
        .unwrap();
    refused!(
        begin_order(&coordinator, "1").start(),
        ErrorKind::Transaction(TransactionError::Exists)
    );

    // Two processes use the same participant name.
    let [mut one, mut other] = ["stock"; 2].map(|name| participant(&fixture, &client, name));
    let (one, other) = (
        next_vote_request(&mut one).await,
        next_vote_request(&mut other).await,
    );
    one.yes().await.unwrap();
    refused!(
        other.no("none left"),
        ErrorKind::Transaction(TransactionError::ConflictingVote)
    );

    client
        .set_data(format!("{}/transactions/1", fixture.path), "mine")
        .await
        .unwrap();
    refused!(
        transaction.decision(),
        ErrorKind::Transaction(TransactionError::InvalidRecord)
    );
    refused!(
        coordinator.resume("1"),
        ErrorKind::Transaction(TransactionError::InvalidRecord)
    );
}

/// `Duration::MAX` means no timeout, and must be stored in a form that participants can parse.
#[tokio::test]
async fn transaction_with_max_timeout_commits() {
    let fixture = fixture("no-limit").await;
    let client = fixture.client().await;
    let voters = PARTICIPANTS.map(|name| spawn_yes_voter(participant(&fixture, &client, name), 1));
    let builder = begin_order(&coordinator(&fixture, &client), "1").timeout(Duration::MAX);
    let transaction = with_timeout(builder.start()).await.unwrap();
    assert!(run_to_completion(&transaction).await.is_committed());
    for voter in voters {
        with_timeout(voter).await.unwrap();
    }
    wait_clean(&fixture, &client).await;
}

/// The reply to `finish` is lost, and a new transaction reuses the id before the client reconnects.
#[tokio::test]
async fn retried_finish_does_not_delete_transaction_with_reused_id() {
    let fixture = fixture("id-again").await;
    let (client, (flaky, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let former = coordinator(&fixture, &flaky);
    let mut orders = participant(&fixture, &client, "orders");
    let first = with_timeout(begin_order(&former, "1").start())
        .await
        .unwrap();
    next_vote_request(&mut orders)
        .await
        .no("closed")
        .await
        .unwrap();
    next_decision(&mut orders)
        .await
        .mark_applied()
        .await
        .unwrap();
    assert!(!with_timeout(first.decision()).await.unwrap().is_committed());
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let finishing = tokio::spawn(async move { first.finish().await });
    let current = coordinator(&fixture, &client);
    eventually(
        "removal of the first transaction",
        WAIT_TIMEOUT,
        async || {
            let found = current.resume("1").await.unwrap();
            found.is_none().then_some(())
        },
    )
    .await;
    let second = with_timeout(begin_order(&current, "1").start())
        .await
        .unwrap();
    proxy.heal();
    with_timeout(finishing).await.unwrap().unwrap();
    // This participant has not yet seen the decision for the first transaction.
    let mut stock = participant(&fixture, &client, "stock");
    let decided = next_decision(&mut stock).await;
    assert!(!decided.decision().is_committed());
    decided.mark_applied().await.unwrap();
    let voters = [orders, stock].map(|participant| spawn_yes_voter(participant, 1));
    assert!(run_to_completion(&second).await.is_committed());
    for voter in voters {
        with_timeout(voter).await.unwrap();
    }
    wait_clean(&fixture, &client).await;
}
