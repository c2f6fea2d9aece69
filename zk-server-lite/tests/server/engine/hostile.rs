//! Tests with malformed and abusive client requests (fault scenarios, section M).
//!
//! The engine must reply to each frame, defer it, or close the connection that sent it. Other
//! clients must not be affected.

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::session::*;
use zk_proto::{Acl, ErrorCode, Id, OpCode, Perms, Xid, Zxid};
use zk_server_lite::engine::CloseReason;
use zk_server_lite::state::tree::DataTree;

use super::support::{Harness, Raw, config, create, encode, replay_log};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    fs_m3_server_replies_or_disconnects_for_every_truncated_request #[ignore = "slow"],
    connection_is_closed_if_request_or_handshake_is_too_short,
    fs_m4_create_rejects_invalid_paths_and_allows_deep_nesting #[ignore = "slow"],
    fs_m7_huge_acl_is_accepted_but_auth_expansion_is_bounded,
    fs_m7_multi_that_expands_past_log_entry_limit_is_rejected #[ignore = "slow"],
    #[ignore = "slow: 40,000 ACL entries"]
    fs_m7_multi_with_excessive_acl_checks_is_rejected_early,
    requests_pipelined_after_handshake_get_replies_in_order,
    create_is_checked_against_pending_acl_change_on_root,
    quota_usage_wraps_on_overflow_both_at_runtime_and_during_replay,
}

/// Returns a sample of request types with different wire formats, including some that contain lists
/// and strings.
fn sample_requests() -> Vec<Request<'static>> {
    let acl = || Some(vec![Acl::open_unsafe()]);
    let paths = || Some(vec!["/a".into(), "/b".into()]);
    vec![
        create("/a", "data", 0),
        Request::CreateTtl(CreateTtlRequest {
            path: "/t".into(),
            data: Some("x".into()),
            acl: acl(),
            flags: 5,
            ttl: 5,
        }),
        Request::Delete(request::delete("/a", -1)),
        Request::PathWatch(request::read("/a", true)),
        Request::SetData(request::set_data("/a", Some("x".into()), -1)),
        Request::SetAcl(request::set_acl("/a", acl(), -1)),
        Request::Multi(MultiRequest {
            ops: vec![
                MultiOp::Delete(request::delete("/a", -1)),
                MultiOp::GetData(request::read("/a", false)),
            ],
        }),
        Request::SetWatches2(SetWatches2 {
            relative_zxid: Zxid(0),
            data_watches: paths(),
            exist_watches: paths(),
            child_watches: paths(),
            persistent_watches: paths(),
            persistent_recursive_watches: paths(),
        }),
        Request::Auth(request::auth("digest", "a:b")),
    ]
}

fn fs_m3_server_replies_or_disconnects_for_every_truncated_request(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut bystander = harness.connect_with_timeout(10_000);
    let get = request::read("/zookeeper", false);
    // Unknown opcodes all take the same path, so a sample of them suffices by default.
    let stride = testkit::scaled(64, 1);
    let is_tested = |op: &OpCode| op.java_name().is_some() || op.0 % stride == 0;
    for body in sample_requests() {
        let mut bytes = BytesMut::new();
        body.encode(&mut bytes);
        for op in (-128..=127).map(OpCode).filter(is_tested) {
            let mut client = harness.connect();
            for len in 0..=bytes.len() {
                harness.send(&mut client, op, &Raw(bytes[..len].to_vec()));
                harness.commit();
                let replied = !harness.received(&mut client).is_empty();
                let closed = harness.close_reason(&client).is_some();
                assert!(
                    replied || closed,
                    "the server neither replied nor closed the connection for {op:?} truncated to \
                     {len} bytes"
                );
                if closed {
                    harness.engine.detach(client.conn);
                    client = harness.connect();
                }
            }
            harness.engine.detach(client.conn);
        }
        harness.ok(&mut bystander, OpCode::GET_DATA, &get);
    }
}

fn connection_is_closed_if_request_or_handshake_is_too_short(mode: Mode) {
    for length in 0..8 {
        let mut harness = Harness::start(mode, config());
        let client = harness.connect();
        harness.send_frame(&client, Bytes::from(vec![0; length]));
        assert_eq!(harness.close_reason(&client), Some(CloseReason::BadFrame));
        let fresh = harness.attach();
        harness.send_frame(&fresh, Bytes::from(vec![0; length]));
        assert_eq!(
            harness.close_reason(&fresh),
            Some(CloseReason::BadHandshake)
        );
    }
}

