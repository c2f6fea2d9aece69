//! Tests for the server-wide limit on output that clients have not read.

use zk_server_lite::engine::{CloseReason, EngineConfig};

use super::support::{Client, Harness, config};
use crate::modes::{Mode, in_every_mode};

in_every_mode! {
    connections_with_full_sockets_are_paused_above_half_of_budget,
    connection_that_has_not_read_for_longest_is_closed_above_budget,
    only_connection_with_unsent_output_may_exceed_budget,
}

fn start(mode: Mode) -> (Harness, [Client; 4]) {
    let config = EngineConfig {
        max_total_unsent_bytes: 1000,
        ..config()
    };
    let mut harness = Harness::start(mode, config);
    let clients = [(); 4].map(|()| harness.connect());
    (harness, clients)
}

/// Reports a write attempt as the driver does, and returns whether the connection may be read.
fn leave_unsent(harness: &mut Harness, client: &Client, bytes: usize) -> bool {
    harness
        .engine
        .set_unsent_bytes(client.conn, bytes, harness.now());
    let can_read = harness.engine.can_read(client.conn);
    harness.commit();
    can_read
}

fn connections_with_full_sockets_are_paused_above_half_of_budget(mode: Mode) {
    let (mut harness, [first, second, reader, _]) = start(mode);
    assert!(leave_unsent(&mut harness, &first, 400));
    assert!(!leave_unsent(&mut harness, &second, 200));
    assert!(!harness.engine.can_read(first.conn));
    assert!(harness.engine.can_read(reader.conn));
    harness.engine.detach(first.conn);
    assert!(harness.engine.can_read(second.conn));
}

fn connection_that_has_not_read_for_longest_is_closed_above_budget(mode: Mode) {
    let (mut harness, clients) = start(mode);
    let [slow_reader, stalled, newcomer, _] = &clients;
    leave_unsent(&mut harness, slow_reader, 600);
    leave_unsent(&mut harness, stalled, 300);
    leave_unsent(&mut harness, slow_reader, 500);
    leave_unsent(&mut harness, stalled, 400);
    leave_unsent(&mut harness, newcomer, 300);
    let reasons = clients
        .each_ref()
        .map(|client| harness.close_reason(client));
    assert_eq!(
        reasons,
        [None, Some(CloseReason::UnsentBudgetExceeded), None, None]
    );
}

fn only_connection_with_unsent_output_may_exceed_budget(mode: Mode) {
    let (mut harness, [client, ..]) = start(mode);
    assert!(!leave_unsent(&mut harness, &client, 5000));
    assert!(leave_unsent(&mut harness, &client, 0));
}
