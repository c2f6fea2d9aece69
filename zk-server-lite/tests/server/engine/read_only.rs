//! Tests for when a member enters read-only mode, and for its sessions in that mode.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{LearnerInfo, Notification, PeerState, QuorumMessage, ServerId, Vote};
use zk_proto::session::{ConnectRequest, ConnectResponse, Request};
use zk_proto::txn::NodeEntry;
use zk_proto::{ErrorCode, OpCode, SessionId, StatPersisted, Zxid};
use zk_server_lite::engine::{CloseReason, Command, Database, Engine, EngineConfig, PeerEvent};
use zk_server_lite::state::Time;
use zk_zab::{Member, QuorumConfig, RecoveredState, Timeouts};

use super::support::{Client, Harness, config, create, encode};

const VOTERS: [ServerId; 3] = [ServerId(1), ServerId(2), ServerId(3)];

fn read_only_config() -> EngineConfig {
    EngineConfig {
        read_only_mode: true,
        ..config()
    }
}

fn lone_member(config: EngineConfig, database: Database) -> Harness {
    Harness::join(config, VOTERS[0], &VOTERS, database)
}

fn advance(member: &mut Harness, ms: u64) {
    for _ in 0..ms / 100 {
        member.now_ms += 100;
        member.engine.tick_quorum(member.now(), member.wall());
        member.engine.tick(member.now(), member.wall());
    }
}

/// Sends a handshake that allows read-only mode, for the session of `resume` or a new one.
fn connect(member: &mut Harness, resume: Option<&Client>) -> (Client, Option<ConnectResponse>) {
    let mut client = member.attach();
    let request = ConnectRequest {
        timeout: 5000,
        session_id: resume.unwrap_or(&client).session,
        passwd: resume.unwrap_or(&client).passwd.clone().into(),
        read_only: Some(true),
        ..ConnectRequest::default()
    };
    member.send_frame(&client, encode(&request));
    let response = member.connect_response(&mut client);
    (client, response)
}

#[test]
fn read_only_mode_starts_after_two_seconds_or_one_tick() {
    for (tick_ms, delay_ms) in [(100, 2000), (3000, 3000)] {
        let config = EngineConfig {
            tick: Duration::from_millis(tick_ms),
            ..read_only_config()
        };
        let mut member = lone_member(config, Database::empty(true));
        advance(&mut member, delay_ms - 100);
        assert!(!member.engine.is_read_only());
        advance(&mut member, 100);
        assert!(member.engine.is_read_only() && !member.engine.is_serving());
    }
    let mut member = lone_member(config(), Database::empty(true));
    advance(&mut member, 10_000);
    assert!(!member.engine.is_read_only());
}

#[test]
fn read_only_session_reconnects_and_expires_without_transactions() {
    let mut member = lone_member(read_only_config(), Database::empty(true));
    advance(&mut member, 5000);
    let (old, response) = connect(&mut member, None);
    assert_eq!(response.unwrap().read_only, Some(true));
    let (mut client, _) = connect(&mut member, Some(&old));
    assert_eq!(client.session, old.session);
    for _ in 0..10 {
        advance(&mut member, 1000);
        let code = member.code(&mut client, OpCode::CREATE, &create("/a", "", 0));
        assert_eq!(code, ErrorCode::NOT_READ_ONLY);
    }
    let (mut closing, _) = connect(&mut member, None);
    let code = member.code(&mut closing, OpCode::CLOSE_SESSION, &Request::Empty);
    assert_eq!(
        (code, member.engine.local_session_count()),
        (ErrorCode::OK, 1)
    );

    advance(&mut member, 10_000);
    assert_eq!(
        member.close_reason(&client),
        Some(CloseReason::SessionExpired)
    );
    assert_eq!(member.engine.local_session_count(), 0);
    assert_eq!(connect(&mut member, Some(&old)).0.session, SessionId(0));
    assert!(!member.has_writes());
}

