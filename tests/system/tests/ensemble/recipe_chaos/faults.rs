//! The random faults. They accumulate until a later step clears them.

use std::time::Duration;

use fastrand::Rng;
use zk_server_lite::{Network, ZkEnsemble};

/// Injects or clears a fault, and describes it.
pub(super) async fn inject(
    rng: &mut Rng,
    ensemble: &mut ZkEnsemble,
    networks: &[Network<ZkEnsemble>],
    session: Duration,
) -> String {
    let mut members: Vec<_> = (0..ensemble.len()).collect();
    rng.shuffle(&mut members);
    let leader = ensemble.leader();
    if rng.u8(..3) == 0 {
        members.sort_by_key(|member| Some(*member) != leader);
    }
    let (victim, client) = (members[0], rng.usize(..networks.len()));
    let (minority, majority) = members.split_at(rng.usize(1..=members.len() / 2));
    let peers = &members[1..=rng.usize(1..members.len())];
    // Mostly short, but up to a round trip of a whole session timeout.
    let latency = session.mul_f64(rng.f64().powi(4) / 2.0);
    let fault = match rng.u8(..14) {
        0 | 1 => {
            ensemble.partition(&[minority, majority]);
            format!("partition {minority:?}")
        }
        2 | 3 => {
            ensemble.partition(&[minority, majority]);
            networks[client].disconnect_from(majority);
            format!("partition {minority:?} together with client {client}")
        }
        4 => {
            (peers.iter()).for_each(|peer| ensemble.partition_one_way(victim, *peer));
            format!("stop messages from {victim} to {peers:?}")
        }
        5 => {
            (peers.iter()).for_each(|peer| ensemble.partition_one_way(*peer, victim));
            format!("stop messages from {peers:?} to {victim}")
        }
        6 => {
            ensemble.pause(victim);
            format!("pause {victim}")
        }
        7 => {
            ensemble.kill(victim).await;
            format!("kill {victim}")
        }
        8 => {
            (peers.iter()).for_each(|peer| ensemble.set_latency(victim, *peer, latency));
            format!("latency of {latency:?} between {victim} and {peers:?}")
        }
        9 => {
            networks[client].set_latency(latency);
            format!("latency of {latency:?} for client {client}")
        }
        10 => {
            networks[client].disconnect_from(peers);
            format!("partition client {client} from {peers:?}")
        }
        _ => {
            clear(ensemble, networks).await;
            // With some latency, the next faults find requests and proposals in flight.
            set_latencies(ensemble, networks, || session.mul_f64(rng.f64() / 200.0));
            "clear".to_owned()
        }
    };
    format!("FAULT {fault} (leader: {leader:?})")
}

pub(super) async fn clear(ensemble: &mut ZkEnsemble, networks: &[Network<ZkEnsemble>]) {
    set_latencies(ensemble, networks, || Duration::ZERO);
    ensemble.heal();
    networks.iter().for_each(Network::reconnect);
    for member in 0..ensemble.len() {
        ensemble.resume(member);
        ensemble.restart(member).await.unwrap();
    }
}

fn set_latencies(
    ensemble: &ZkEnsemble,
    networks: &[Network<ZkEnsemble>],
    mut latency: impl FnMut() -> Duration,
) {
    networks.iter().for_each(|it| it.set_latency(latency()));
    for a in 0..ensemble.len() {
        (0..a).for_each(|b| ensemble.set_latency(a, b, latency()));
    }
}
