//! `CachedAtomicLong` and `CachedAtomicInteger`: generators of unique numbers.
//!
//! A generator reserves numbers in blocks, so most calls do not contact the server.

use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::number::{DistributedAtomicInteger, DistributedAtomicLong};
use crate::operation::Operation;

macro_rules! cached_atomic {
    ($(#[$attr:meta])* $name:ident, $shared:ident, $number:ident, $block:ident) => {
        $(#[$attr])*
        #[derive(Clone, Debug)]
        pub struct $name {
            number: $shared,
            block_size: $block,
            /// The unused numbers in the current block.
            remaining: Arc<Mutex<RangeInclusive<$number>>>,
        }

        impl $name {
            /// Creates a generator backed by the shared counter `number`. The generator reserves
            /// `block_size` numbers at a time.
            ///
            /// Does not contact the server.
            #[doc(alias = "cacheFactor")]
            pub fn new(number: &$shared, block_size: $block) -> Self {
                Self {
                    number: number.clone(),
                    block_size,
                    // Start with an empty range.
                    remaining: Arc::new(Mutex::new(RangeInclusive::new(1, 0))),
                }
            }

            /// Returns the next number, reserving a new block if the current one is used up.
            ///
            /// # Errors
            ///
            #[doc = concat!("Same as [`", stringify!($shared), "::add`].")]
            /// A failed call may skip a block of numbers, and is always safe to retry.
            ///
            /// # Cancellation
            ///
            /// Cancel safe. Dropping the future may skip a block, but never causes a number to be
            /// returned twice.
            pub fn next(&self) -> Operation<'_, $number> {
                let client = self.number.user_client();
                Operation::read(client, self.number.path().as_str(), async {
                    let mut remaining = self.remaining.lock().await;
                    if let Some(next) = remaining.next() {
                        return Ok(next);
                    }
                    let block = $number::from(self.block_size.get());
                    let last = self.number.add(block).await?;
                    *remaining = last - (block - 1)..=last;
                    Ok(remaining.next().expect("the block size is nonzero"))
                })
            }
        }
    };
}

cached_atomic! {
    /// A generator of unique 64-bit numbers.
    ///
    /// Reserves numbers in blocks from a [`DistributedAtomicLong`], like Curator's
    /// `CachedAtomicLong`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::num::NonZeroU32;
    ///
    /// use zk_recipes::atomic::{CachedAtomicLong, DistributedAtomicLong};
    ///
    /// let orders = DistributedAtomicLong::new(&client, "/shop/orders")?;
    /// let block_size = NonZeroU32::new(100).expect("100 is nonzero");
    /// let ours = CachedAtomicLong::new(&orders, block_size);
    /// let theirs = CachedAtomicLong::new(&orders, block_size);
    /// assert_eq!(ours.next().await?, 1);
    /// assert_eq!(theirs.next().await?, 101);
    /// assert_eq!(ours.next().await?, 2); // served from the cached block
    /// # Ok(()) }
    /// ```
    ///
    /// Each generator returns increasing numbers, but numbers are not ordered across generators.
    /// Clones share the same block and can be used from any number of tasks. Any numbers left in
    /// the block when the last clone is dropped are never used.
    CachedAtomicLong, DistributedAtomicLong, i64, NonZeroU32
}

cached_atomic! {
    /// A generator of unique 32-bit numbers.
    ///
    /// Reserves numbers in blocks from a [`DistributedAtomicInteger`], like Curator's
    /// `CachedAtomicInteger`. New programs should prefer [`CachedAtomicLong`], which works the same
    /// way and has a larger range.
    CachedAtomicInteger, DistributedAtomicInteger, i32, NonZeroU16
}
