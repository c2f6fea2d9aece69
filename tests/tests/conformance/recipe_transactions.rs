//! Two-phase commit: all participants and the coordinator end with the same decision, whoever is lost, gives up, or does not hear an answer.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, stable_request_count};
use tokio::task::JoinHandle;
use zk_client::{Client, OpCode};
use zk_recipes::{
    AbortReason, DecidedTransaction, ErrorKind, Transaction, TransactionBuilder,
    TransactionCoordinator, TransactionDecision, TransactionParticipant, TransactionTask,
    VoteRequest,
};

const BRIEFLY: Duration = Duration::from_millis(100);
const BOTH: [&str; 2] = ["orders", "stock"];

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("transactions-{test}")).await
}

fn coordinator(fixture: &RecipeFixture, client: &Client) -> TransactionCoordinator {
    TransactionCoordinator::new(client, &fixture.path).unwrap()
}

/// With both participants, and a time limit that no test waits for.
fn order(coordinator: &TransactionCoordinator, id: &str) -> TransactionBuilder {
    let order = coordinator.begin(id).timeout(LONG_SESSION * 10);
    order.participant("orders", id).participant("stock", "3")
}

fn participant(fixture: &RecipeFixture, client: &Client, name: &str) -> TransactionParticipant {
    TransactionParticipant::start(client, &fixture.path, name).unwrap()
}

async fn next(participant: &mut TransactionParticipant) -> TransactionTask {
    with_timeout(participant.next()).await.unwrap().unwrap()
}

async fn asked(participant: &mut TransactionParticipant) -> VoteRequest {
    match next(participant).await {
        TransactionTask::Vote(vote) => vote,
        TransactionTask::Apply(decided) => panic!("{decided:?}, and no vote is asked for"),
    }
}

async fn told(participant: &mut TransactionParticipant) -> DecidedTransaction {
    match next(participant).await {
        TransactionTask::Apply(decided) => decided,
        TransactionTask::Vote(vote) => panic!("{vote:?}, and nothing is decided"),
    }
}

/// Nothing is to be done for now.
async fn waits(participant: &mut TransactionParticipant) {
    let task = tokio::time::timeout(BRIEFLY, participant.next()).await;
    assert!(task.is_err(), "{task:?}");
}

/// Polls a participant that has no task until it stops sending requests, and returns their number.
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

type Told = BTreeMap<String, TransactionDecision>;

/// Says yes to everything until so many transactions are applied; returns what was told of each.
fn serves(mut participant: TransactionParticipant, count: usize) -> JoinHandle<Told> {
    tokio::spawn(async move {
        let mut told = Told::new();
        while told.len() < count {
            match participant.next().await.unwrap().unwrap() {
                TransactionTask::Vote(vote) => vote.yes().await.unwrap(),
                TransactionTask::Apply(decided) => {
                    let decision = decided.decision().clone();
                    if let Some(before) = told.insert(decided.id().to_owned(), decision) {
                        assert_eq!(before, told[decided.id()]);
                    }
                    decided.mark_applied().await.unwrap();
                }
            }
        }
        told
    })
}

/// Nothing is left but lists, which the server deletes.
async fn until_empty(fixture: &RecipeFixture, client: &Client) {
    eventually("nothing is left", WAIT_TIMEOUT, async || {
        for list in ["transactions", "participants/orders", "participants/stock"] {
            let children = client.get_children(format!("{}/{list}", fixture.path));
            match children.await {
                Ok(children) if !children.names.is_empty() => return None,
                Err(error) if !error.is_no_node() => panic!("{error}"),
                _ => {}
            }
        }
        (fixture.watches().await == 0).then_some(())
    })
    .await;
}

async fn finished(transaction: &Transaction) -> TransactionDecision {
    let decision = with_timeout(transaction.decision()).await.unwrap();
    with_timeout(transaction.wait_applied()).await.unwrap();
    with_timeout(transaction.finish()).await.unwrap();
    decision
}

