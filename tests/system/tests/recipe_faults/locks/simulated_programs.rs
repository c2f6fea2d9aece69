//! Generates deadlock-free lock programs, and checks that their results do not depend on how long
//! their work takes.
//!
//! A program cannot deadlock, because it takes locks in ascending order and reenters only the one
//! that it took last.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt as _, stream};
use testkit::sync::Mutex;
use tests::recipe_fixture::LONG_SESSION;
use tests::server::TestServer;
use tokio::time::{sleep, timeout};
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex, KeyedMutex,
};
use zk_recipes::{Error, InterProcessMutex};

const LOCKS: usize = 5;
/// The lock that is not reentrant.
const SEMAPHORE: usize = 2;
/// The two locks that have a handle.
const MUTEX: usize = 0;
const KEYED: usize = 4;

#[derive(Clone, Debug)]
enum Program {
    Sequence(Vec<Self>),
    Join(Vec<Self>),
    /// Polls the programs from a loop whose body also works.
    Buffered(Vec<Self>),
    /// Takes a lock, increments its counter, and runs the nested program.
    Lock(usize, Style, Box<Self>),
}

#[derive(Clone, Copy, Debug)]
enum Style {
    WithLock,
    Run,
    Spawn,
    /// Spawns a task that opts in to reentry.
    SpawnAndRun,
    /// Acquires twice through a handle, and runs the section under its guard.
    Counted,
    Hold,
    /// Moves the guard to a task from `tokio::spawn`.
    Move,
}

/// Returns a program that takes no lock below `first`.
fn generate(rng: &mut Rng, depth: u32, first: usize) -> Program {
    use Style::{Counted, Hold, Move, Run, Spawn, SpawnAndRun, WithLock};
    if depth == 0 || first == LOCKS {
        return Program::Sequence(Vec::new());
    }
    let shape = rng.usize(..3);
    let parts = (0..rng.u32(1..=3)).map(|_| {
        let lock = rng.usize(first..LOCKS).min(rng.usize(first..LOCKS));
        let style = match [WithLock, Run, Spawn, SpawnAndRun, Counted, Hold, Move][rng.usize(..7)] {
            Counted if lock != MUTEX && lock != KEYED => WithLock,
            style => style,
        };
        let can_reenter = matches!(style, WithLock | Run | SpawnAndRun | Counted);
        let first = lock + usize::from(!can_reenter || lock == SEMAPHORE);
        let body = generate(rng, depth - 1, first);
        Program::Lock(lock, style, Box::new(body))
    });
    [Program::Sequence, Program::Join, Program::Buffered][shape](parts.collect())
}

impl Program {
    fn increments(&self, counter: usize) -> u32 {
        match self {
            Self::Sequence(parts) | Self::Join(parts) | Self::Buffered(parts) => {
                parts.iter().map(|part| part.increments(counter)).sum()
            }
            Self::Lock(lock, _, body) => u32::from(*lock == counter) + body.increments(counter),
        }
    }
}

struct Interpreter {
    locks: [InterProcessMultiLock; LOCKS],
    mutex: InterProcessMutex,
    keyed: InterProcessMutex,
    counters: Mutex<[u32; LOCKS]>,
    work: Duration,
}

impl Interpreter {
    fn run(self: Arc<Self>, program: Program) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move {
            let run = |part| Arc::clone(&self).run(part);
            match program {
                Program::Sequence(parts) => {
                    for part in parts {
                        run(part).await?;
                    }
                }
                Program::Join(parts) => drop(try_join_all(parts.into_iter().map(run)).await?),
                Program::Buffered(parts) => {
                    let mut results = stream::iter(parts).map(run).buffer_unordered(2);
                    while let Some(result) = results.next().await {
                        result?;
                        sleep(self.work).await;
                    }
                }
                Program::Lock(lock, style, body) => self.lock(lock, style, *body).await?,
            }
            Ok(())
        })
    }

    async fn lock(self: Arc<Self>, index: usize, style: Style, body: Program) -> Result<(), Error> {
        let lock = self.locks[index].clone();
        let mut handle = match index {
            MUTEX => self.mutex.handle(),
            _ => self.keyed.handle(),
        };
        let section = async move {
            let value = self.counters.lock()[index];
            sleep(self.work).await;
            self.counters.lock()[index] = value + 1;
            self.run(body).await
        };
        match style {
            Style::WithLock => lock.with_lock(|_| section).await?,
            Style::Run => lock.acquire().await?.run(section).await?,
            Style::Spawn => lock.acquire().await?.spawn(section).await?,
            Style::SpawnAndRun => {
                let guard = lock.acquire().await?;
                let opt_in = guard.clone();
                guard
                    .spawn(async move { opt_in.run(section).await? })
                    .await?
            }
            Style::Counted => {
                let mut outer = handle.acquire().await?;
                let inner = outer.acquire().await?;
                inner.guard().run(section).await??;
                inner.release().await?;
                outer.release().await
            }
            Style::Hold | Style::Move => {
                let guard = lock.acquire().await?;
                let hold = async move { section.await.and(guard.release().await) };
                match style {
                    Style::Hold => hold.await,
                    _ => tokio::spawn(hold).await.unwrap(),
                }
            }
        }
    }
}

/// Runs `program` on a new server, and returns its counters, or `None` if it hangs.
async fn execute(program: Program, work: Duration) -> Result<Option<[u32; LOCKS]>, Error> {
    let server = TestServer::simulated(LONG_SESSION / 2);
    let client = server.client(LONG_SESSION * 10).await;
    let mutex = |path| InterProcessMutex::new(&client, path);
    let read_write = InterProcessReadWriteLock::new(&client, "/write")?;
    let keyed = KeyedMutex::new(&client, "/keyed")?.key("key")?;
    // A multi-lock gives every kind of lock the same type.
    let multi = InterProcessMultiLock::builder;
    let locks = [
        multi().lock(&mutex("/mutex")?),
        multi().lock(&mutex("/a")?).lock(&mutex("/b")?),
        multi().lock(&InterProcessSemaphoreMutex::new(&client, "/semaphore")?),
        multi().lock(read_write.write_lock()),
        multi().lock(&keyed),
    ];
    let interpreter = Arc::new(Interpreter {
        locks: locks.map(|lock| lock.build().unwrap()),
        mutex: mutex("/mutex")?,
        keyed,
        counters: Mutex::default(),
        work,
    });
    // A program has at most 39 sections, and as many loop bodies.
    let run = Arc::clone(&interpreter).run(program);
    let finished = timeout(work * 78 + LONG_SESSION, run).await.ok();
    Ok(finished.transpose()?.map(|()| *interpreter.counters.lock()))
}

#[test]
fn results_do_not_depend_on_the_duration_of_work() {
    let mut rng = Rng::with_seed(testkit::seed());
    for _ in 0..testkit::scaled(3, 200) {
        let program = generate(&mut rng, 3, 0);
        let expected = std::array::from_fn(|counter| program.increments(counter));
        for work in [Duration::from_millis(1), Duration::from_secs(600)] {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().start_paused(true).build().unwrap();
            let result = runtime.block_on(execute(program.clone(), work));
            let result = result.map_err(|error| error.to_string());
            assert_eq!(result, Ok(Some(expected)), "{work:?}: {program:?}");
        }
    }
}
