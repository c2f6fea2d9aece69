//! Generators for requests that add, check, remove and restore watches.

use zk_proto::jute::Ustring;
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, Request, SetWatches, SetWatches2, WatcherType,
    WatcherTypeRequest,
};
use zk_proto::{OpCode, Zxid};

use super::Generator;
use super::arguments::{WatchKind, may_deny_read};
use crate::differential::ApacheVersion;
use crate::differential::step::{Op, SeenZxid};

impl Generator {
    pub(super) fn add_watch(&mut self) -> Op {
        let (kind, mode) = self.pick(&[
            (WatchKind::Persistent, AddWatchMode::PERSISTENT),
            (WatchKind::Recursive, AddWatchMode::PERSISTENT_RECURSIVE),
        ]);
        let path = self.watch_path(kind);
        let mode = if self.chance(3) {
            AddWatchMode(self.pick(&[2, -1]))
        } else {
            mode
        };
        Op::new(
            OpCode::ADD_WATCH,
            Request::AddWatch(AddWatchRequest {
                path: path.into(),
                mode,
            }),
        )
    }

    pub(super) fn check_or_remove_watches(&mut self) -> Op {
        let v38 = self.rules.version == ApacheVersion::V38;
        let code = if v38 {
            // On 3.8.0, checkWatches also matches the watches of other connections, so never send
            // it.
            OpCode::REMOVE_WATCHES
        } else {
            self.pick(&[OpCode::CHECK_WATCHES, OpCode::REMOVE_WATCHES])
        };
        let mut types = vec![1, 2, 3, 0, 6];
        let path = if v38 && self.rng.bool() {
            types = vec![3, 3, 0];
            self.readable_path()
        } else {
            self.watch_path(WatchKind::OneShot)
        };
        if !v38 {
            types.extend([4, 5]);
        }
        let watcher_type = WatcherType(self.pick(&types));
        Op::new(
            code,
            Request::WatcherType(WatcherTypeRequest {
                path: path.into(),
                watcher_type,
            }),
        )
    }

    pub(super) fn set_watches(&mut self) -> Op {
        let list = |generator: &mut Self, kind: WatchKind| {
            let count = generator.rng.usize(..3);
            let paths = (0..count).map(|_| generator.watch_path(kind));
            // Skip nodes that may deny READ (known difference `setWatches-unreadable`).
            let readable = paths.filter(|path| kind != WatchKind::OneShot || !may_deny_read(path));
            Some(readable.map(Ustring::from).collect::<Vec<_>>())
        };
        let data_watches = list(self, WatchKind::OneShot);
        let exist_watches = list(self, WatchKind::OneShot);
        let child_watches = list(self, WatchKind::OneShot);
        let relative_zxid = Zxid(0);
        let mut op = if self.rng.bool() {
            let body = SetWatches {
                relative_zxid,
                data_watches,
                exist_watches,
                child_watches,
            };
            Op::new(OpCode::SET_WATCHES, Request::SetWatches(body))
        } else {
            let body = SetWatches2 {
                relative_zxid,
                data_watches,
                exist_watches,
                child_watches,
                persistent_watches: list(self, WatchKind::Persistent),
                persistent_recursive_watches: list(self, WatchKind::Recursive),
            };
            Op::new(OpCode::SET_WATCHES2, Request::SetWatches2(body))
        };
        op.relative_zxid = Some(self.pick(&[SeenZxid::Zero, SeenZxid::Last, SeenZxid::Ahead]));
        op
    }
}