#[tokio::test]
async fn all_make_their_changes_or_none_does() {
    let fixture = fixture("all").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = BOTH.map(|name| participant(&fixture, &client, name));
    let first = with_timeout(order(&coordinator, "1").start())
        .await
        .unwrap();
    let votes = [asked(&mut orders).await, asked(&mut stock).await];
    assert_eq!(votes.each_ref().map(|vote| vote.id()), ["1", "1"]);
    assert_eq!(votes.each_ref().map(|vote| &vote.data()[..]), [b"1", b"3"]);
    votes[0].yes().await.unwrap();
    waits(&mut orders).await;
    votes[1].yes().await.unwrap();
    for participant in [&mut orders, &mut stock] {
        let decided = told(participant).await;
        assert!(decided.decision().is_committed());
        decided.mark_applied().await.unwrap();
    }
    assert_eq!(finished(&first).await, TransactionDecision::Committed);

    let second = with_timeout(order(&coordinator, "2").start())
        .await
        .unwrap();
    let reason = "2 apples\nare left";
    asked(&mut stock).await.no(reason).await.unwrap();
    let refused = TransactionDecision::Aborted(AbortReason::VotedNo {
        participant: "stock".to_owned(),
        reason: "2 apples are left".to_owned(),
    });
    // One that was not asked yet is told all the same: it may have prepared its change, and have been killed.
    for participant in [&mut orders, &mut stock] {
        let decided = match next(participant).await {
            TransactionTask::Apply(decided) => decided,
            TransactionTask::Vote(late) => {
                late.yes().await.unwrap();
                told(participant).await
            }
        };
        assert_eq!(*decided.decision(), refused);
        decided.mark_applied().await.unwrap();
    }
    assert_eq!(finished(&second).await, refused);
    drop((orders, stock));
    until_empty(&fixture, &client).await;
}

/// Whoever waits ends it: the coordinator, or a participant if that does not come back.
#[tokio::test]
async fn a_vote_that_does_not_come_in_time_aborts() {
    let fixture = fixture("late").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let late = TransactionDecision::Aborted(AbortReason::TimedOut {
        participants: vec!["stock".to_owned()],
    });
    let mut orders = participant(&fixture, &client, "orders");
    for (id, waits) in [("1", true), ("2", false)] {
        let order = order(&coordinator, id).timeout(BRIEFLY);
        let transaction = with_timeout(order.start()).await.unwrap();
        // The clock of a participant runs while it asks for the next task.
        asked(&mut orders).await.yes().await.unwrap();
        if waits {
            assert_eq!(with_timeout(transaction.decision()).await.unwrap(), late);
        }
        let decided = told(&mut orders).await;
        assert_eq!(*decided.decision(), late);
        decided.mark_applied().await.unwrap();
    }
    // Who comes back later hears of both, is asked for nothing, and may vote in vain.
    let mut stock = participant(&fixture, &client, "stock");
    for id in ["1", "2"] {
        let decided = told(&mut stock).await;
        assert_eq!((decided.id(), decided.decision()), (id, &late));
        decided.mark_applied().await.unwrap();
    }
    for transaction in coordinator.unfinished().await.unwrap() {
        assert_eq!(finished(&transaction).await, late);
    }
    drop((orders, stock));
    until_empty(&fixture, &client).await;
}

/// What is on the server is all that a new process needs.
#[tokio::test]
async fn whoever_starts_again_is_where_he_was() {
    let fixture = fixture("again").await;
    let (operator, mut client) = (fixture.client().await, fixture.client().await);
    let transaction = order(&coordinator(&fixture, &client), "1").start().await;
    transaction.unwrap();
    // Each process ends as if it was killed: nothing is sent, and its session is over.
    macro_rules! restart {
        () => {
            fixture.kill_session(&client).await;
            client = fixture.client().await;
        };
    }
    for _ in 0..2 {
        restart!();
        let _unanswered = asked(&mut participant(&fixture, &client, "stock")).await;
    }
    let vote = asked(&mut participant(&fixture, &client, "stock")).await;
    vote.yes().await.unwrap();
    restart!();
    // It has voted, and is not asked again.
    waits(&mut participant(&fixture, &client, "stock")).await;
    let vote = asked(&mut participant(&fixture, &client, "orders")).await;
    vote.yes().await.unwrap();
    for name in BOTH {
        for _ in 0..2 {
            restart!();
            let decided = told(&mut participant(&fixture, &client, name)).await;
            assert!(decided.decision().is_committed());
        }
        let decided = told(&mut participant(&fixture, &client, name)).await;
        decided.mark_applied().await.unwrap();
        waits(&mut participant(&fixture, &client, name)).await;
    }
    for _ in 0..2 {
        restart!();
        let open = coordinator(&fixture, &client).unfinished().await.unwrap();
        assert_eq!(open.len(), 1);
        assert_eq!(
            (open[0].id(), open[0].participants()),
            ("1", &BOTH.map(str::to_owned)[..])
        );
        assert!(open[0].decision().await.unwrap().is_committed());
    }
    let coordinator = coordinator(&fixture, &client);
    let found = coordinator.resume("1").await.unwrap().unwrap();
    found.finish().await.unwrap();
    // Once more changes nothing.
    found.finish().await.unwrap();
    let gone = found.decision().await.unwrap_err();
    assert!(
        matches!(gone.kind(), ErrorKind::TransactionNotFound),
        "{gone}"
    );
    assert!(coordinator.resume("1").await.unwrap().is_none());
    assert!(coordinator.unfinished().await.unwrap().is_empty());
    until_empty(&fixture, &operator).await;
}

