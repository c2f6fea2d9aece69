//! Under a missing chroot, a recipe's one-shot calls fail instead of finding an empty state.

use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::{assert_message, create, fails, ok};
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::inspect::Contenders;
use zk_recipes::jobs::JobStatus;
use zk_recipes::leader::LeaderObserver;
use zk_recipes::nodes::Group;
use zk_recipes::partitions::GroupStatus;
use zk_recipes::queues::{DistributedIdQueue, SimpleDistributedQueue};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error, InterProcessMutex};

const PATH: &str = "/recipe";

#[tokio::test]
async fn reads_fail_until_the_chroot_exists_and_then_do_not_check_it_again() -> Result<(), Error> {
    let fixture = RecipeFixture::real("missing-chroot").await;
    let proxy = fixture.server.proxy();
    let hosts = format!("{}{}", proxy.addr(), fixture.path);
    let client = Client::builder(hosts)?.start()?;
    let queue = queue_at(&client, PATH);
    let counter = DistributedAtomicLong::new(&client, PATH)?;
    let discovery = ServiceDiscovery::new(&client, PATH)?;
    let errors = [
        fails(queue.len()).await,
        fails(queue.is_empty()).await,
        fails(queue.peek()).await,
        fails(SimpleDistributedQueue::new(&client, PATH)?.poll()).await,
        fails(DistributedIdQueue::new(&client, PATH)?.remove("id")).await,
        fails(counter.get()).await,
        fails(counter.compare_and_set(1, 2)).await,
        fails(DistributedAtomicValue::new(&client, PATH)?.delete()).await,
        fails(TypedNode::<u8>::new(&client, PATH)?.get()).await,
        fails(Configuration::<Option<u8>>::start(&client, PATH)?.fetch_latest()).await,
        fails(DistributedBarrier::new(&client, PATH)?.remove()).await,
        fails(DistributedDoubleBarrier::new(&client, PATH, 1)?.participants()).await,
        fails(InterProcessMutex::new(&client, PATH)?.participants()).await,
        fails(LeaderObserver::new(&client, PATH)?.leader()).await,
        fails(Group::new(&client, PATH)?.members()).await,
        fails(discovery.names()).await,
        fails(discovery.instances("web")).await,
        fails(discovery.instance("web", "1")).await,
        fails(Contenders::read(&client, PATH)).await,
        fails(JobStatus::read(&client, PATH)).await,
        fails(GroupStatus::read(&client, PATH)).await,
    ];
    for error in errors {
        assert_message(&error, &format!("chroot {} does not exist", fixture.path));
        assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    }

    create(&fixture.client().await, &fixture.path, "").await;
    assert_eq!(ok(counter.get()).await, 0);
    proxy.clear_requests();
    assert_eq!(ok(counter.get()).await, 0);
    assert_eq!(proxy.request_count(OpCode::EXISTS), 0);
    Ok(())
}
