//! `DistributedAtomicLong` and `DistributedAtomicInteger`: atomic counters shared between clients.
//!
//! The encoding matches Curator's: a 64-bit or 32-bit signed integer in big-endian byte order. A
//! missing or empty node counts as zero, and trailing bytes are ignored.

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use super::value::DistributedAtomicValue;
use crate::error::{Error, ErrorKind, ValueError};
use crate::locks::InterProcessMutex;
use crate::operation::Operation;
use crate::znode::keeper::{Children, Encoding};

macro_rules! atomic_number {
    ($(#[$attr:meta])* $name:ident, $number:ident) => {
        $(#[$attr])*
        #[derive(Clone, Debug)]
        pub struct $name {
            value: DistributedAtomicValue,
        }

        impl $name {
            /// Creates a handle to the counter at `path` without contacting the server.
            ///
            /// # Errors
            ///
            /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
            pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
                let path = path.into_path();
                DistributedAtomicValue::at(client, &path, Children::Markers, Encoding::NeverEmpty)
                    .map(|value| Self { value })
            }

            /// Sets a lock that updates fall back to after repeated conflicts.
            ///
            /// See [`DistributedAtomicValue::promote_to`] for details.
            #[doc(alias = "PromotedToLock")]
            #[must_use]
            pub fn promote_to(self, lock: &InterProcessMutex) -> Self {
                Self {
                    value: self.value.promote_to(lock),
                }
            }

            /// Returns the path of the counter's node.
            pub fn path(&self) -> ZPath<'_> {
                self.value.path()
            }

            /// Reads the current value, or returns zero if the node does not exist.
            ///
            /// The result [may be stale](crate#stale-reads).
            ///
            /// # Errors
            ///
            /// * [`InvalidCounter`](crate::error::ValueError::InvalidCounter) if the node's data is
            ///   too short to be a counter.
            /// * [`Closed`](ErrorKind::Closed) if the client is closed.
            /// * [`Request`](ErrorKind::Request) if the request fails.
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            pub fn get(&self) -> Operation<'_, $number> {
                self.value.get().and_then(|data| self.decode(data.as_deref()))
            }

            fn decode(&self, data: Option<&[u8]>) -> Result<$number, Error> {
                let data = data.unwrap_or_default();
                match data.first_chunk() {
                    Some(number) => Ok($number::from_be_bytes(*number)),
                    None if data.is_empty() => Ok(0),
                    None => {
                        let bytes = data.len();
                        let needed = size_of::<$number>();
                        let kind = ErrorKind::Value(ValueError::InvalidCounter { bytes, needed });
                        Err(Error::new(self.path().as_str(), kind))
                    }
                }
            }

            /// Atomically adds `delta` and returns the new value.
            ///
            /// Pass a negative `delta` to subtract.
            ///
            /// # Errors
            ///
            /// * [`OutOfRange`](crate::error::ValueError::OutOfRange) if the result would overflow.
            ///   The counter is unchanged.
            /// * [`InvalidCounter`](crate::error::ValueError::InvalidCounter) if the node's data is
            ///   too short to be a counter. The node is unchanged.
            /// * [`VersionWrapped`](crate::error::ValueError::VersionWrapped) if the node's version
            ///   has wrapped to -1, which happens once every 2^32 writes.
            /// * [`Closed`](ErrorKind::Closed) if the client is closed.
            /// * [`Request`](ErrorKind::Request) if a request fails. The error's
            ///   [outcome](DistributedAtomicValue#lost-replies) indicates whether the update may
            ///   have been applied.
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, `delta` may or may not have been added.
            #[doc(alias("subtract", "AtomicValue", "postValue"))]
            pub fn add(&self, delta: $number) -> Operation<'_, $number> {
                let kind = ErrorKind::Value(ValueError::OutOfRange);
                let sum = self.update(move |current| match current.checked_add(delta) {
                    None => Err(Error::new(self.path().as_str(), kind.clone())),
                    sum => Ok(sum),
                });
                sum.and_then(|sum| Ok(sum.expect("the closure never returns `Ok(None)`")))
            }

            /// Atomically adds one and returns the new value.
            ///
            /// # Errors
            ///
            /// Same as [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the counter may or may not have been incremented.
            pub fn increment(&self) -> Operation<'_, $number> {
                self.add(1)
            }

            /// Atomically subtracts one and returns the new value.
            ///
            /// # Errors
            ///
            /// Same as [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the counter may or may not have been decremented.
            pub fn decrement(&self) -> Operation<'_, $number> {
                self.add(-1)
            }

            /// Atomically replaces the value with the result of `change`, and returns that result.
            ///
            /// If `change` returns `None`, nothing is written. If another client writes first,
            /// `change` is called again with the newer value.
            ///
            /// # Errors
            ///
            /// Same as [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the update may or may not have been applied.
            pub fn try_update<'a>(
                &'a self,
                mut change: impl FnMut($number) -> Option<$number> + Send + 'a,
            ) -> Operation<'a, Option<$number>> {
                self.update(move |current| Ok(change(current)))
            }

            fn update<'a>(
                &'a self,
                mut change: impl FnMut($number) -> Result<Option<$number>, Error> + Send + 'a,
            ) -> Operation<'a, Option<$number>> {
                let updated = self.value.update(move |current| {
                    let new = change(self.decode(current)?)?;
                    Ok(new.map(|new| new.to_be_bytes().to_vec().into()))
                });
                updated.and_then(|new| new.map(|new| self.decode(Some(&new))).transpose())
            }

            /// Sets the counter to `new` if it equals `expected`, and returns whether it was set.
            ///
            /// A missing node counts as zero. This differs from Curator, whose `compareAndSet`
            /// fails if the node is missing.
            ///
            /// # Errors
            ///
            /// Same as [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the counter may or may not have been set.
            pub fn compare_and_set(&self, expected: $number, new: $number) -> Operation<'_, bool> {
                self.try_update(move |current| (current == expected).then_some(new))
                    .and_then(|set| Ok(set.is_some()))
            }

            /// Stores `number`, unless the counter has a value. Returns whether it did.
            ///
            /// An empty node that has never been written, such as the parent of a lock, has no
            /// value.
            ///
            /// # Errors
            ///
            /// Same as [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the number may or may not have been stored.
            pub fn initialize(&self, number: $number) -> Operation<'_, bool> {
                self.value.initialize(number.to_be_bytes().to_vec())
            }

            /// Sets the counter unconditionally, overwriting any data in the node.
            ///
            /// # Errors
            ///
            /// Same as [`DistributedAtomicValue::set`].
            ///
            /// # Cancellation
            ///
            /// If the future is dropped, the counter may or may not have been set.
            #[doc(alias = "forceSet")]
            #[doc(alias = "trySet")]
            pub fn set(&self, number: $number) -> Operation<'_, ()> {
                self.value.set(number.to_be_bytes().to_vec())
            }

            pub(super) fn user_client(&self) -> &Client {
                self.value.user_client()
            }
        }
    };
}