/// Each request of the coordinator and of a participant loses its connection, before the server has it or after.
#[tokio::test]
async fn each_request_may_lose_its_connection() {
    let fixture = fixture("lost").await;
    let (client, (unlucky, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let faults = [RequestFate::Withheld, RequestFate::Delivered]
        .into_iter()
        .flat_map(|reach| {
            [
                (OpCode::MULTI, 3),
                (OpCode::MULTI_READ, 3),
                (OpCode::GET_DATA, 4),
                (OpCode::DELETE, 1),
                (OpCode::SET_DATA, 1),
                (OpCode::GET_CHILDREN2, 1),
            ]
            .into_iter()
            .flat_map(move |(op, count)| (1..=count).map(move |nth| (op, nth, reach)))
        });
    let faults: Vec<_> = faults.collect();
    let steady = serves(participant(&fixture, &client, "orders"), faults.len());
    for (number, (op, nth, reach)) in faults.into_iter().enumerate() {
        let connections = proxy.accepted();
        proxy.disconnect_at_request(op, nth, reach);
        let stock = serves(participant(&fixture, &unlucky, "stock"), 1);
        let (id, coordinator) = (number.to_string(), coordinator(&fixture, &unlucky));
        let transaction = with_timeout(order(&coordinator, &id).start())
            .await
            .unwrap();
        let decision = finished(&transaction).await;
        assert!(
            decision.is_committed(),
            "{op:?} {nth} {reach:?}: {decision}"
        );
        assert_eq!(with_timeout(stock).await.unwrap()[&id], decision);
        assert!(proxy.accepted() > connections, "{op:?} {nth} was not cut");
        proxy.heal();
    }
    let told = with_timeout(steady).await.unwrap();
    assert!(told.values().all(TransactionDecision::is_committed));
    until_empty(&fixture, &client).await;
}

/// Whatever is dropped anywhere can be done again, and leads to the same decision.
#[tokio::test]
async fn what_is_dropped_anywhere_can_be_done_again() {
    const WAYS: usize = 12;
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let [mut orders, mut stock] = BOTH.map(|name| participant(&fixture, &client, name));
    for (way, id) in drop_points(WAYS).zip(0..) {
        let id = id.to_string();
        drop(with_timeout(drop_at(order(&coordinator, &id).start(), way)).await);
        let transaction = match with_timeout(order(&coordinator, &id).start()).await {
            Ok(transaction) => transaction,
            Err(error) => {
                assert!(
                    matches!(error.kind(), ErrorKind::TransactionExists),
                    "{error}"
                );
                coordinator.resume(&id).await.unwrap().unwrap()
            }
        };
        // Nothing is decided yet, so this waits, unless it is dropped before.
        let waited = tokio::time::timeout(BRIEFLY, drop_at(transaction.decision(), way)).await;
        assert!(!matches!(waited, Ok(Some(_))));
        for participant in [&mut orders, &mut stock] {
            let task =
                match tokio::time::timeout(WAIT_TIMEOUT, drop_at(participant.next(), way)).await {
                    Ok(Some(task)) => task.unwrap().unwrap(),
                    _ => next(participant).await,
                };
            let TransactionTask::Vote(vote) = task else {
                panic!("{task:?}, and nothing is decided");
            };
            drop(with_timeout(drop_at(vote.yes(), way)).await);
            with_timeout(vote.yes()).await.unwrap();
        }
        for participant in [&mut orders, &mut stock] {
            let decided = told(participant).await;
            assert!(decided.decision().is_committed());
            drop(with_timeout(drop_at(decided.mark_applied(), way)).await);
            with_timeout(decided.mark_applied()).await.unwrap();
        }
        drop(with_timeout(drop_at(transaction.wait_applied(), way)).await);
        with_timeout(transaction.wait_applied()).await.unwrap();
        drop(with_timeout(drop_at(transaction.finish(), way)).await);
        with_timeout(transaction.finish()).await.unwrap();
    }
    drop((orders, stock));
    until_empty(&fixture, &client).await;
}

/// R4, R16: what was decided while a participant was cut off, or without a session, is told.
#[tokio::test]
async fn fs_r16_a_decision_behind_a_lost_connection_is_told() {
    let fixture = fixture("cut").await;
    let (client, (cut_off, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let mut stock = participant(&fixture, &cut_off, "stock");
    for (id, loses_session) in [("1", false), ("2", true)] {
        let transaction = with_timeout(order(&coordinator, id).start()).await.unwrap();
        asked(&mut stock).await.yes().await.unwrap();
        proxy.stall(Direction::ToServer, true);
        proxy.stall(Direction::ToClient, true);
        asked(&mut orders).await.yes().await.unwrap();
        told(&mut orders).await.mark_applied().await.unwrap();
        if loses_session {
            fixture.kill_session(&cut_off).await;
        }
        proxy.disconnect_all();
        proxy.heal();
        let decided = told(&mut stock).await;
        assert!(decided.decision().is_committed());
        decided.mark_applied().await.unwrap();
        assert!(finished(&transaction).await.is_committed());
    }
    drop((orders, stock));
    until_empty(&fixture, &client).await;
}

/// R7, R15: a transaction costs its own participants, however many others are open.
#[tokio::test]
async fn fs_r15_others_cost_nothing() {
    const OTHERS: usize = 300;
    let fixture = fixture("cost").await;
    let client = fixture.client().await;
    let (bystander, unconcerned) = fixture.proxied(LONG_SESSION).await;
    let (concerned, proxy) = fixture.proxied(LONG_SESSION).await;
    let coordinator = coordinator(&fixture, &client);
    let mut shipping = participant(&fixture, &bystander, "shipping");
    waits(&mut shipping).await;
    for id in 0..OTHERS {
        let other = coordinator
            .begin(&format!("other-{id}"))
            .timeout(LONG_SESSION * 10);
        other.participant("orders", "").start().await.unwrap();
    }
    let mut stock = participant(&fixture, &concerned, "stock");
    waits(&mut stock).await;
    let bystander_before = requests_when_idle(&mut shipping, &bystander, &unconcerned).await;
    let before = requests_when_idle(&mut stock, &concerned, &proxy).await;
    let only = coordinator.begin("own").participant("stock", "3");
    let transaction = with_timeout(only.start()).await.unwrap();
    asked(&mut stock).await.yes().await.unwrap();
    told(&mut stock).await.mark_applied().await.unwrap();
    assert!(finished(&transaction).await.is_committed());
    let bystander_after = requests_when_idle(&mut shipping, &bystander, &unconcerned).await;
    assert_eq!(bystander_after, bystander_before, "others were woken");
    // Read what is asked; read the record and the own node, and vote; read the decision; delete the own node.
    assert_eq!(stable_request_count(&concerned, &proxy).await - before, 6);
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

/// R20: the server deletes lists that are empty, at any time.
#[tokio::test]
async fn fs_r20_lists_that_are_collected_are_made_again() {
    let fixture = fixture("collected").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let told = BOTH.map(|name| serves(participant(&fixture, &client, name), 5));
    for id in 0..5 {
        let transaction = with_timeout(order(&coordinator, &id.to_string()).start())
            .await
            .unwrap();
        assert!(finished(&transaction).await.is_committed());
        client.delete(&fixture.path).with_children().await.unwrap();
    }
    for told in told {
        assert_eq!(with_timeout(told).await.unwrap().len(), 5);
    }
}

/// An operator can end a transaction, or give a participant up.
#[tokio::test]
async fn nodes_that_somebody_deletes_keep_nobody() {
    let fixture = fixture("deleted").await;
    let client = fixture.client().await;
    let coordinator = coordinator(&fixture, &client);
    let mut orders = participant(&fixture, &client, "orders");
    let first = order(&coordinator, "1").timeout(BRIEFLY).start();
    let first = with_timeout(first).await.unwrap();
    let vote = asked(&mut orders).await;
    client
        .delete(format!("{}/transactions/1", fixture.path))
        .with_children()
        .await
        .unwrap();
    vote.yes().await.unwrap();
    let decided = told(&mut orders).await;
    let removed = TransactionDecision::Aborted(AbortReason::NodeDeleted);
    assert_eq!(*decided.decision(), removed);
    decided.mark_applied().await.unwrap();
    let gone = with_timeout(first.decision()).await.unwrap_err();
    assert!(
        matches!(gone.kind(), ErrorKind::TransactionNotFound),
        "{gone}"
    );

    let second = order(&coordinator, "2").timeout(BRIEFLY).start();
    let second = with_timeout(second).await.unwrap();
    asked(&mut orders).await.yes().await.unwrap();
    let list = format!("{}/participants/stock", fixture.path);
    client.delete(list).with_children().await.unwrap();
    let decided = told(&mut orders).await;
    assert!(!decided.decision().is_committed());
    decided.mark_applied().await.unwrap();
    finished(&second).await;
    drop(orders);
    until_empty(&fixture, &client).await;
}

/// R1: a coordinating process that was away too long begins nothing.
#[tokio::test]
async fn fs_r1_a_former_coordinator_begins_nothing() {
    let fixture = fixture("former").await;
    let client = fixture.client().await;
    let [former, present] = [(); 2].map(|()| coordinator(&fixture, &client));
    let first = with_timeout(order(&former, "1").start()).await.unwrap();
    assert!(present.resume("2").await.unwrap().is_none());
    let refused = with_timeout(order(&former, "2").start()).await.unwrap_err();
    assert!(
        matches!(refused.kind(), ErrorKind::NotCoordinator),
        "{refused}"
    );
    let second = with_timeout(order(&present, "2").start()).await.unwrap();
    let told = BOTH.map(|name| serves(participant(&fixture, &client, name), 2));
    // What it has begun before goes on.
    for transaction in [first, second] {
        assert!(finished(&transaction).await.is_committed());
    }
    for told in told {
        with_timeout(told).await.unwrap();
    }
    until_empty(&fixture, &client).await;
}

#[tokio::test]
async fn what_cannot_be_a_transaction_is_refused() {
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
    let twice = order(&coordinator, "1").participant("stock", "");
    refused!(twice.start(), ErrorKind::InvalidArgument(_));
    refused!(order(&coordinator, "a/b").start(), ErrorKind::BadName(_));
    refused!(order(&coordinator, "..").start(), ErrorKind::BadPath(_));
    refused!(coordinator.resume(""), ErrorKind::BadName(_));
    let large = order(&coordinator, "1").participant("third", vec![0; 1 << 20]);
    refused!(large.start(), ErrorKind::TooLarge { .. });
    let transaction = with_timeout(order(&coordinator, "1").start())
        .await
        .unwrap();
    refused!(
        order(&coordinator, "1").start(),
        ErrorKind::TransactionExists
    );

    // Two processes under one name.
    let [mut one, mut other] = ["stock"; 2].map(|name| participant(&fixture, &client, name));
    let (one, other) = (asked(&mut one).await, asked(&mut other).await);
    one.yes().await.unwrap();
    refused!(other.no("none left"), ErrorKind::ConflictingVote);

    client
        .set_data(format!("{}/transactions/1", fixture.path), "mine")
        .await
        .unwrap();
    refused!(transaction.decision(), ErrorKind::InvalidTransaction);
    refused!(coordinator.unfinished(), ErrorKind::InvalidTransaction);
}

/// The longest time there is is no limit, and is written down so that everybody can read it.
#[tokio::test]
async fn a_transaction_may_have_no_time_limit() {
    let fixture = fixture("no-limit").await;
    let client = fixture.client().await;
    let told = BOTH.map(|name| serves(participant(&fixture, &client, name), 1));
    let order = order(&coordinator(&fixture, &client), "1").timeout(Duration::MAX);
    let transaction = with_timeout(order.start()).await.unwrap();
    assert!(finished(&transaction).await.is_committed());
    for told in told {
        with_timeout(told).await.unwrap();
    }
    until_empty(&fixture, &client).await;
}

/// The answer to `finish` is lost, and the id is used again before the connection is back: the later transaction stays.
#[tokio::test]
async fn a_repeated_end_forgets_no_later_transaction() {
    let fixture = fixture("id-again").await;
    let (client, (cut_off, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let former = coordinator(&fixture, &cut_off);
    let mut orders = participant(&fixture, &client, "orders");
    let first = with_timeout(order(&former, "1").start()).await.unwrap();
    asked(&mut orders).await.no("closed").await.unwrap();
    told(&mut orders).await.mark_applied().await.unwrap();
    assert!(!with_timeout(first.decision()).await.unwrap().is_committed());
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let finishing = tokio::spawn(async move { first.finish().await });
    let present = coordinator(&fixture, &client);
    eventually("it is finished", WAIT_TIMEOUT, async || {
        let found = present.resume("1").await.unwrap();
        found.is_none().then_some(())
    })
    .await;
    let second = with_timeout(order(&present, "1").start()).await.unwrap();
    proxy.heal();
    with_timeout(finishing).await.unwrap().unwrap();
    // One of them hears of the end of the first one only now.
    let mut stock = participant(&fixture, &client, "stock");
    let decided = told(&mut stock).await;
    assert!(!decided.decision().is_committed());
    decided.mark_applied().await.unwrap();
    let told = [orders, stock].map(|participant| serves(participant, 1));
    assert!(finished(&second).await.is_committed());
    for told in told {
        with_timeout(told).await.unwrap();
    }
    until_empty(&fixture, &client).await;
}