fn fs_m4_create_rejects_invalid_paths_and_allows_deep_nesting(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let long = format!("/{}", "x".repeat(1 << 20));
    let deep = "/x".repeat(5000);
    for (path, code) in [
        ("", ErrorCode::BAD_ARGUMENTS),
        ("relative", ErrorCode::BAD_ARGUMENTS),
        ("//", ErrorCode::BAD_ARGUMENTS),
        ("/a/", ErrorCode::NO_NODE),
        ("/.", ErrorCode::BAD_ARGUMENTS),
        ("/..", ErrorCode::BAD_ARGUMENTS),
        ("/\u{0}", ErrorCode::BAD_ARGUMENTS),
        ("/\u{1f}", ErrorCode::BAD_ARGUMENTS),
        ("/\u{d7ff}\u{fff0}", ErrorCode::BAD_ARGUMENTS),
        (&deep, ErrorCode::NO_NODE),
        (&long, ErrorCode::OK),
    ] {
        let prefix = &path[..path.len().min(20)];
        assert_eq!(
            harness.code(&mut client, OpCode::CREATE, &create(path, "", 0)),
            code,
            "{prefix}"
        );
    }
    // Nesting depth is not limited if the parents exist.
    for depth in 1..=600 {
        let path = "/d".repeat(depth);
        harness.create(&mut client, &path, "", 0);
    }
    let tree = harness.engine.tree();
    assert_eq!(tree.descendants(tree.find("/d").unwrap()), 599);
}

fn fs_m7_huge_acl_is_accepted_but_auth_expansion_is_bounded(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();

    let many: Vec<Acl> = (0..20_000)
        .map(|index| request::acl(Perms::ALL, "digest", &format!("u{index}:h")))
        .collect();
    let request = |path, acl: &[Acl]| request::create_with_acl(path, acl.to_vec(), 0);
    harness.ok(&mut client, OpCode::CREATE, &request("/many", &many));
    // The number of identities per connection is bounded.
    let mut first_rejected = None;
    for index in 0..1000 {
        let packet = request::auth("digest", &format!("user{index}:pw"));
        if harness.code(&mut client, OpCode::AUTH, &packet) != ErrorCode::OK {
            first_rejected = Some(index);
            break;
        }
    }
    assert!(
        first_rejected.is_some_and(|index| index > 100),
        "{first_rejected:?}"
    );
    assert_eq!(harness.close_reason(&client), Some(CloseReason::AuthFailed));
    // The size of an ACL is also bounded after its `auth` entries are expanded to the client's
    // identities.
    let mut client = harness.connect();
    for index in 0..100 {
        let packet = request::auth("digest", &format!("user{index}:pw"));
        harness.ok(&mut client, OpCode::AUTH, &packet);
    }
    let auths: Vec<Acl> = (0..20_000)
        .map(|perms| request::acl(Perms(perms), "auth", ""))
        .collect();
    let code = harness.code(&mut client, OpCode::CREATE, &request("/auths", &auths));
    assert_eq!(code, ErrorCode::INVALID_ACL);
    harness.ok(
        &mut client,
        OpCode::CREATE,
        &request("/auths", &auths[..10]),
    );
}

fn fs_m7_multi_that_expands_past_log_entry_limit_is_rejected(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let packet = request::auth("digest", &format!("{}:pw", "u".repeat(60_000)));
    harness.ok(&mut client, OpCode::AUTH, &packet);
    let multi = |count: usize| {
        let create = |number| MultiOp::Create(request::create_private(&format!("/own{number}"), 0));
        let ops = (0..count).map(create).collect();
        Request::Multi(MultiRequest { ops })
    };
    let nodes = harness.engine.tree().node_count();
    let before = harness.engine.work();
    let code = harness.code(&mut client, OpCode::MULTI, &multi(5000));
    assert_eq!(code, ErrorCode::MARSHALLING_ERROR);
    assert_eq!(harness.engine.tree().node_count(), nodes);
    assert!(harness.log.last().unwrap().bytes.len() < 100);
    assert!(harness.engine.work().since(before).bytes < 1 << 20);
    // The rejected multi left no outstanding changes, so a smaller one on the same paths succeeds.
    harness.ok(&mut client, OpCode::MULTI, &multi(34));
    assert_eq!(harness.engine.tree().node_count(), nodes + 34);
    let longest = harness.log.iter().map(|entry| entry.bytes.len()).max();
    assert!((2_000_000..=2 * 0xf_ffff).contains(&longest.unwrap()));
}

fn fs_m7_multi_with_excessive_acl_checks_is_rejected_early(mode: Mode) {
    let mut harness = Harness::start_with(mode, |config| config.multi_read_max_ops = 0);
    let (mut client, mut other) = (harness.connect(), harness.connect());
    let entry = |number: u32| Acl {
        perms: Perms::READ,
        id: Id::new("ip", std::net::Ipv4Addr::from_bits(number).to_string()),
    };
    let mut acl: Vec<_> = (0..40_000).map(entry).collect();
    acl.push(request::acl(Perms::ALL, "ip", "127.0.0.1"));
    let guarded = request::create_with_acl("/guarded", acl, 0);
    harness.ok(&mut client, OpCode::CREATE, &guarded);
    let check = MultiOp::Check(request::check("/guarded", -1));
    let read = MultiOp::GetData(request::read("/guarded", false));
    for (op, operation) in [(OpCode::MULTI, check), (OpCode::MULTI_READ, read)] {
        for (count, expected) in [(10, ErrorCode::OK), (30_000, ErrorCode::MARSHALLING_ERROR)] {
            let ops = vec![operation.clone(); count];
            let before = harness.engine.work();
            let actual = harness.code(&mut other, op, &Request::Multi(MultiRequest { ops }));
            assert_eq!(actual, expected, "{count} of {op:?}");
            let work = harness.engine.work().since(before);
            assert!(work.items < 110_000, "{work:?}");
        }
    }
}

