//! Generates a history from a seed.
//!
//! A history mixes valid and invalid operations, both single and pipelined. It uses only a few
//! paths so that operations interact:
//!
//! * `/o`: used for all operations, and readable by everyone.
//! * `/l`: has nodes whose ACLs deny READ. These are never used in `setWatches`, nor in `exists`
//!   when testing against 3.8.0 (see `DEVIATIONS_38`).
//! * `/q`: has a quota. Requests are never pipelined here, because Apache's quota checks would then
//!   depend on thread timing.
//! * `/zookeeper` and invalid paths: used for requests that should be rejected.
//!
//! Generation is deterministic. `HAZARDS` lists the requests that are never sent.

mod arguments;
mod operations;
mod watches;

use bytes::Bytes;
use fastrand::Rng;
use zk_proto::jute::Ustring;
use zk_proto::session::{
    AuthPacket, CreateRequest, DeleteRequest, PathRequest, PathWatchRequest, ReconfigRequest,
    Request, SaslRequest, Secret, SetDataRequest,
};
use zk_proto::{Acl, OpCode};

use super::step::{Corruption, Op, PasswordKind, SeenZxid, Step};
use super::{ApacheVersion, Rules};
use testkit::dump::SUPER_PASSWORD;

/// The number of clients in a history.
pub const CLIENTS: usize = 4;

/// The average number of server restarts per 1000 steps. Kept low because restarting Apache
/// ZooKeeper takes about a second.
const RESTARTS_PER_1000_STEPS: u32 = 2;

/// Generates a history of about `count` operations.
///
/// Even seeds include server restarts, and odd seeds use quotas.
#[must_use]
pub fn history(seed: u64, count: usize, rules: Rules) -> Vec<Step> {
    let mut generator = Generator {
        rng: Rng::with_seed(seed),
        rules,
        // See `quota-after-restart` in `DIFFERENCES`.
        restarts: seed.is_multiple_of(2),
        pipelined: false,
        recent_paths: Vec::new(),
    };
    let mut steps: Vec<Step> = (0..CLIENTS)
        .map(|client| Step::Connect {
            client,
            timeout: 700_000 + 10_000 * client as i32,
        })
        .collect();
    steps.push(Step::Requests {
        client: 0,
        ops: [
            "/o",
            "/l",
            "/q",
            "/o/a",
            "/o/b",
            "/l/a",
            "/zookeeper/quota/q",
        ]
        .map(plain_create)
        .into(),
    });
    let mut op_count = 0;
    while op_count < count {
        let step = generator.step();
        op_count += match &step {
            Step::Requests { ops, .. } => ops.len(),
            _ => 1,
        };
        steps.push(step);
    }
    steps
}

fn plain_create(path: &str) -> Op {
    let body = CreateRequest {
        path: path.to_owned().into(),
        data: None,
        acl: Some(vec![Acl::open_unsafe()]),
        flags: 0,
    };
    Op::new(OpCode::CREATE, Request::Create(body))
}

