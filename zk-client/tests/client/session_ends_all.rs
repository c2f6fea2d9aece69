//! Whatever is under way ends with the session that it belongs to, and with the client, however these end: every public
//! future and stream of this crate, with an error or an item that says so.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::support::through;
use testkit::fake::FakeServer;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{
    Client, ClientBuilder, CreateMode, Error, ErrorKind, EventKind, ExpiryPolicy, WatcherType,
};

/// For what ends with the session, or after a third of its timeout.
const PATIENCE: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(2);

type Call = Pin<Box<dyn Future<Output = Error> + Send>>;

/// Every request that a client can be asked for, under way; what a success is worth here nobody asks.
fn calls(client: &Client) -> Vec<(&'static str, Call)> {
    let mut calls: Vec<(&'static str, Call)> = Vec::new();
    macro_rules! call {
        ($name:literal, |$client:ident| $call:expr) => {{
            let $client = client.clone();
            let call = async move {
                match $call.await {
                    Ok(_) => panic!("{}: nobody has answered it", $name),
                    Err(error) => Error::from(error),
                }
            };
            calls.push(($name, Box::pin(call)));
        }};
    }
    call!("exists", |c| c.exists("/a").send());
    call!("exists, watched", |c| c.exists("/a").watch().send());
    call!("getData", |c| c.get_data("/a").send());
    call!("getData, watched", |c| c.get_data("/a").watch().send());
    call!("getChildren", |c| c.get_children("/a").send());
    call!("getChildren, watched", |c| c
        .get_children("/a")
        .watch()
        .send());
    call!("getACL", |c| c.get_acl("/a").send());
    call!("setACL", |c| c
        .set_acl("/a", vec![zk_client::Acl::open_unsafe()])
        .send());
    call!("setData", |c| c.set_data("/a", "").send());
    call!("setData, idempotent", |c| c
        .set_data("/a", "")
        .idempotent()
        .send());
    call!("create", |c| c.create("/a", "").send());
    call!("create, with parents", |c| c
        .create("/a/b/c", "")
        .with_parents()
        .send());
    call!("create, protected", |c| c
        .create("/a/n-", "")
        .mode(CreateMode::EphemeralSequential)
        .protected()
        .send());
    call!("create, idempotent", |c| c
        .create("/a", "")
        .idempotent()
        .send());
    call!("delete", |c| c.delete("/a").send());
    call!("delete, idempotent", |c| c.delete("/a").idempotent().send());
    call!("delete, guaranteed", |c| c.delete("/a").guaranteed().send());
    call!("delete, recursive", |c| c
        .delete("/a")
        .with_children()
        .send());
    call!("delete, recursive and guaranteed", |c| c
        .delete("/a")
        .with_children()
        .guaranteed()
        .send());
    call!("multi", |c| {
        let mut multi = c.multi();
        multi.check("/a");
        multi.commit()
    });
    call!("multiRead", |c| {
        let mut reads = c.multi_read();
        reads.get_data("/a");
        reads.commit()
    });
    call!("addWatch", |c| c.watch("/a"));
    call!("sync", |c| c.sync("/a"));
    call!("getEphemerals", |c| c.get_ephemerals("/"));
    call!("getAllChildrenNumber", |c| c.get_all_children_number("/"));
    call!("whoAmI", |c| c.who_am_i());
    call!("getConfig", |c| c.get_config());
    call!("reconfig", |c| c.reconfig().leaving("1").send());
    call!("checkWatches", |c| c.check_watches("/a", WatcherType::Any));
    call!("ensure_namespace", |c| {
        let c = c.with_namespace("/n").unwrap();
        async move { c.ensure_namespace().await }
    });
    calls
}

/// As the calls of a view that repeats them for ever, with a closure of the user's.
fn run(client: &Client) -> (&'static str, Call) {
    let client = client.clone();
    let run = async move {
        let retry = Retry::new(RetryForever::new(Duration::from_millis(5)));
        let ended = retry.run(|| client.exists("/a").send()).await;
        ended.expect_err("nobody has answered it")
    };
    ("Retry::run", Box::pin(run))
}

/// What goes on for as long as the session or the client does.
struct Followers {
    tasks: JoinSet<()>,
}

impl Followers {
    /// One of each, of a session that a server has taken.
    async fn begin(client: &Client) -> Self {
        let mut tasks = JoinSet::new();
        let (_, once) = client.exists("/w").watch().await.unwrap();
        let mut stream = client.watch("/w").await.unwrap();
        tasks.spawn(async move { assert_eq!(once.await.kind, EventKind::Closed) });
        tasks.spawn(async move {
            while let Some(event) = stream.next().await {
                if event.kind == EventKind::Closed {
                    assert_eq!(stream.next().await, None);
                    return;
                }
            }
            panic!("a stream says that it ends");
        });
        Self { tasks }
    }

    /// What ends with the client only.
    fn of_the_client(&mut self, client: &Client) {
        let mut states = client.state_changes();
        self.tasks
            .spawn(async move { while states.next().await.is_some() {} });
    }

    async fn end(mut self) {
        let all = async {
            while let Some(ended) = self.tasks.join_next().await {
                ended.unwrap()
            }
        };
        tokio::time::timeout(PATIENCE, all)
            .await
            .expect("a watch or a stream goes on without its session");
    }
}

/// Calls that have been sent, as far as they can be.
struct UnderWay(Vec<(&'static str, tokio::task::JoinHandle<Error>)>);

impl UnderWay {
    fn once(client: &Client) -> Self {
        Self::begin(calls(client))
    }

    /// Each is repeated for as long as it may be.
    fn repeated(client: &Client) -> Self {
        let retry = Retry::new(RetryForever::new(Duration::from_millis(5)));
        let mut calls = calls(&client.with_retry(retry));
        calls.push(run(client));
        Self::begin(calls)
    }

    fn begin(calls: Vec<(&'static str, Call)>) -> Self {
        let begun = calls.into_iter().map(|(name, mut call)| {
            let polled = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_pending(), "{name}");
            (name, tokio::spawn(call))
        });
        Self(begun.collect())
    }

    async fn end(self, how: &str, says_so: impl Fn(&ErrorKind) -> bool) {
        for (name, call) in self.0 {
            let ended = tokio::time::timeout(PATIENCE, call).await;
            let error = ended
                .unwrap_or_else(|_| panic!("{how}: {name} goes on"))
                .unwrap();
            assert!(says_so(error.kind()), "{how}: {name}: {error}");
        }
    }
}

/// The ways in which nobody answers.
const SILENCES: [&str; 2] = ["no connection", "a server that answers pings only"];

fn silence(fake: &FakeServer, silence: &str) {
    if silence == SILENCES[0] {
        fake.set_accepting(false);
        fake.disconnect_all();
    } else {
        fake.pings_only(true);
    }
}

/// Waits for ever, where that is up to it.
fn patient(fake: &FakeServer) -> ClientBuilder {
    through(fake.proxy())
        .session_timeout(TIMEOUT)
        .connection_timeout(Duration::MAX)
}

async fn silenced(fake: &FakeServer, client: &Client, how: &str) {
    silence(fake, how);
    if how == SILENCES[0] {
        crate::support::disconnected(client).await;
    }
}

#[tokio::test(start_paused = true)]
async fn everything_ends_when_the_client_is_closed() {
    for how in SILENCES {
        let fake = FakeServer::start().await;
        let client = patient(&fake).connect().await.unwrap();
        let mut followers = Followers::begin(&client).await;
        followers.of_the_client(&client);
        silenced(&fake, &client, how).await;
        let once = UnderWay::once(&client);
        let repeated = UnderWay::repeated(&client);
        let adding = client.clone();
        let adding = tokio::spawn(async move { adding.add_auth("digest", "a:b").await });
        // All of them are polled by now, and all are answered.
        tokio::task::yield_now().await;
        let closing = tokio::time::timeout(PATIENCE, client.close()).await;
        closing.expect("a close ends").unwrap_err();
        let closed = |kind: &ErrorKind| matches!(kind, ErrorKind::Closed);
        once.end(how, closed).await;
        repeated.end(how, closed).await;
        let added = tokio::time::timeout(PATIENCE, adding).await.unwrap();
        assert!(closed(added.unwrap().unwrap_err().kind()));
        followers.end().await;
    }
}

#[test]
fn everything_ends_when_the_clients_runtime_is_gone() {
    let new = || Builder::new_current_thread().enable_all().build().unwrap();
    let servers = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    for how in SILENCES {
        let (clients, callers): (Runtime, Runtime) = (new(), new());
        let fake = servers.block_on(FakeServer::start());
        let client = clients.block_on(patient(&fake).connect()).unwrap();
        let (once, repeated, followers) = clients.block_on(async {
            let (_, watch) = client.exists("/w").watch().await.unwrap();
            silenced(&fake, &client, how).await;
            let under_way = callers.spawn_elsewhere(|| {
                let mut followers = Followers {
                    tasks: JoinSet::new(),
                };
                followers.of_the_client(&client);
                let watched = async move { assert_eq!(watch.await.kind, EventKind::Closed) };
                followers.tasks.spawn(watched);
                let (once, repeated) = (UnderWay::once(&client), UnderWay::repeated(&client));
                (once, repeated, followers)
            });
            // The session's task takes them, and sends them if it can.
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            under_way
        });
        drop(clients);
        let closed = |kind: &ErrorKind| matches!(kind, ErrorKind::Closed);
        callers.block_on(async {
            once.end(how, closed).await;
            repeated.end(how, closed).await;
            followers.end().await;
            client.close().await.unwrap_err();
        });
    }
}

/// Enters a runtime to spawn there, without driving it.
trait Elsewhere {
    fn spawn_elsewhere<T>(&self, spawn: impl FnOnce() -> T) -> T;
}

impl Elsewhere for Runtime {
    fn spawn_elsewhere<T>(&self, spawn: impl FnOnce() -> T) -> T {
        let _entered = self.enter();
        spawn()
    }
}

#[tokio::test(start_paused = true)]
async fn what_belongs_to_a_session_ends_with_it() {
    for how in SILENCES {
        for told_by in ["a server", "the clock"] {
            if (how, told_by) == (SILENCES[1], "the clock") {
                // A server that answers pings keeps the session.
                continue;
            }
            let what = format!("{how}, the end told by {told_by}");
            let fake = FakeServer::start().await;
            let client = patient(&fake);
            // A client that goes on with another session repeats what it is told to repeat: that ends with the client.
            let last = client
                .on_expiry(ExpiryPolicy::Close)
                .connect()
                .await
                .unwrap();
            let client = patient(&fake).connect().await.unwrap();
            let mut followers = Followers::begin(&last).await;
            followers.of_the_client(&last);
            let of_the_session = Followers::begin(&client).await;
            silenced(&fake, &client, how).await;
            silenced(&fake, &last, how).await;
            let once = UnderWay::once(&client.with_session(client.session_id()));
            let once_last = UnderWay::once(&last);
            let repeated_last = UnderWay::repeated(&last);
            let adding = last.clone();
            let adding = tokio::spawn(async move { adding.add_auth("digest", "a:b").await });
            tokio::task::yield_now().await;
            if told_by == "a server" {
                fake.expire_all();
                fake.set_accepting(true);
            }
            // What was on its way is lost with its connection, before anybody knows of the session.
            let over = |kind: &ErrorKind| {
                matches!(kind, ErrorKind::SessionExpired | ErrorKind::ConnectionLost)
            };
            once.end(&what, over).await;
            once_last.end(&what, over).await;
            repeated_last.end(&what, over).await;
            let added = tokio::time::timeout(PATIENCE, adding).await.unwrap();
            assert!(over(added.unwrap().unwrap_err().kind()));
            followers.end().await;
            of_the_session.end().await;
            last.close().await.unwrap();
        }
    }
}

/// More than wait in line, and on the wire only one.
#[tokio::test(start_paused = true)]
async fn those_who_wait_for_room_are_told_as_well() {
    for closed in [true, false] {
        let fake = FakeServer::start().await;
        let client = patient(&fake).max_in_flight(1).connect().await.unwrap();
        silenced(&fake, &client, SILENCES[0]).await;
        let calls = (0..1_100).map(|_| {
            let client = client.with_session(client.session_id());
            let call = async move { client.create("/a", "").send().await.unwrap_err() };
            let call: Call = Box::pin(call);
            ("create", call)
        });
        let calls = UnderWay::begin(calls.collect());
        if closed {
            client.close().await.unwrap_err();
        }
        // The end of the session, by the clock, or what came before them in the line.
        let ended = |kind: &ErrorKind| match kind {
            ErrorKind::Closed => closed,
            ErrorKind::SessionExpired | ErrorKind::ConnectionLost => !closed,
            _ => false,
        };
        calls.end("a full line", ended).await;
    }
}
