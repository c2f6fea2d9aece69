//! `ServiceRegistration`: a handle that keeps a service instance registered.

use std::marker::PhantomData;
use std::net::IpAddr;

use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use zk_client::{Client, ZPath, ZPathBuf};

use super::instance::{self, ServiceInstance, ServiceType};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::nodes::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::operation::Operation;
use crate::stream::Changes;

/// A handle that keeps a service instance registered.
///
/// Created by [`ServiceDiscovery::register`](crate::discovery::ServiceDiscovery::register).
///
/// Like a [`PersistentNode`](crate::nodes::PersistentNode), the instance's node is recreated if it
/// is lost. The instance stays registered while the client is disconnected, and after a session
/// expiry it is registered again with its latest data. If two running processes use the same id,
/// the later registration replaces the earlier one. The earlier process registers again once the
/// later process's node has been deleted. A static or permanent instance that another process has
/// written since is left registered, so the old process in a rolling restart cannot remove its
/// successor.
///
/// Dropping the handle unregisters the instance in the background, unless it is
/// [permanent](ServiceType::Permanent). The registration holds a clone of the client, so the client
/// is not closed automatically while the registration exists.
#[must_use = "dropping the registration unregisters the instance"]
pub struct ServiceRegistration<T = Value> {
    client: Client,
    node: ManagedNode,
    name: String,
    service_type: ServiceType,
    payload: PhantomData<fn(T)>,
}

debug_fields!(ServiceRegistration<T>, |registration| { path: registration.node.path() });

impl<T: Serialize> ServiceRegistration<T> {
    /// Starts registering `instance` at `path`. Must be called within a tokio runtime.
    pub(super) fn start(
        client: &Client,
        path: ZPathBuf,
        mut instance: ServiceInstance<T>,
    ) -> Result<Self, Error> {
        let kind = match instance.service_type {
            ServiceType::Dynamic => NodeKind::Ephemeral,
            ServiceType::Static => NodeKind::Persistent,
            ServiceType::Permanent => NodeKind::Permanent,
            ServiceType::DynamicSequential => {
                let reason = "DynamicSequential instances cannot be registered because session \
                    expiry would create duplicates; use ServiceType::Dynamic with a unique id";
                return Err(Error::new(
                    path.as_str(),
                    ErrorKind::InvalidArgument(reason),
                ));
            }
        };
        fill_default_address(&mut instance);
        let data = instance::serialize(path.as_path(), &instance)?;
        Ok(Self {
            client: client.clone(),
            node: ManagedNode::start(client, path, kind, true, data),
            name: instance.name,
            service_type: instance.service_type,
            payload: PhantomData,
        })
    }

    /// Updates the instance's data and waits until the change is visible to clients.
    ///
    /// The node is updated in place, so the instance stays registered throughout.
    ///
    /// **Do not update a static or permanent instance after its successor has started.** Such a
    /// node has no owner, so the update overwrites the successor's data, and `unregister` then
    /// deletes the node.
    ///
    /// # Errors
    ///
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if `instance` has a different service
    ///   name, id or type.
    /// * [`Serialize`](ErrorKind::Serialize) if the payload cannot be serialized as JSON.
    /// * [`TakenOver`](ErrorKind::TakenOver) if another process has registered a dynamic instance
    ///   with this id, before or during the call. The new data is still used if this process
    ///   registers again, so the [outcome](Error::outcome) is `Unknown`.
    /// * The errors of [`PersistentNode::set_data`](crate::nodes::PersistentNode::set_data).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped after its first poll, the data is still written. A failure is then
    /// reported as a [background error](zk_client::Client::background_errors).
    #[doc(alias = "updateService")]
    pub fn update(&self, instance: ServiceInstance<T>) -> Operation<'_, ()> {
        match self.serialize_update(instance) {
            Ok(data) => self.node.set_data_unless_taken_over(data),
            Err(error) => Operation::read(&self.client, self.path().as_str(), async { Err(error) }),
        }
    }

    fn serialize_update(&self, mut instance: ServiceInstance<T>) -> Result<Bytes, Error> {
        let identity = (&*instance.name, &*instance.id, instance.service_type);
        if identity != (&self.name, self.id(), self.service_type) {
            let reason = "an update cannot change the service name, id or type; register a new \
                instance and unregister the old one";
            return Err(Error::new(
                self.path().as_str(),
                ErrorKind::InvalidArgument(reason),
            ));
        }
        fill_default_address(&mut instance);
        instance::serialize(self.path(), &instance)
    }
}

/// Replaces a missing or wildcard address, which other hosts cannot connect to.
fn fill_default_address<T>(instance: &mut ServiceInstance<T>) {
    let is_wildcard = |host: String| host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    if instance.host().is_none_or(is_wildcard) {
        instance.address = Some(zk_client::local_address().to_string());
    }
}

impl<T> ServiceRegistration<T> {
    /// Returns the path of the instance's node.
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// Returns the instance id, which is unique within the service.
    pub fn id(&self) -> &str {
        self.node.path().name().unwrap_or_default()
    }

    /// Returns the state of the instance's node. Use it to check whether clients can see the
    /// instance.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Returns a stream of state changes, like
    /// [`PersistentNode::state_changes`](crate::nodes::PersistentNode::state_changes).
    pub fn state_changes(&self) -> Changes<NodeState> {
        self.node.watcher().state_changes()
    }

    /// Waits until the instance is visible to clients.
    ///
    /// # Errors
    ///
    /// Same as [`PersistentNode::wait_created`](crate::nodes::PersistentNode::wait_created).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Unregisters the instance and waits until its node is deleted.
    ///
    /// # Errors
    ///
    /// Same as [`PersistentNode::close`](crate::nodes::PersistentNode::close). A dynamic instance
    /// is still removed when its session ends.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the instance is unregistered in the background.
    /// However, a permanent instance stays registered if the future was never polled.
    #[doc(alias("unregisterService", "close"))]
    pub fn unregister(self) -> Operation<'static, ()> {
        self.node.close()
    }
}