#[test]
fn read_only_member_neither_resumes_nor_expires_global_sessions() {
    let (known, unknown) = (SessionId(0x0100_0000_0000_0001), SessionId(2 << 56));
    let mut database = Database::empty(true);
    database.restore_session(known, 5000);
    let mut member = lone_member(read_only_config(), database);
    advance(&mut member, 5000);
    for session in [known, unknown] {
        let mut old = member.attach();
        old.session = session;
        let (client, response) = connect(&mut member, Some(&old));
        assert!(response.is_none());
        let reason = member.close_reason(&client);
        assert_eq!(reason, Some(CloseReason::GlobalSessionInReadOnlyMode));
    }
}

/// Returns a database from a snapshot at zxid 1, in which the root was last modified at `mzxid`.
fn restored(mzxid: i64, digest: Option<(Zxid, u64)>) -> Database {
    let mut database = Database::for_restore(true);
    let root = NodeEntry {
        path: "".into(),
        data: None,
        acl_id: -1,
        stat: StatPersisted {
            mzxid: Zxid(mzxid),
            ..StatPersisted::default()
        },
    };
    database.restore_node(&root).unwrap();
    database.on_snapshot_loaded(Zxid(1), digest);
    database
}

#[test]
fn restarted_member_serves_only_a_consistent_tree() {
    let (ahead, wrong) = (Some((Zxid(2), 0)), Some((Zxid(1), 7)));
    for (case, database, may_have_lost_log, is_served) in [
        ("intact", restored(1, None), false, true),
        ("lost log", restored(1, None), true, false),
        ("node ahead of the log", restored(2, None), false, false),
        ("digest ahead of the log", restored(1, ahead), false, false),
        ("digest mismatch", restored(1, wrong), false, true),
    ] {
        let config = read_only_config();
        let zab = Member::start(
            Duration::ZERO,
            VOTERS[0],
            QuorumConfig::majority(VOTERS).into(),
            Timeouts::new(config.tick, 10, 5),
            RecoveredState {
                base_zxid: Zxid(1),
                may_have_lost_log,
                ..RecoveredState::default()
            },
        );
        let mut engine = Engine::join_quorum(config, database, zab, Time::default());
        engine.tick_quorum(Time::from_millis(10_000), 0);
        assert_eq!(engine.is_read_only(), is_served, "{case}");
    }
}

#[test]
fn read_only_mode_ends_when_sync_first_changes_the_tree() {
    let mut member = lone_member(read_only_config(), Database::empty(true));
    advance(&mut member, 5000);
    let (client, _) = connect(&mut member, None);

    // Server 3 leads with the vote of server 2, and starts a SNAP sync that never completes.
    let leader = VOTERS[2];
    for (peer, state) in [
        (VOTERS[1], PeerState::Following),
        (leader, PeerState::Leading),
    ] {
        member.deliver(PeerEvent::ElectionConnectionChanged(peer, true));
        let notification = Notification {
            state,
            vote: Vote {
                leader,
                zxid: Zxid(1),
                peer_epoch: 1,
            },
            round: 1,
            config: None,
            extension: Bytes::new(),
        };
        member.deliver(PeerEvent::Vote(peer, notification));
    }
    member.commit();
    let connect_id = |command: &Command| match command {
        Command::Connect(conn_id, _) => Some(*conn_id),
        _ => None,
    };
    let conn_id = member.commands.iter().find_map(connect_id).unwrap();
    member.deliver(PeerEvent::QuorumConnected(conn_id));
    let info = QuorumMessage::LeaderInfo(Zxid::new(1, 0), LearnerInfo::PROTOCOL, Bytes::new());
    member.deliver(PeerEvent::Message(conn_id, info));
    member.commit();
    member.deliver(PeerEvent::Message(conn_id, QuorumMessage::Snap(Zxid(1))));
    assert!(member.engine.is_read_only());
    member.deliver(PeerEvent::SnapshotReceived(
        conn_id,
        Box::new(restored(2, None)),
    ));
    assert_eq!(
        member.close_reason(&client),
        Some(CloseReason::ReadOnlyModeEnded)
    );
    assert_eq!(member.engine.local_session_count(), 0);

    member.deliver(PeerEvent::QuorumDisconnected(conn_id));
    advance(&mut member, 10_000);
    assert!(!member.engine.is_read_only());
}
