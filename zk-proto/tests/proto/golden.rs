//! Golden tests for client protocol frames captured from Apache ZooKeeper 3.8.0 and 3.9.3.
//!
//! Each line of `tests/data/golden-frames.jsonl` holds a frame and its expected fields. Every frame
//! must decode to those fields and re-encode to the same bytes.
use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value, json};
use zk_proto::jute::{Decode, Encode, Reader, Ustring};
use zk_proto::session::*;
use zk_proto::{Acl, OpCode, Stat};

const FRAMES: &str = include_str!("../data/golden-frames.jsonl");

/// Requests that the decoder must reject because they are truncated or contain an invalid
/// operation.
///
/// Other captured requests also failed with MARSHALLINGERROR, but those are well formed. The server
/// rejected them because of an invalid value, such as a null path or an unknown mode.
const MALFORMED: &[&str] = &[
    "create/MARSHALLINGERROR-truncated-body/request",
    "multiRead/MARSHALLINGERROR-bad-op/request",
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Bytes {
    (0..text.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap())
        .collect()
}

fn buffer_json(data: Option<&Bytes>) -> Value {
    data.map_or(Value::Null, |data| hex(data).into())
}

fn ustring_json(ustring: &Ustring<'_>) -> Value {
    ustring.as_str().map_or(Value::Null, Into::into)
}

fn ustrings_json(list: &Option<Vec<Ustring<'_>>>) -> Value {
    list.as_ref()
        .map_or(Value::Null, |list| list.iter().map(ustring_json).collect())
}

fn acl_json(list: &Option<Vec<Acl>>) -> Value {
    list.as_ref().map_or(Value::Null, |list| {
        list.iter()
            .map(|entry| json!({"perms": entry.perms.0, "scheme": entry.id.scheme, "id": entry.id.id}))
            .collect()
    })
}

fn stat_json(stat: &Stat) -> Value {
    json!({
        "czxid": stat.czxid.0, "mzxid": stat.mzxid.0, "ctime": stat.ctime, "mtime": stat.mtime,
        "version": stat.version, "cversion": stat.cversion, "aversion": stat.aversion,
        "ephemeralOwner": stat.ephemeral_owner.0, "dataLength": stat.data_length,
        "numChildren": stat.num_children, "pzxid": stat.pzxid.0,
    })
}

fn create_json(request: &CreateRequest<'_>) -> Value {
    json!({"path": ustring_json(&request.path), "data": buffer_json(request.data.as_ref()), "acl": acl_json(&request.acl), "flags": request.flags})
}

fn create_ttl_json(request: &CreateTtlRequest<'_>) -> Value {
    json!({
        "path": ustring_json(&request.path), "data": buffer_json(request.data.as_ref()), "acl": acl_json(&request.acl),
        "flags": request.flags, "ttl": request.ttl,
    })
}

fn path_watch_json(request: &PathWatchRequest<'_>) -> Value {
    json!({"path": ustring_json(&request.path), "watch": request.watch})
}

fn set_data_json(request: &SetDataRequest<'_>) -> Value {
    json!({"path": ustring_json(&request.path), "data": buffer_json(request.data.as_ref()), "version": request.version})
}

fn path_version_json(path: &Ustring<'_>, version: i32) -> Value {
    json!({"path": ustring_json(path), "version": version})
}

fn multi_header_json(op: i32, done: bool, err: i32) -> Value {
    json!({"type": op, "done": done, "err": err})
}

fn with_header(mut body: Value, header: Value) -> Value {
    body.as_object_mut()
        .unwrap()
        .insert("header".to_owned(), header);
    body
}

fn multi_request_json(multi: &MultiRequest<'_>) -> Value {
    let mut ops: Vec<Value> = multi
        .ops
        .iter()
        .map(|op| {
            let body = match op {
                MultiOp::Create(record)
                | MultiOp::Create2(record)
                | MultiOp::CreateContainer(record) => create_json(record),
                MultiOp::CreateTtl(record) => create_ttl_json(record),
                MultiOp::Delete(record) => path_version_json(&record.path, record.version),
                MultiOp::SetData(record) => set_data_json(record),
                MultiOp::Check(record) => path_version_json(&record.path, record.version),
                MultiOp::GetData(record) | MultiOp::GetChildren(record) => path_watch_json(record),
                other => panic!("no JSON mapping for {other:?}"),
            };
            with_header(body, multi_header_json(op.op().0, false, -1))
        })
        .collect();
    ops.push(json!({"header": multi_header_json(-1, true, -1)}));
    json!({ "ops": ops })
}

fn multi_response_json(multi: &MultiResponse<'_>) -> Value {
    let mut results: Vec<Value> = multi
        .results
        .iter()
        .map(|result| {
            let (op, err, body) = match result {
                MultiResult::Create(path) => (1, 0, json!({"path": ustring_json(path)})),
                MultiResult::Create2(path, node_stat) => (
                    15,
                    0,
                    json!({"path": ustring_json(path), "stat": stat_json(node_stat)}),
                ),
                MultiResult::Delete => (2, 0, json!({})),
                MultiResult::SetData(node_stat) => (5, 0, json!({"stat": stat_json(node_stat)})),
                MultiResult::Check => (13, 0, json!({})),
                MultiResult::GetData(data, node_stat) => (
                    4,
                    0,
                    json!({"data": buffer_json(data.as_ref()), "stat": stat_json(node_stat)}),
                ),
                MultiResult::GetChildren(children) => {
                    (8, 0, json!({"children": ustrings_json(children)}))
                }
                MultiResult::Error(err) => (-1, err.0, json!({"err": err.0})),
                other => panic!("no JSON mapping for {other:?}"),
            };
            with_header(body, multi_header_json(op, false, err))
        })
        .collect();
    results.push(json!({"header": multi_header_json(-1, true, -1)}));
    json!({ "results": results })
}

fn request_body_json(op: OpCode, request: &Request<'_>) -> Value {
    match request {
        Request::Create(record) => create_json(record),
        Request::CreateTtl(record) => create_ttl_json(record),
        Request::Delete(record) => path_version_json(&record.path, record.version),
        Request::PathWatch(record) => path_watch_json(record),
        Request::Path(record) if op == OpCode::GET_EPHEMERALS => {
            json!({"prefixPath": ustring_json(&record.path)})
        }
        Request::Path(record) => json!({"path": ustring_json(&record.path)}),
        Request::SetData(record) => set_data_json(record),
        Request::SetAcl(record) => {
            json!({"path": ustring_json(&record.path), "acl": acl_json(&record.acl), "version": record.version})
        }
        Request::Check(record) => path_version_json(&record.path, record.version),
        Request::Multi(record) => multi_request_json(record),
        Request::Reconfig(record) => json!({
            "joiningServers": ustring_json(&record.joining_servers), "leavingServers": ustring_json(&record.leaving_servers),
            "newMembers": ustring_json(&record.new_members), "curConfigId": record.cur_config_id,
        }),
        Request::WatcherType(record) => {
            json!({"path": ustring_json(&record.path), "type": record.watcher_type.0})
        }
        Request::Auth(record) => {
            json!({"type": record.auth_type, "scheme": ustring_json(&record.scheme), "auth": buffer_json(record.auth.0.as_ref())})
        }
        Request::SetWatches(record) => json!({
            "relativeZxid": record.relative_zxid.0, "dataWatches": ustrings_json(&record.data_watches),
            "existWatches": ustrings_json(&record.exist_watches), "childWatches": ustrings_json(&record.child_watches),
        }),
        Request::SetWatches2(record) => json!({
            "relativeZxid": record.relative_zxid.0, "dataWatches": ustrings_json(&record.data_watches),
            "existWatches": ustrings_json(&record.exist_watches), "childWatches": ustrings_json(&record.child_watches),
            "persistentWatches": ustrings_json(&record.persistent_watches),
            "persistentRecursiveWatches": ustrings_json(&record.persistent_recursive_watches),
        }),
        Request::Sasl(record) => json!({"token": buffer_json(record.token.0.as_ref())}),
        Request::AddWatch(record) => {
            json!({"path": ustring_json(&record.path), "mode": record.mode.0})
        }
        Request::Empty => Value::Null,
        Request::Unknown(bytes) if bytes.is_empty() => Value::Null,
        other => panic!("no JSON mapping for {other:?}"),
    }
}

fn response_body_json(response: &Response<'_>) -> Value {
    match response {
        Response::Path(record) => json!({"path": ustring_json(&record.path)}),
        Response::Create(record) => {
            json!({"path": ustring_json(&record.path), "stat": stat_json(&record.stat)})
        }
        Response::Stat(record) => json!({"stat": stat_json(&record.stat)}),
        Response::Data(record) => {
            json!({"data": buffer_json(record.data.as_ref()), "stat": stat_json(&record.stat)})
        }
        Response::Acl(record) => {
            json!({"acl": acl_json(&record.acl), "stat": stat_json(&record.stat)})
        }
        Response::Children(record) => json!({"children": ustrings_json(&record.children)}),
        Response::Children2(record) => {
            json!({"children": ustrings_json(&record.children), "stat": stat_json(&record.stat)})
        }
        Response::Multi(record) => multi_response_json(record),
        Response::Sasl(record) => json!({"token": buffer_json(record.token.0.as_ref())}),
        Response::Ephemerals(record) => json!({"ephemerals": ustrings_json(&record.ephemerals)}),
        Response::Total(record) => json!({"totalNumber": record.total_number}),
        Response::Error(record) => json!({"err": record.err.0}),
        Response::WhoAmI(record) => {
            json!({"clientInfo": record.client_info.as_ref().map_or(Value::Null, |infos| {
                infos.iter().map(|info| json!({"authScheme": ustring_json(&info.auth_scheme), "user": ustring_json(&info.user)})).collect()
            })})
        }
        Response::Empty => Value::Null,
        other => panic!("no JSON mapping for {other:?}"),
    }
}

/// Looks up an opcode by its Java name. Replies do not carry an opcode, so the golden file records
/// the opcode's name for each reply.
fn opcode_by_name(name: &str) -> OpCode {
    (-11..=107)
        .map(OpCode)
        .find(|op| op.java_name() == Some(name))
        .unwrap_or(OpCode(999))
}

fn insert_non_null(map: &mut Map<String, Value>, key: &str, value: Value) {
    if !value.is_null() {
        map.insert(key.to_owned(), value);
    }
}

/// Decodes a frame as the record type named in `expected`, then re-encodes it. Returns the decoded
/// fields (as JSON) and the re-encoded bytes.
fn decode(expected: &Value, frame: &Bytes) -> Result<(Value, BytesMut), zk_proto::DecodeError> {
    let mut reader = Reader::new(frame, "frame");
    let mut out = BytesMut::new();
    let mut actual = Map::new();
    let kind = expected["kind"].as_str().unwrap();
    actual.insert("kind".to_owned(), kind.into());
    match kind {
        "ConnectRequest" => {
            let record = ConnectRequest::decode(&mut reader)?;
            actual.insert("protocolVersion".to_owned(), record.protocol_version.into());
            actual.insert("lastZxidSeen".to_owned(), record.last_zxid_seen.0.into());
            actual.insert("timeOut".to_owned(), record.timeout.into());
            actual.insert("sessionId".to_owned(), record.session_id.0.into());
            actual.insert("passwd".to_owned(), buffer_json(record.passwd.0.as_ref()));
            insert_non_null(
                &mut actual,
                "readOnly",
                record.read_only.map_or(Value::Null, Into::into),
            );
            record.encode(&mut out);
        }
        "ConnectResponse" => {
            let record = ConnectResponse::decode(&mut reader)?;
            actual.insert("protocolVersion".to_owned(), record.protocol_version.into());
            actual.insert("timeOut".to_owned(), record.timeout.into());
            actual.insert("sessionId".to_owned(), record.session_id.0.into());
            actual.insert("passwd".to_owned(), buffer_json(record.passwd.0.as_ref()));
            insert_non_null(
                &mut actual,
                "readOnly",
                record.read_only.map_or(Value::Null, Into::into),
            );
            record.encode(&mut out);
        }
        "Request" => {
            let header = RequestHeader::decode(&mut reader)?;
            let request = Request::decode(header.op, &mut reader)?;
            actual.insert(
                "op".to_owned(),
                header.op.java_name().unwrap_or("unknown").into(),
            );
            actual.insert(
                "header".to_owned(),
                json!({"xid": header.xid.0, "type": header.op.0}),
            );
            insert_non_null(&mut actual, "body", request_body_json(header.op, &request));
            header.encode(&mut out);
            request.encode(&mut out);
        }
        "Reply" => {
            let header = ReplyHeader::decode(&mut reader)?;
            let op = expected["op"].as_str().unwrap();
            actual.insert("op".to_owned(), op.into());
            let err_name = header.err.java_name().unwrap();
            let fields = json!({"xid": header.xid.0, "zxid": header.zxid.0, "err": header.err.0, "errName": err_name});
            actual.insert("header".to_owned(), fields);
            header.encode(&mut out);
            if reader.remaining() > 0 {
                let response = Response::decode(opcode_by_name(op), &mut reader)?;
                insert_non_null(&mut actual, "body", response_body_json(&response));
                response.encode(&mut out);
            }
        }
        "WatcherEvent" => {
            let header = ReplyHeader::decode(&mut reader)?;
            let event = WatcherEvent::decode(&mut reader)?;
            actual.insert(
                "header".to_owned(),
                json!({"xid": header.xid.0, "zxid": header.zxid.0, "err": header.err.0}),
            );
            actual.insert(
                "body".to_owned(),
                json!({
                    "type": event.event_type.0, "state": event.state.0, "path": ustring_json(&event.path),
                }),
            );
            header.encode(&mut out);
            event.encode(&mut out);
        }
        other => panic!("unknown kind {other}"),
    }
    Ok((Value::Object(actual), out))
}

#[test]
fn captured_client_frames_decode_and_round_trip() {
    let mut checked = 0;
    let mut rejected = 0;
    for line in FRAMES.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        let name = line["name"].as_str().unwrap();
        let wire = unhex(line["hex"].as_str().unwrap());
        let mut received = BytesMut::from(&wire[..]);
        let frame = zk_proto::frame::FrameDecoder::new(1 << 20)
            .decode(&mut received)
            .unwrap()
            .expect(name);
        assert!(
            received.is_empty(),
            "{name}: trailing bytes after the frame"
        );
        if MALFORMED.iter().any(|malformed| name.ends_with(malformed)) {
            assert!(
                decode(&line["meaning"], &frame).is_err(),
                "{name}: malformed frame should fail to decode"
            );
            rejected += 1;
            continue;
        }
        let (actual, encoded) =
            decode(&line["meaning"], &frame).unwrap_or_else(|error| panic!("{name}: {error}"));
        if line["meaning"].get("malformed").is_none() {
            assert_eq!(actual, line["meaning"], "{name}");
        }
        assert_eq!(
            hex(&encoded),
            hex(&frame),
            "{name}: re-encoded bytes differ from the capture"
        );
        checked += 1;
    }
    println!("{checked} frames checked, {rejected} rejected");
    assert_eq!(
        (checked + rejected, rejected),
        (570, 4),
        "the capture should have 570 frames, 4 of them malformed"
    );
}
