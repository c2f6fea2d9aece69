//! Requests and replies that are too long fail alone, and the connection stays.

use testkit::options::Options;
use tests::session_fixture::retrying;
use tests::target::Target;
use zk_client::{Client, ClientBuilder, CreateMode, Error, ErrorKind, Outcome, SessionState};

/// What servers take by default.
const MAX_REQUEST: usize = 0xf_ffff;
/// What a setData of `/a` has besides its data: header, path, length, version.
const SET_A: usize = 8 + 4 + 2 + 4 + 4;

fn builder(target: &Target) -> ClientBuilder {
    Client::builder(target.addr().to_string()).expect("an address is a host")
}

/// How often `client` lost its connection since `states` was asked for.
async fn losses(client: &Client, mut states: zk_client::StateChanges) -> usize {
    client.close().await.expect("the server confirms it");
    let mut losses = 0;
    while let Some(state) = states.next().await {
        losses += usize::from(matches!(state, SessionState::Suspended { .. }));
    }
    losses
}

fn request_too_long(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::RequestTooLarge { limit, .. } if *limit == MAX_REQUEST)
        && error.outcome() == Outcome::NotDone
}

#[tokio::test]
async fn a_request_over_the_limit_of_servers_disturbs_nobody() {
    let target = Target::start_async(Options::default()).await.unwrap();
    let client = builder(&target).connect().await.unwrap();
    let states = client.state_changes();
    client.create("/a", "").await.unwrap();
    let lock = client.create("/lock", "").mode(CreateMode::Ephemeral);
    lock.await.unwrap();

    // The longest that fits is written and read back.
    let longest = vec![b'x'; MAX_REQUEST - SET_A];
    client.set_data("/a", longest.clone()).await.unwrap();
    assert_eq!(client.get_data("/a").await.unwrap().data, longest);

    let longer = vec![b'x'; MAX_REQUEST - SET_A + 1];
    let patient = retrying(&client);
    let error = patient.set_data("/a", longer.clone()).await.unwrap_err();
    assert!(request_too_long(&error), "{error}");
    let error = patient.create("/b", longer.clone()).protected().await;
    assert!(request_too_long(&error.unwrap_err()));
    let mut multi = patient.multi();
    for number in 0..3 {
        multi.create(format!("/m{number}"), vec![b'x'; MAX_REQUEST / 3]);
    }
    let error = multi.commit().await.unwrap_err();
    assert!(request_too_long(error.error()), "{error}");
    let mut reads = patient.multi_read();
    for _ in 0..MAX_REQUEST / 1000 {
        reads.get_data(format!("/{}", "p".repeat(1000)));
    }
    let error = reads.commit().await.unwrap_err();
    assert!(request_too_long(&error), "{error}");
    let error = client.add_auth("digest", longer).await.unwrap_err();
    assert!(request_too_long(&error), "{error}");

    assert!(client.exists("/lock").await.unwrap().is_some());
    assert_eq!(losses(&client, states).await, 0);
}

#[tokio::test]
async fn an_answer_over_the_clients_limit_fails_alone() {
    let target = Target::start_async(Options::default()).await.unwrap();
    // Two megabytes of names, written in several transactions.
    let writer = builder(&target).connect().await.unwrap();
    writer.create("/many", "").await.unwrap();
    let name = |number: usize| format!("/many/{number:0>200}");
    for first in (0..10_000).step_by(2_000) {
        let mut multi = writer.multi();
        for number in first..first + 2_000 {
            multi.create(name(number), "");
        }
        multi.commit().await.unwrap();
    }
    // By default they are read.
    assert_eq!(
        writer.get_children("/many").await.unwrap().names.len(),
        10_000
    );

    // As much as Java's client takes.
    let narrow = builder(&target).max_reply_bytes(MAX_REQUEST);
    let narrow = narrow.connect().await.unwrap();
    // All of them are there, also at another member than the writer's.
    narrow.sync("/many").await.unwrap();
    let states = narrow.state_changes();
    let patient = retrying(&narrow);
    let (listed, watched, read) = tokio::join!(
        patient.get_children("/many").send(),
        patient.get_children("/many").watch().send(),
        patient.get_data("/many").send(),
    );
    for error in [listed.unwrap_err(), watched.unwrap_err()] {
        assert!(
            matches!(error.kind(), ErrorKind::ReplyTooLarge { bytes, .. } if *bytes > 2_000_000),
            "{error}"
        );
    }
    read.unwrap();
    let left = narrow.check_watches("/many", zk_client::WatcherType::Children);
    assert!(!left.await.unwrap(), "an error leaves no watch");
    assert_eq!(losses(&narrow, states).await, 0);
}

#[tokio::test]
async fn a_server_that_takes_less_is_named_as_the_likely_reason() {
    let options = Options::default().set("jute.maxbuffer", 100_000);
    let target = Target::start_async(options).await.unwrap();
    let client = builder(&target).connect().await.unwrap();
    client.create("/a", "").await.unwrap();
    let data = vec![b'x'; 200_000];
    let error = client.set_data("/a", data.clone()).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ConnectionLost), "{error}");
    let told = error.to_string();
    assert!(
        told.contains("set_data of 200022 bytes") && told.contains("jute.maxbuffer"),
        "{told}"
    );
    // Told of it, the client refuses by itself.
    let told = builder(&target).max_request_bytes(100_000);
    let told = told.connect().await.unwrap();
    let states = told.state_changes();
    let error = told.set_data("/a", data).await.unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::RequestTooLarge { limit: 100_000, .. }
        ),
        "{error}"
    );
    // What is split by itself is split to fit: a subtree whose paths are longer together than one request may be.
    let top = format!("/{}", "t".repeat(20_000));
    told.create(&top, "").await.unwrap();
    for number in 0..20 {
        told.create(format!("{top}/{number}"), "").await.unwrap();
    }
    told.delete(&top).with_children().await.unwrap();
    assert_eq!(losses(&told, states).await, 0);
}