fn requests_pipelined_after_handshake_get_replies_in_order(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.attach();
    let connect = ConnectRequest {
        timeout: 1000,
        ..ConnectRequest::default()
    };
    harness.send_frame(&client, encode(&connect));
    let auth = |scheme| request::auth(scheme, "bob:pw");
    let create_with_auth_acl = request::create_private("/own", 0);
    harness.send(&mut client, OpCode::AUTH, &auth("digest"));
    harness.send(&mut client, OpCode::CREATE, &create_with_auth_acl);
    harness.send(&mut client, OpCode::SASL, &SaslRequest::default());
    harness.send(&mut client, OpCode::AUTH, &auth("nonsense"));
    // The failed auth closes the connection, so this request must never run.
    harness.send_create(&mut client, "/never", 0);
    assert!(harness.engine.output(client.conn).unwrap().is_empty());
    harness.commit();
    let response = harness.next_frame(&mut client).unwrap();
    assert_eq!(response.len(), 36, "the connect response must come first");
    let replies = harness.replies(&mut client).into_iter();
    let replies: Vec<_> = replies
        .map(|(header, body)| (header.xid, header.zxid, header.err, body.len()))
        .collect();
    let ok = ErrorCode::OK;
    assert_eq!(
        replies,
        [
            (Xid(1), Zxid(0), ok, 0),
            (Xid(2), mode.zxid(2), ok, 8),
            (Xid(3), Zxid(0), ok, 4),
            (Xid(4), Zxid(0), ErrorCode::AUTH_FAILED, 0),
        ]
    );
    assert_eq!(harness.close_reason(&client), Some(CloseReason::AuthFailed));
    assert!(harness.engine.tree().find("/never").is_none());
    let tree = harness.engine.tree();
    assert_eq!(tree.acl(tree.find("/own").unwrap())[0].id.scheme, "digest");
}

fn create_is_checked_against_pending_acl_change_on_root(mode: Mode) {
    // The root is named `"/"` in requests, but `""` when it is looked up as the parent of `/a`. An
    // outstanding change to the root must be visible under both names.
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let set_read_only = request::set_acl("/", Some(vec![Acl::read_unsafe()]), -1);
    harness.send(&mut client, OpCode::SET_ACL, &set_read_only);
    harness.send_create(&mut client, "/a", 0);
    harness.commit();
    let errors = harness.codes(&mut client);
    assert_eq!(errors, [ErrorCode::OK, ErrorCode::NO_AUTH]);
}

/// Clients can overwrite the quota stats node. As in Apache ZooKeeper, usage is then counted from
/// the new value and wraps around on overflow.
fn quota_usage_wraps_on_overflow_both_at_runtime_and_during_replay(mode: Mode) {
    const STATS: &str = "/zookeeper/quota/a/zookeeper_stats";
    let limits =
        "count=-1,bytes=-1=;byteHardLimit=9223372036854775807;countHardLimit=9223372036854775807";
    let set = |path: &'static str, data: &'static str| {
        Request::SetData(request::set_data(path, Some(data.into()), -1))
    };
    let delete = Request::Delete(request::delete("/a/x", -1));
    let usage = |tree: &DataTree| {
        let data = tree.node(tree.find(STATS).unwrap()).data().unwrap();
        String::from_utf8(data.to_vec()).unwrap()
    };
    for enforce_quota in [false, true] {
        let mut harness = Harness::start_with(mode, |config| config.enforce_quota = enforce_quota);
        let mut client = harness.connect();
        for (path, data) in [
            ("/a", ""),
            ("/zookeeper/quota/a", ""),
            ("/zookeeper/quota/a/zookeeper_limits", limits),
            (STATS, ""),
        ] {
            harness.create(&mut client, path, data, 0);
        }
        let max_usage = "count=9223372036854775807,bytes=9223372036854775807";
        let min_usage = "count=-9223372036854775808,bytes=-9223372036854775808";
        let steps = [
            (OpCode::SET_DATA, set(STATS, max_usage), max_usage),
            (OpCode::CREATE, create("/a/x", "1", 0), min_usage),
            (
                OpCode::SET_DATA,
                set("/a/x", ""),
                "count=-9223372036854775808,bytes=9223372036854775807",
            ),
            (OpCode::SET_DATA, set("/a/x", "1"), min_usage),
            (OpCode::DELETE, delete.clone(), max_usage),
        ];
        for (op, request, expected) in steps {
            harness.ok(&mut client, op, &request);
            assert_eq!(usage(harness.engine.tree()), expected);
        }
        assert_eq!(usage(&replay_log(&harness.log).tree), max_usage);
    }
}
