//! Two replicas, `a` and `b`, against a real PostgreSQL. Triggers hold their writes until a test
//! lets them continue, so no result depends on timing.

mod postgres;

use std::net::SocketAddr;

use axum::routing::MethodRouter;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use zk_server_lite::ZkServer;

use self::postgres::Postgres;
use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Where a slow write stalls.
#[derive(Clone, Copy)]
enum Stall {
    /// As if it were delayed in the network.
    BeforeRowLock,
    /// As if it waited for the disk.
    AfterRowLock,
}

struct Replica {
    client: Client,
    app: App,
    address: SocketAddr,
}

impl Replica {
    async fn send_deposit(&self, amount: u32) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let request = format!(
            "POST /accounts/1/deposits/{amount} HTTP/1.1\r\nhost: bank\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// Waits for the statements that this replica has sent, which run in order.
    async fn flush(&self) {
        self.app.db.batch_execute("SELECT").await.unwrap();
    }
}

async fn read_response(mut stream: TcpStream) -> String {
    let mut response = String::new();
    let read = tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_string(&mut response));
    read.await.unwrap().unwrap();
    response
}

async fn assert_succeeds(request: TcpStream) {
    let response = read_response(request).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Hangs up, and waits until the server has closed the connection without a response.
async fn hang_up(mut request: TcpStream) {
    request.shutdown().await.unwrap();
    assert_eq!(read_response(request).await, "");
}

async fn wait_until<F: Future<Output = bool>>(what: &str, condition: impl Fn() -> F) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(WAIT_TIMEOUT, wait).await;
    waited.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

struct Bank {
    a: Replica,
    b: Replica,
    db: tokio_postgres::Client,
    zookeeper: ZkServer,
    _postgres: Postgres,
}

impl Bank {
    async fn start(handler: MethodRouter<App>, stall: Stall) -> Self {
        let (postgres, zookeeper) = (Postgres::start(), ZkServer::start().await.unwrap());
        let db = postgres.connect("test").await;
        let level = match stall {
            Stall::BeforeRowLock => "STATEMENT",
            Stall::AfterRowLock => "ROW",
        };
        let triggers = format!(
            "INSERT INTO accounts (id, token) VALUES (1, 0);
             CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 PERFORM pg_advisory_xact_lock(hashtext(current_setting('application_name')));
                 RETURN NEW;
             END $$;
             CREATE TRIGGER stall BEFORE UPDATE OF balance ON accounts
                 FOR EACH {level} EXECUTE FUNCTION stall();
             CREATE TRIGGER stall BEFORE UPDATE ON summary
                 FOR EACH {level} EXECUTE FUNCTION stall();

             CREATE TABLE history (number serial, balance bigint);
             CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 INSERT INTO history (balance) VALUES (NEW.balance);
                 RETURN NEW;
             END $$;
             CREATE TRIGGER record AFTER UPDATE OF balance ON accounts
                 FOR EACH ROW EXECUTE FUNCTION record();"
        );
        db.batch_execute(include_str!("../../schema.sql"))
            .await
            .unwrap();
        db.batch_execute(&triggers).await.unwrap();
        let replica = async |name| {
            let client = Client::connect(zookeeper.connect_string()).await.unwrap();
            let app = App::new(&client, postgres.connect(name).await).unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let router = Router::new().route(ROUTE, handler.clone());
            tokio::spawn(axum::serve(listener, router.with_state(app.clone())).into_future());
            Replica {
                client,
                app,
                address,
            }
        };
        Self {
            a: replica("a").await,
            b: replica("b").await,
            db,
            zookeeper,
            _postgres: postgres,
        }
    }

    async fn stall_writes(&self, replica: &str) {
        let lock = "SELECT pg_advisory_lock(hashtext($1))";
        self.db.execute(lock, &[&replica]).await.unwrap();
    }

    async fn resume_writes(&self, replica: &str) {
        let unlock = "SELECT pg_advisory_unlock(hashtext($1))";
        self.db.execute(unlock, &[&replica]).await.unwrap();
    }

    /// Waits until a statement of `replica` is stalled, or waits for a row lock.
    async fn wait_blocked(&self, replica: &str) {
        let blocked = "SELECT FROM pg_stat_activity
                       WHERE application_name = $1 AND wait_event_type = 'Lock'";
        let is_blocked = async || self.db.execute(blocked, &[&replica]).await.unwrap() == 1;
        wait_until("a statement is blocked", is_blocked).await;
    }

    /// Returns every balance that was committed, in order.
    async fn history(&self) -> Vec<i64> {
        let history = self
            .db
            .query("SELECT balance FROM history ORDER BY number", &[]);
        history
            .await
            .unwrap()
            .iter()
            .map(|row| row.get(0))
            .collect()
    }

    async fn total(&self) -> i64 {
        let total = self.db.query_one("SELECT total FROM summary", &[]);
        total.await.unwrap().get(0)
    }

    /// Deposits 10 through `a`, and hangs up during the write.
    async fn hang_up_during_write(&self) {
        self.stall_writes("a").await;
        let request = self.a.send_deposit(10).await;
        self.wait_blocked("a").await;
        hang_up(request).await;
    }
}

/// A handler that only sends the token with its write.
async fn deposit_without_claim(
    State(app): State<App>,
    Path((id, amount)): Path<(i64, u32)>,
) -> Reply {
    let section = async |token: FencingToken| {
        let read = "SELECT balance FROM accounts WHERE id = $1";
        let balance = app.db.query_one(read, &[&id]).await?.get::<_, i64>(0) + i64::from(amount);
        let write = "UPDATE accounts SET balance = $3, token = $2 WHERE id = $1 AND token <= $2";
        let rows = app
            .db
            .execute(write, &[&id, &i64::from(token), &balance])
            .await?;
        anyhow::ensure!(rows == 1, store::STALE);
        Ok(balance)
    };
    let lock = app.locks.key(id.to_string()).unwrap();
    reply(
        lock.with_lock(|guard| section(guard.fencing_token()))
            .await
            .unwrap(),
    )
}

/// A handler whose section is dropped with it, as it would also be if the lock were lost.
async fn deposit_without_task(
    State(app): State<App>,
    Path((id, amount)): Path<(i64, u32)>,
) -> Reply {
    let lock = app.locks.key(id.to_string()).unwrap();
    let section = lock.with_lock(|guard| app.add(id, amount, guard.fencing_token()));
    reply(section.await.unwrap())
}

/// Lets `b` start a deposit of 1 while the abandoned write of `a` is in flight, and then lets the
/// old write continue first. Returns the committed balances.
async fn race_with_abandoned_write(handler: MethodRouter<App>, stall: Stall) -> Vec<i64> {
    let bank = Bank::start(handler, stall).await;
    bank.hang_up_during_write().await;
    bank.stall_writes("b").await;
    let request = bank.b.send_deposit(1).await;
    bank.wait_blocked("b").await;
    bank.resume_writes("a").await;
    bank.a.flush().await;
    bank.resume_writes("b").await;
    assert_succeeds(request).await;
    bank.history().await
}

#[tokio::test]
async fn hang_up_loses_update_if_only_writes_carry_the_token() {
    for stall in [Stall::BeforeRowLock, Stall::AfterRowLock] {
        let history = race_with_abandoned_write(post(deposit_without_claim), stall).await;
        assert_eq!(
            history,
            [10, 1],
            "both commit, and the second undoes the first"
        );
    }
}

#[tokio::test]
async fn claim_rejects_abandoned_write_that_has_not_locked_its_row() {
    let history = race_with_abandoned_write(post(deposit_without_task), Stall::BeforeRowLock);
    assert_eq!(history.await, [1]);
}

#[tokio::test]
async fn claim_waits_for_abandoned_write_that_has_locked_its_row() {
    let history = race_with_abandoned_write(post(deposit_without_task), Stall::AfterRowLock);
    assert_eq!(history.await, [10, 11]);
}

#[tokio::test]
async fn handler_finishes_its_section_after_hang_up() {
    let bank = Bank::start(post(deposit), Stall::BeforeRowLock).await;
    bank.hang_up_during_write().await;
    let request = bank.b.send_deposit(1).await;
    let lock = bank.b.app.locks.key("1").unwrap();
    let is_queued = async || lock.participants().await.unwrap().len() == 2;
    wait_until("b waits for the lock", is_queued).await;
    bank.resume_writes("a").await;
    assert_succeeds(request).await;
    assert_eq!(bank.history().await, [10, 11]);
}

#[tokio::test]
async fn paused_holder_can_neither_write_nor_claim() {
    let bank = Bank::start(post(deposit), Stall::BeforeRowLock).await;
    let App { db, locks } = &bank.a.app;
    let guard = locks.key("1").unwrap().acquire().await.unwrap();
    let token = guard.fencing_token();
    let balance = store::claim_account(db, 1, token).await.unwrap();

    // The holder is paused until its session has expired, and resumes without noticing.
    bank.zookeeper.expire_session(bank.a.client.session_id());
    assert_succeeds(bank.b.send_deposit(1).await).await;
    let write = store::set_balance(db, 1, token, balance + 10).await;
    assert_eq!(write.unwrap_err().to_string(), store::STALE);
    // It could also have been paused before its claim.
    let section = bank.a.app.clone().add(1, 10, token).await;
    assert_eq!(section.unwrap_err().to_string(), store::STALE);
    assert_eq!(bank.history().await, [1]);
}

#[tokio::test]
async fn former_leader_can_neither_finish_its_write_nor_claim() {
    let bank = Bank::start(post(deposit), Stall::BeforeRowLock).await;
    let Bank { a, b, db, .. } = &bank;
    bank.stall_writes("a").await;
    let _old = a.app.clone().run_for_leader(&a.client).unwrap();
    bank.wait_blocked("a").await;
    let recorded = db.query_one("SELECT token FROM fences", &[]).await.unwrap();
    let old_token = FencingToken::try_from(recorded.get::<_, i64>(0)).unwrap();

    assert_succeeds(b.send_deposit(1).await).await;
    a.client.close().await.unwrap();
    let new = b.app.clone().run_for_leader(&b.client).unwrap();
    wait_until("b has written the total", async || bank.total().await == 1).await;
    // Otherwise its next round could hide a stale write.
    new.shutdown().await.unwrap();

    bank.resume_writes("a").await;
    a.flush().await;
    assert_eq!(bank.total().await, 1);
    let claim = store::claim_summary(&a.app.db, old_token).await;
    assert_eq!(claim.unwrap_err().to_string(), store::STALE);
}

#[tokio::test]
async fn failed_job_reports_the_database_error_once() {
    let bank = Bank::start(post(deposit), Stall::BeforeRowLock).await;
    let (db, selector) = (bank.a.app.db, LeaderSelector::new(&bank.a.client, "/job"));
    let job = async move |_| db.batch_execute("SELECT 1 / 0").await;
    let error = selector.unwrap().spawn(job).stopped().await.unwrap_err();
    assert_eq!(
        format!("{:#}", anyhow::Error::new(error)),
        "/job: the job failed: db error: ERROR: division by zero"
    );
}