atomic_number! {
    /// A 64-bit counter that is shared between clients. A lost reply does not repeat an update.
    ///
    /// Uses the same node format as Curator's `DistributedAtomicLong`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::atomic::DistributedAtomicLong;
    ///
    /// let stock = DistributedAtomicLong::new(&client, "/shop/stock")?;
    /// assert_eq!(stock.add(10).await?, 10);
    /// assert_eq!(stock.decrement().await?, 9);
    /// // Take 12 only if enough are in stock.
    /// assert_eq!(stock.try_update(|left| (left >= 12).then(|| left - 12)).await?, None);
    /// // `add` fails on overflow. Use `try_update` to saturate instead.
    /// let saturated = stock.try_update(|left| Some(left.saturating_add(i64::MAX)));
    /// assert_eq!(saturated.await?, Some(i64::MAX));
    /// # Ok(()) }
    /// ```
    ///
    /// See [`DistributedAtomicValue`](DistributedAtomicValue#lost-replies) for how lost replies are
    /// handled and which extra nodes the counter creates. Clones share the same state.
    DistributedAtomicLong, i64
}

atomic_number! {
    /// A 32-bit counter that is shared between clients. A lost reply does not repeat an update.
    ///
    /// Uses the same node format as Curator's `DistributedAtomicInteger` and as
    /// [`SharedCount`](crate::shared::SharedCount).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::atomic::DistributedAtomicInteger;
    ///
    /// let builds = DistributedAtomicInteger::new(&client, "/app/builds")?;
    /// assert_eq!(builds.increment().await?, 1);
    /// assert!(builds.compare_and_set(1, 5).await?);
    /// # Ok(()) }
    /// ```
    ///
    /// See [`DistributedAtomicValue`](DistributedAtomicValue#lost-replies) for how lost replies are
    /// handled and which extra nodes the counter creates. Clones share the same state.
    DistributedAtomicInteger, i32
}
