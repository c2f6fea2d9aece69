//! `ServiceRegistration`: an instance that is registered for as long as somebody wants that.

use std::marker::PhantomData;

use serde::Serialize;
use serde_json::Value;
use zk_client::{Client, ZPath, ZPathBuf};

use super::instance::{self, ServiceInstance, ServiceType};
use crate::error::{Error, ErrorKind};
use crate::kit::managed_node::{ManagedNode, NodeKind, NodeState};
use crate::nodes::NodeStateChanges;

/// An instance that is registered. From [`ServiceDiscovery::register`](crate::ServiceDiscovery::register).
///
/// Its node is kept as a [`PersistentNode`](crate::PersistentNode) is. A lost connection changes nothing that clients see. After a lost
/// session the instance is registered again, with what it said last. Of two live processes with one id, the one that came later is
/// registered; the other one is again when that is gone.
///
/// Dropping this unregisters the instance in the background, unless it is [permanent](ServiceType::Permanent). It is a handle of its client,
/// which ends with the last of them.
#[derive(Debug)]
#[must_use = "an instance that nobody keeps is unregistered at once"]
pub struct ServiceRegistration<T = Value> {
    client: Client,
    node: ManagedNode,
    name: String,
    service_type: ServiceType,
    payload: PhantomData<fn(T)>,
}

impl<T: Serialize> ServiceRegistration<T> {
    /// At this path. Needs a runtime.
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
                let reason = "an instance with a number behind its id would be there twice after a lost session; register a dynamic one, with an \
                           id of its own";
                return Err(Error::new(
                    path.as_str(),
                    ErrorKind::Serialize(reason.into()),
                ));
            }
        };
        fill_default_address(client, &mut instance);
        let data = instance::serialize(path.as_path(), &instance)?;
        Ok(Self {
            client: client.clone(),
            node: ManagedNode::start(client, path, kind, data),
            name: instance.name,
            service_type: instance.service_type,
            payload: PhantomData,
        })
    }

    /// Tells clients something else, and waits until they can see it. It is the same registration: clients see no gap.
    ///
    /// # Errors
    ///
    /// [`Serialize`](ErrorKind::Serialize): the payload cannot be written as JSON, or this is another instance: it has another service, id or type.
    /// Nothing was sent. Otherwise as [`wait_created`](Self::wait_created).
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a
    /// [background error](zk_client::Client::background_errors).
    #[doc(alias = "updateService")]
    pub async fn update(&self, mut instance: ServiceInstance<T>) -> Result<(), Error> {
        let identity = (&*instance.name, &*instance.id, instance.service_type);
        if identity != (&self.name, self.id(), self.service_type) {
            let reason = "an update leaves the service, the id and the type as they are; register the other instance, and unregister this one";
            return Err(Error::new(
                self.path().as_str(),
                ErrorKind::Serialize(reason.into()),
            ));
        }
        fill_default_address(&self.client, &mut instance);
        let data = instance::serialize(self.path(), &instance)?;
        self.node.set_data(data).await
    }
}

/// Gives it the address of this host if it has none.
fn fill_default_address<T>(client: &Client, instance: &mut ServiceInstance<T>) {
    let local_address = || String::from_utf8_lossy(&client.default_data()).into_owned();
    instance.address.get_or_insert_with(local_address);
}

impl<T> ServiceRegistration<T> {
    /// The instance's node.
    pub fn path(&self) -> ZPath<'_> {
        self.node.path().as_path()
    }

    /// What no other instance of the service has.
    pub fn id(&self) -> &str {
        self.node.path().name().unwrap_or_default()
    }

    /// Whether clients can see it.
    pub fn state(&self) -> NodeState {
        self.node.watcher().state()
    }

    /// Follows the state, as [`PersistentNode::state_changes`](crate::PersistentNode::state_changes).
    pub fn state_changes(&self) -> NodeStateChanges {
        NodeStateChanges::new(self.node.watcher())
    }

    /// Waits until clients can see it.
    ///
    /// # Errors
    ///
    /// As [`PersistentNode::wait_created`](crate::PersistentNode::wait_created).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn wait_created(&self) -> Result<(), Error> {
        self.node.wait_created().await
    }

    /// Ends the registration, and waits until that is done.
    ///
    /// # Errors
    ///
    /// [`Request`](ErrorKind::Request): a server refuses to delete the node. That of a dynamic instance goes with its session.
    ///
    /// # Cancellation
    ///
    /// Safe: it is unregistered in the background. A permanent instance stays if the future was never polled.
    #[doc(alias("unregisterService", "close"))]
    pub async fn unregister(self) -> Result<(), Error> {
        self.node.close().await
    }
}
