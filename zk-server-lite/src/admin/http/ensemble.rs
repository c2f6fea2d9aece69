//! The JSON replies of the commands that describe the ensemble.

use std::sync::Arc;

use serde_json::{Value, json};
use zk_proto::Zxid;
use zk_proto::quorum::ServerId;
use zk_zab::{MemberConfig, QuorumConfig, Role, join_host};

use super::response::Fields;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// A member's view of its ensemble.
struct View {
    id: ServerId,
    role: Role,
    is_serving: bool,
    zxid: Zxid,
    config: Arc<QuorumConfig>,
}

impl View {
    /// Returns `None` on a standalone server.
    fn read(shared: &Shared) -> Result<Option<Self>, ShuttingDown> {
        let engine = &shared.lock()?.engine;
        let member = shared.quorum.as_ref().zip(engine.zab());
        Ok(member.map(|(quorum, zab)| Self {
            id: quorum.id(),
            role: zab.role(),
            is_serving: engine.is_serving(),
            zxid: engine.tree().last_zxid(),
            config: Arc::clone(&zab.membership().committed),
        }))
    }

    fn leader(&self) -> Option<ServerId> {
        match self.role {
            Role::Looking => None,
            Role::Leading(_) => Some(self.id),
            Role::Following { leader, .. } => Some(leader),
        }
    }
}

fn client_address(member: &MemberConfig) -> String {
    let client = member.client_address.as_ref();
    client.map_or_else(String::new, |(host, port)| join_host(host, *port))
}

pub(super) fn leader(shared: &Shared) -> Fields {
    let Some(view) = View::read(shared)? else {
        return Ok(json!({ "error": "server is not initialized" }));
    };
    let leader = view.leader();
    let member = leader.and_then(|id| view.config.member(id));
    Ok(json!({
        "is_leader": leader == Some(view.id),
        "leader_id": leader.map_or(-1, |id| id.0),
        "leader_ip": member.map_or("", |member| &member.host),
    }))
}

pub(super) fn observers(shared: &Shared) -> Fields {
    let ids = shared
        .lock()?
        .engine
        .zab()
        .map(|zab| zab.synced_observers());
    let ids = ids.unwrap_or_default();
    let observers: Vec<_> = ids.iter().map(|id| json!({ "sid": id.0 })).collect();
    Ok(json!({ "synced_observers": ids.len(), "observers": observers }))
}

pub(super) fn voting_view(shared: &Shared) -> Fields {
    let view = View::read(shared)?;
    let members = view.iter().flat_map(|view| view.config.members());
    let voters = members.filter(|member| !member.is_observer).map(|member| {
        let fields = json!({
            "server_addresses": [join_host(&member.host, member.quorum_port)],
            "election_addresses": [join_host(&member.host, member.election_port)],
            "client_address": client_address(member),
            "learner_type": "participant",
        });
        (member.id.0.to_string(), fields)
    });
    Ok(json!({ "current_config": voters.collect::<Value>() }))
}

pub(super) fn zab_state(shared: &Shared) -> Fields {
    let Some(view) = View::read(shared)? else {
        return Ok(json!({ "voting": false, "zabstate": "" }));
    };
    let member = view.config.member(view.id);
    // Apache ZooKeeper also reports which addresses are reachable. This server does not test that.
    let addresses = |port: fn(&MemberConfig) -> u16| {
        member.map(|member| {
            let address = join_host(&member.host, port(member));
            json!({
                "empty": false,
                "one": address,
                "all_addresses": [address],
                "all_host_strings": [member.host],
                "all_ports": [port(member)],
                "wildcard_addresses": [format!("0.0.0.0:{}", port(member))],
            })
        })
    };
    Ok(json!({
        "myid": view.id.0,
        "is_leader": view.leader() == Some(view.id),
        "quorum_address": addresses(|member| member.quorum_port),
        "election_address": addresses(|member| member.election_port),
        "client_address": member
            .filter(|member| member.client_address.is_some())
            .map(client_address),
        "voting": view.config.is_voter(view.id),
        "last_zxid": format!("0x{:x}", view.zxid.0),
        "zab_epoch": view.zxid.0 >> 32,
        "zab_counter": view.zxid.0 & 0xffff_ffff,
        "zabstate": match view.role {
            Role::Looking => "election",
            _ if view.is_serving => "broadcast",
            _ => "synchronization",
        },
    }))
}
