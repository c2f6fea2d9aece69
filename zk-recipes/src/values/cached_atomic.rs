//! `CachedAtomicLong` and `CachedAtomicInteger`: numbers that are each given out once, most of them without a request.

use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::atomic_number::{DistributedAtomicInteger, DistributedAtomicLong};
use crate::error::Error;

macro_rules! cached {
    ($(#[$attr:meta])* $name:ident, $shared:ident, $number:ident, $block:ident) => {
        $(#[$attr])*
        #[derive(Clone, Debug)]
        pub struct $name {
            number: $shared,
            block_size: $block,
            /// Those that are not given out yet.
            left: Arc<Mutex<RangeInclusive<$number>>>,
        }

        impl $name {
            /// Takes `block_size` numbers at a time. Nothing is sent.
            #[doc(alias = "cacheFactor")]
            pub fn new(number: &$shared, block_size: $block) -> Self {
                Self {
                    number: number.clone(),
                    block_size,
                    // None.
                    left: Arc::new(Mutex::new(RangeInclusive::new(1, 0))),
                }
            }

            /// The next number.
            ///
            /// # Errors
            ///
            #[doc = concat!("As [`", stringify!($shared), "::add`]. Where the outcome is unknown, a block may be lost; ask again for a number of")]
            /// the next one.
            ///
            /// # Cancellation
            ///
            /// Safe: no number is given out twice. A block may be lost.
            pub async fn next(&self) -> Result<$number, Error> {
                let mut left = self.left.lock().await;
                if let Some(next) = left.next() {
                    return Ok(next);
                }
                let block = $number::from(self.block_size.get());
                let last = self.number.add(block).await?;
                *left = last - (block - 1)..=last;
                Ok(left.next().expect("a block is not empty"))
            }
        }
    };
}

cached! {
    /// Gives out numbers that nobody else gets. It takes them from a [`DistributedAtomicLong`] in blocks, as Curator's `CachedAtomicLong` does.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::num::NonZeroU32;
    ///
    /// use zk_recipes::{CachedAtomicLong, DistributedAtomicLong};
    ///
    /// let orders = DistributedAtomicLong::new(&client, "/shop/orders")?;
    /// let block = NonZeroU32::new(100).expect("not zero");
    /// let (ours, theirs) = (CachedAtomicLong::new(&orders, block), CachedAtomicLong::new(&orders, block));
    /// assert_eq!(ours.next().await?, 1);
    /// assert_eq!(theirs.next().await?, 101);
    /// assert_eq!(ours.next().await?, 2); // no request
    /// # Ok(()) }
    /// ```
    ///
    /// The numbers of one instance grow, those of several are mixed. What is left of a block when the last clone is dropped is never given out. A clone
    /// is the same instance, and any number of tasks may ask.
    CachedAtomicLong, DistributedAtomicLong, i64, NonZeroU32
}

cached! {
    /// A [`CachedAtomicLong`] that takes its numbers from a [`DistributedAtomicInteger`], as Curator's `CachedAtomicInteger` does. New programs have more
    /// numbers with the other one.
    CachedAtomicInteger, DistributedAtomicInteger, i32, NonZeroU16
}
