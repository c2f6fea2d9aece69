//! State that recipes share through a client.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Client;
use crate::sync::Mutex;

/// At most one value of each type.
#[derive(Debug, Default)]
pub(crate) struct Extensions(Mutex<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>);

impl Client {
    /// Returns the value of type `T` that all clones and views of this client share, creating it on
    /// first use.
    ///
    /// The value must not own a `Client`, or the client would never be dropped.
    #[doc(hidden)]
    pub fn extension<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut values = self.shared().extensions.0.lock();
        let entry = values.entry(TypeId::of::<T>());
        let value = Arc::clone(entry.or_insert_with(|| Arc::new(T::default())));
        value.downcast().expect("values are keyed by their type")
    }
}