struct Generator {
    rng: Rng,
    rules: Rules,
    /// Whether the history includes server restarts. If it does, quotas are not used.
    restarts: bool,
    /// Whether the operation being generated is part of a pipeline.
    pipelined: bool,
    /// Recently used paths. They are picked again so that later operations see the effects of
    /// earlier ones.
    recent_paths: Vec<String>,
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.rng.usize(..from.len())].clone()
    }

    fn step(&mut self) -> Step {
        let client = self.rng.usize(..CLIENTS);
        if self.restarts && self.rng.u32(..1000) < RESTARTS_PER_1000_STEPS {
            return Step::Restart;
        }
        match self.rng.u32(..100) {
            0..=1 => {
                let timeout = self.pick(&[0, -1, 1, 650_000, 800_000, i32::MAX, i32::MIN]);
                Step::Connect { client, timeout }
            }
            2..=4 => Step::Attach {
                client,
                seen: self.pick(&[
                    SeenZxid::Zero,
                    SeenZxid::Last,
                    SeenZxid::Last,
                    SeenZxid::Ahead,
                ]),
                password: self.pick(&[
                    PasswordKind::Correct,
                    PasswordKind::Correct,
                    PasswordKind::Correct,
                    PasswordKind::Wrong,
                    PasswordKind::Null,
                ]),
                takeover: self.rng.bool(),
            },
            5..=6 => Step::Disconnect { client },
            7..=24 => {
                self.pipelined = true;
                let count = self.rng.usize(2..9);
                let ops = (0..count).map(|_| self.common_op()).collect();
                self.pipelined = false;
                Step::Requests { client, ops }
            }
            25..=32 => Step::Requests {
                client,
                ops: vec![self.unpipelined_op()],
            },
            _ => Step::Requests {
                client,
                ops: vec![self.common_op()],
            },
        }
    }

    /// Generates an operation that must not be pipelined, because its reply can overtake other
    /// replies or the server may close the connection.
    fn unpipelined_op(&mut self) -> Op {
        match self.rng.u32(..100) {
            0..=31 => {
                let auth = self.pick(&["u1:p1", "u1:p1", "u2:p2", "nocolon", "", ":", "a:b:c"]);
                self.auth("digest", auth.as_bytes())
            }
            32..=33 => self.auth("digest", format!("super:{SUPER_PASSWORD}").as_bytes()),
            34..=37 => self.auth("ip", b"whatever"),
            38..=40 => {
                let scheme = self.pick(&["world", "nonsense", ""]);
                self.auth(scheme, b"x")
            }
            41..=50 => Op::new(OpCode::CLOSE_SESSION, Request::Empty),
            51..=55 => {
                let code =
                    self.pick(&[OpCode(0), OpCode(10), OpCode(77), OpCode(-7), OpCode(1000)]);
                Op::new(code, Request::Unknown(Bytes::from_static(b"\0\0\0\x01x")))
            }
            56..=75 => Op::new(OpCode::WHO_AM_I, Request::Empty),
            76..=80 => Op::new(
                OpCode::SASL,
                Request::Sasl(SaslRequest {
                    token: Secret(Some(Bytes::new())),
                }),
            ),
            81..=84 => {
                let body = ReconfigRequest {
                    joining_servers: Ustring::null(),
                    leaving_servers: "3".into(),
                    new_members: Ustring::null(),
                    cur_config_id: -1,
                };
                Op::new(OpCode::RECONFIG, Request::Reconfig(body))
            }
            _ if self.restarts => self.read(),
            _ => self.quota(),
        }
    }

    fn auth(&self, scheme: &'static str, auth: &[u8]) -> Op {
        let body = AuthPacket {
            auth_type: 0,
            scheme: scheme.into(),
            auth: Bytes::copy_from_slice(auth).into(),
        };
        Op::new(OpCode::AUTH, Request::Auth(body))
    }

    /// Generates an operation that creates, updates, deletes or reads the quota nodes of `/q`.
    fn quota(&mut self) -> Op {
        let limits = "/zookeeper/quota/q/zookeeper_limits";
        let stats = "/zookeeper/quota/q/zookeeper_stats";
        let text = self.pick(&[
            "count=3,bytes=20",
            "count=-1,bytes=-1=;byteHardLimit=40;countHardLimit=6",
            "count=5,bytes=-1=;countHardLimit=4",
            "count=-1,bytes=-1=;byteHardLimit=30",
        ]);
        let data = Some(Bytes::from_static(text.as_bytes()));
        let acl = Some(vec![Acl::open_unsafe()]);
        match self.rng.u32(..8) {
            0 | 1 => {
                let body = CreateRequest {
                    path: limits.into(),
                    data,
                    acl,
                    flags: 0,
                };
                Op::new(OpCode::CREATE, Request::Create(body))
            }
            2 => {
                let data = Some(Bytes::from_static(b"count=0,bytes=0"));
                let body = CreateRequest {
                    path: stats.into(),
                    data,
                    acl,
                    flags: 0,
                };
                Op::new(OpCode::CREATE, Request::Create(body))
            }
            3 => Op::new(
                OpCode::SET_DATA,
                Request::SetData(SetDataRequest {
                    path: limits.into(),
                    data,
                    version: -1,
                }),
            ),
            4 if self.chance(40) => {
                let path = self.pick(&[limits, stats]);
                Op::new(
                    OpCode::DELETE,
                    Request::Delete(DeleteRequest {
                        path: path.into(),
                        version: -1,
                    }),
                )
            }
            _ => {
                let path = self.pick(&[limits, stats, stats]);
                Op::new(
                    OpCode::GET_DATA,
                    Request::PathWatch(PathWatchRequest {
                        path: path.into(),
                        watch: false,
                    }),
                )
            }
        }
    }

    fn common_op(&mut self) -> Op {
        let mut op = match self.rng.u32(..100) {
            0..=21 => self.create(),
            22..=31 => {
                let path = self.path();
                let version = self.version();
                Op::new(
                    OpCode::DELETE,
                    Request::Delete(DeleteRequest {
                        path: path.into(),
                        version,
                    }),
                )
            }
            32..=41 => {
                let (path, data, version) = (self.path(), self.data(), self.version());
                Op::new(
                    OpCode::SET_DATA,
                    Request::SetData(SetDataRequest {
                        path: path.into(),
                        data,
                        version,
                    }),
                )
            }
            42..=62 => self.read(),
            63..=66 => {
                let path = self.path();
                Op::new(
                    OpCode::GET_ACL,
                    Request::Path(PathRequest { path: path.into() }),
                )
            }
            // See `setACL-in-flight` in `DIFFERENCES`.
            67..=71 if !self.pipelined => self.set_acl(),
            67..=71 => self.read(),
            72 => {
                let path = self.echoed_path();
                Op::new(
                    OpCode::SYNC,
                    Request::Path(PathRequest { path: path.into() }),
                )
            }
            73..=81 => self.multi(),
            82..=84 => self.multi_read(),
            85..=89 => self.add_watch(),
            90..=93 => self.check_or_remove_watches(),
            94..=95 => self.set_watches(),
            96 => {
                let prefix = self.pick(&["/", "", "/o", "/o/a", "/l", "/nowhere"]);
                Op::new(
                    OpCode::GET_EPHEMERALS,
                    Request::Path(PathRequest {
                        path: prefix.into(),
                    }),
                )
            }
            _ => {
                let path = self.path();
                Op::new(
                    OpCode::GET_ALL_CHILDREN_NUMBER,
                    Request::Path(PathRequest { path: path.into() }),
                )
            }
        };
        // See `undecodable-write` in `DEVIATIONS_38`.
        let may_truncate = self.rules.version == ApacheVersion::V39 || !is_write(op.code);
        op.corruption = match self.rng.u32(..100) {
            0 if may_truncate => Corruption::Truncate(self.rng.usize(..1000)),
            1 => Corruption::TrailingZeros(self.rng.usize(1..9)),
            _ => Corruption::None,
        };
        op
    }
}

/// Returns whether the operation is assigned a zxid.
fn is_write(code: OpCode) -> bool {
    matches!(
        code,
        OpCode::CREATE
            | OpCode::CREATE2
            | OpCode::CREATE_CONTAINER
            | OpCode::CREATE_TTL
            | OpCode::DELETE
            | OpCode::SET_DATA
            | OpCode::SET_ACL
            | OpCode::MULTI
    )
}
