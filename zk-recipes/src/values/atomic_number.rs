//! `DistributedAtomicLong` and `DistributedAtomicInteger`: numbers that many clients add to.
//!
//! The bytes are Curator's: eight or four of them, the most significant first, with a sign. A missing or empty node is zero, and what is behind
//! the number is ignored.

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use super::atomic_value::DistributedAtomicValue;
use crate::error::{Error, ErrorKind};
use crate::locks::InterProcessMutex;

macro_rules! number {
    ($(#[$attr:meta])* $name:ident, $number:ident) => {
        $(#[$attr])*
        #[derive(Clone, Debug)]
        pub struct $name {
            value: DistributedAtomicValue,
        }

        impl $name {
            /// A number in the node `path`. Nothing is sent.
            ///
            /// # Errors
            ///
            /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
            pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
                let value = DistributedAtomicValue::new(client, path)?;
                Ok(Self { value })
            }

            /// Has changes take this lock when others were faster for several times: see [`DistributedAtomicValue::promote_to`].
            #[doc(alias = "PromotedToLock")]
            #[must_use]
            pub fn promote_to(self, lock: &InterProcessMutex) -> Self {
                Self {
                    value: self.value.promote_to(lock),
                }
            }

            /// The node.
            pub fn path(&self) -> ZPath<'_> {
                self.value.path()
            }

            /// The number now; zero if there is no node.
            ///
            /// # Errors
            ///
            /// [`InvalidCounter`](ErrorKind::InvalidCounter): the node holds something else; [`Closed`](ErrorKind::Closed);
            /// [`Request`](ErrorKind::Request).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn get(&self) -> Result<$number, Error> {
                self.read(self.value.get().await?.as_deref())
            }

            fn read(&self, data: Option<&[u8]>) -> Result<$number, Error> {
                let data = data.unwrap_or_default();
                match data.first_chunk() {
                    Some(number) => Ok($number::from_be_bytes(*number)),
                    None if data.is_empty() => Ok(0),
                    None => {
                        let (bytes, needed) = (data.len(), size_of::<$number>());
                        let kind = ErrorKind::InvalidCounter { bytes, needed };
                        Err(Error::new(self.path().as_str(), kind))
                    }
                }
            }

            /// Adds to the number, and returns what it is then. To subtract, add a negative number.
            ///
            /// Without a server it waits until there is one.
            ///
            /// # Errors
            ///
            /// [`OutOfRange`](ErrorKind::OutOfRange) and [`InvalidCounter`](ErrorKind::InvalidCounter): nothing was changed;
            /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request), with an
            /// [outcome](DistributedAtomicValue#lost-replies); [`VersionWrapped`](ErrorKind::VersionWrapped) once in 2^32 times.
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: it may be added.
            #[doc(alias("subtract", "AtomicValue", "postValue"))]
            pub async fn add(&self, delta: $number) -> Result<$number, Error> {
                let sum = self.update(|now| {
                    let out = || Error::new(self.path().as_str(), ErrorKind::OutOfRange);
                    now.checked_add(delta).map(Some).ok_or_else(out)
                });
                Ok(sum.await?.expect("there always is a sum"))
            }

            /// Adds one, and returns what the number is then.
            ///
            /// # Errors
            ///
            /// As [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: it may be added.
            pub async fn increment(&self) -> Result<$number, Error> {
                self.add(1).await
            }

            /// Subtracts one, and returns what the number is then.
            ///
            /// # Errors
            ///
            /// As [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: it may be subtracted.
            pub async fn decrement(&self) -> Result<$number, Error> {
                self.add(-1).await
            }

            /// Changes the number to what `change` makes of it, which is called again with the newer one if somebody else was faster. Returns
            /// what the number is then, or `None` if `change` did: nothing is changed then.
            ///
            /// # Errors
            ///
            /// As [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: the number may be changed.
            pub async fn try_update(
                &self,
                mut change: impl FnMut($number) -> Option<$number>,
            ) -> Result<Option<$number>, Error> {
                self.update(|now| Ok(change(now))).await
            }

            async fn update(
                &self,
                mut change: impl FnMut($number) -> Result<Option<$number>, Error>,
            ) -> Result<Option<$number>, Error> {
                let mut new = None;
                let updated = self.value.update(|now| {
                    new = change(self.read(now)?)?;
                    Ok(new.map(|new| new.to_be_bytes().to_vec().into()))
                });
                updated.await?;
                Ok(new)
            }

            /// Sets the number if it is `expected`; whether it was. A node that is missing is zero here; for Curator it is no number, and
            /// its `compareAndSet` fails.
            ///
            /// # Errors
            ///
            /// As [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: the number may be set.
            pub async fn compare_and_set(
                &self,
                expected: $number,
                new: $number,
            ) -> Result<bool, Error> {
                let set = self.try_update(|now| (now == expected).then_some(new));
                Ok(set.await?.is_some())
            }

            /// Creates the node with this number; false if there is one.
            ///
            /// # Errors
            ///
            /// As [`add`](Self::add).
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: the node may be created.
            pub async fn initialize(&self, number: $number) -> Result<bool, Error> {
                self.value.initialize(number.to_be_bytes().to_vec()).await
            }

            /// Sets the number, whatever the node holds.
            ///
            /// # Errors
            ///
            /// As [`DistributedAtomicValue::set`].
            ///
            /// # Cancellation
            ///
            /// *Unknown outcome*: the number may be set.
            #[doc(alias = "forceSet")]
            #[doc(alias = "trySet")]
            pub async fn set(&self, number: $number) -> Result<(), Error> {
                self.value.set(number.to_be_bytes().to_vec()).await
            }
        }
    };
}

number! {
    /// A number of 64 bits that many clients add to, each time exactly once. It uses the same node as Curator's `DistributedAtomicLong`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::DistributedAtomicLong;
    ///
    /// let stock = DistributedAtomicLong::new(&client, "/shop/stock")?;
    /// assert_eq!(stock.add(10).await?, 10);
    /// assert_eq!(stock.decrement().await?, 9);
    /// // Not more than there are.
    /// assert_eq!(stock.try_update(|left| (left >= 12).then(|| left - 12)).await?, None);
    /// // `add` fails rather than to leave the range. This stops at its end.
    /// let most = stock.try_update(|left| Some(left.saturating_add(i64::MAX)));
    /// assert_eq!(most.await?, Some(i64::MAX));
    /// # Ok(()) }
    /// ```
    ///
    /// What happens when replies are lost, and which nodes there are, is on the page of
    /// [`DistributedAtomicValue`](DistributedAtomicValue#lost-replies). A clone is the same instance.
    DistributedAtomicLong, i64
}

number! {
    /// A number of 32 bits that many clients add to, each time exactly once. It uses the same node as Curator's `DistributedAtomicInteger`, whose
    /// bytes are those of a [`SharedCount`](crate::SharedCount).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::DistributedAtomicInteger;
    ///
    /// let builds = DistributedAtomicInteger::new(&client, "/app/builds")?;
    /// assert_eq!(builds.increment().await?, 1);
    /// assert!(builds.compare_and_set(1, 5).await?);
    /// # Ok(()) }
    /// ```
    ///
    /// What happens when replies are lost, and which nodes there are, is on the page of
    /// [`DistributedAtomicValue`](DistributedAtomicValue#lost-replies). A clone is the same instance.
    DistributedAtomicInteger, i32
}
