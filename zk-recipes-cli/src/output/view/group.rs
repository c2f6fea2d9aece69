//! Output formatting for group members and service instances.

use std::sync::Arc;

use serde_json::{Value, json};
use zk_recipes::discovery::ServiceInstance;
use zk_recipes::nodes::Member;

use super::{View, escape_line, with_bytes};

/// The members of a group, one per line.
#[derive(Debug)]
pub(crate) struct Members<'a>(pub(crate) &'a [Member]);

impl View for Members<'_> {
    fn text(&self) -> Vec<u8> {
        let rows = self.0.iter().map(member_row);
        rows.collect::<String>().into_bytes()
    }

    fn json(&self) -> Value {
        self.0.iter().map(member_json).collect()
    }
}

/// An event reporting that a member joined a group, left it or changed its data.
#[derive(Debug)]
pub(crate) struct MemberEvent<'a> {
    pub(crate) event: &'a str,
    pub(crate) path: &'a str,
    pub(crate) member: &'a Member,
}

impl View for MemberEvent<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{}\t{}", self.event, member_row(self.member)).into_bytes()
    }

    fn json(&self) -> Value {
        as_event(member_json(self.member), self.event, self.path)
    }
}

/// The instances of a service, one per line.
#[derive(Debug)]
pub(crate) struct Instances<'a>(pub(crate) &'a [Arc<ServiceInstance>]);

impl View for Instances<'_> {
    fn text(&self) -> Vec<u8> {
        let rows = self.0.iter().map(|instance| instance_row(instance));
        rows.collect::<String>().into_bytes()
    }

    fn json(&self) -> Value {
        let all = self.0.iter();
        all.map(|instance| instance_json(instance)).collect()
    }
}

/// An event reporting that a service instance was added, removed or changed.
#[derive(Debug)]
pub(crate) struct InstanceEvent<'a> {
    pub(crate) event: &'a str,
    pub(crate) path: &'a str,
    pub(crate) instance: &'a ServiceInstance,
}

impl View for InstanceEvent<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{}\t{}", self.event, instance_row(self.instance)).into_bytes()
    }

    fn json(&self) -> Value {
        as_event(instance_json(self.instance), self.event, self.path)
    }
}

fn as_event(mut value: Value, event: &str, path: &str) -> Value {
    value["event"] = event.into();
    value["path"] = path.into();
    value
}

/// Formats a member's ID, data and session ID as tab-separated fields.
///
/// The ID needs no escaping, because node names cannot contain tabs or newlines.
fn member_row(member: &Member) -> String {
    let Member {
        id, data, session, ..
    } = member;
    format!("{id}\t{}\t{session}\n", escape_line(data))
}

fn member_json(member: &Member) -> Value {
    let value = json!({ "id": member.id, "session": member.session.to_string() });
    with_bytes(value, "data", &member.data)
}

/// Formats an instance's ID, address, port, TLS port and payload as tab-separated fields. Appends
/// `disabled` if the instance is not enabled.
fn instance_row(instance: &ServiceInstance) -> String {
    let text = |text: &str| escape_line(text.as_bytes());
    let port = |port: Option<u16>| port.map(|port| port.to_string());
    let fields = [
        Some(text(&instance.id)),
        instance.address.as_deref().map(text),
        port(instance.port),
        port(instance.ssl_port),
        instance.payload.as_ref().map(Value::to_string),
        (!instance.enabled).then(|| "disabled".to_owned()),
    ];
    let count = if instance.enabled { 5 } else { 6 };
    let fields = fields.into_iter().take(count);
    let fields: Vec<_> = fields
        .map(|field| field.unwrap_or_else(|| "-".to_owned()))
        .collect();
    format!("{}\n", fields.join("\t"))
}

/// Serializes an instance with Curator's field names.
fn instance_json(instance: &ServiceInstance) -> Value {
    serde_json::to_value(instance).expect("an instance parsed from JSON can be serialized again")
}
