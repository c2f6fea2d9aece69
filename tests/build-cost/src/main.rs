//! A service that uses a mutex, a selector, a queue and a barrier. The `measure` script builds it.

use std::hint::black_box;
use std::num::ParseIntError;

use zk_client::Client;
use zk_recipes::format::Format;
use zk_recipes::{DistributedBarrier, DistributedQueue, Error, InterProcessMutex, LeaderSelector};

/// An item type for each `N`.
struct Order<const N: u8>(u32);

#[derive(Clone)]
struct Decimal;

impl<const N: u8> Format<Order<N>> for Decimal {
    type Error = ParseIntError;

    fn serialize(&self, order: &Order<N>) -> Result<Vec<u8>, ParseIntError> {
        Ok(order.0.to_string().into())
    }

    fn deserialize(&self, data: &[u8]) -> Result<Order<N>, ParseIntError> {
        String::from_utf8_lossy(data).parse().map(Order)
    }
}

async fn process_orders<const N: u8>(client: &Client) -> Result<(), Error> {
    let orders = DistributedQueue::new(client, "/orders")?.with_format::<Order<N>>(Decimal);
    orders.put(&Order(17)).await?;
    let mut consumer = orders.consume();
    while let Some(order) = consumer.next().await {
        let order = order?;
        order.run(work(order.item().0)).await?;
        order.ack().await?;
    }
    Ok(())
}

async fn work(input: u32) {
    black_box(input);
}

/// Repeats `$call` ten times if `$feature` is enabled, as if in ten different functions.
macro_rules! ten_times {
    ($feature:literal, $n:ident => $call:expr) => {
        ten_times!($feature, $n => $call; 1 2 3 4 5 6 7 8 9 10);
    };
    ($feature:literal, $n:ident => $call:expr; $($value:literal)*) => {$(
        #[cfg(feature = $feature)]
        {
            const $n: u8 = $value;
            $call.await?;
        }
    )*};
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect("127.0.0.1:2181").await?;
    DistributedBarrier::new(&client, "/start")?.wait().await?;

    let mutex = InterProcessMutex::new(&client, "/lock")?;
    mutex.with_lock(async |_| work(0).await).await?;
    ten_times!("with-lock", N => mutex.with_lock(async |_| _ = black_box(N)));

    let guard = mutex.acquire().await?;
    guard.run(work(0)).await?;
    guard.spawn(work(0)).await?;
    ten_times!("direct", N => async { Ok::<_, Error>(_ = black_box(N)) });
    ten_times!("run", N => guard.run(async { _ = black_box(N) }));
    ten_times!("spawn", N => guard.spawn(async { _ = black_box(N) }));
    guard.release().await?;

    let selector = LeaderSelector::new(&client, "/leader")?;
    selector.run(async |_| client.sync("/").await).await??;
    ten_times!("selector-run", N => async {
        let job = async |_| Ok::<_, zk_client::Error>(_ = black_box(N));
        selector.run(job).await.map(drop)
    });

    process_orders::<0>(&client).await?;
    ten_times!("item-type", N => process_orders::<N>(&client));
    Ok(client.close().await?)
}
