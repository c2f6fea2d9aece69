//! Create options (mode, TTL and ACL) and their validation, shared by `create` and `multi`.
//!
//! This module derives the opcode from the create mode, so a TTL request can never have the flags
//! of a non-TTL mode. Such a request can permanently halt an Apache ZooKeeper server.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::create_mode::ttl_ms;
use zk_proto::jute::Ustring;
use zk_proto::session::{CreateRequest, CreateTtlRequest, MultiOp};
use zk_proto::{Acl, CreateMode, OpCode};

use crate::view::View;

/// The mode, TTL and ACL of a node to create.
///
/// As in Curator, the default is a persistent node with an open ACL, unless the view has an ACL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CreateOptions {
    pub(super) mode: CreateMode,
    /// The TTL, which is rounded up to whole milliseconds when sent.
    pub(super) ttl: Option<Duration>,
    /// The node's ACL, or `None` to use the client's default ACL.
    pub(super) acl: Option<Vec<Acl>>,
}

impl From<CreateMode> for CreateOptions {
    fn from(mode: CreateMode) -> Self {
        Self {
            mode,
            ttl: None,
            acl: None,
        }
    }
}

/// Invalid create options, detected before the request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CreateOptionsError {
    /// A TTL was set for a non-TTL mode.
    #[error(
        "a TTL requires a TTL mode; call mode() with CreateMode::PersistentWithTtl or \
         PersistentSequentialWithTtl"
    )]
    TtlWithoutTtlMode,
    /// A TTL mode was selected without a TTL.
    #[error("the create mode requires a TTL; set one with ttl()")]
    TtlMissing,
    /// The TTL is outside the range of 1 ms to 2^40 - 1 ms (about 34.8 years).
    #[error("the TTL must be between 1 ms and 2^40 - 1 ms")]
    TtlOutOfRange,
    /// The ACL is empty. Servers reject this because it would make the node inaccessible.
    #[error("the ACL must not be empty")]
    AclEmpty,
}

impl CreateOptions {
    /// Applies the view's settings for a node at `path`, and validates the result.
    pub(crate) fn resolve(
        &self,
        view: &View,
        path: &str,
    ) -> Result<CheckedOptions, CreateOptionsError> {
        let mut checked = self.check(view.acl(path).as_deref())?;
        if view.without_containers && checked.mode == CreateMode::Container {
            checked.mode = CreateMode::Persistent;
        }
        Ok(checked)
    }

    /// Validates the options, using `view_acl` if no ACL was set explicitly.
    fn check(&self, view_acl: Option<&[Acl]>) -> Result<CheckedOptions, CreateOptionsError> {
        let acl = match self.acl.as_deref().or(view_acl) {
            Some(acl) => acl.to_vec(),
            None => vec![Acl::open_unsafe()],
        };
        if acl.is_empty() {
            return Err(CreateOptionsError::AclEmpty);
        }
        let ttl_ms = match (self.mode.is_ttl(), self.ttl) {
            (false, None) => None,
            (false, Some(_)) => return Err(CreateOptionsError::TtlWithoutTtlMode),
            (true, None) => return Err(CreateOptionsError::TtlMissing),
            (true, Some(ttl)) => Some(ttl_ms(ttl).ok_or(CreateOptionsError::TtlOutOfRange)?),
        };
        Ok(CheckedOptions {
            mode: self.mode,
            acl,
            ttl_ms,
        })
    }
}

/// Validated options. A create request can only be built from this type.
#[derive(Clone, Debug)]
pub(crate) struct CheckedOptions {
    mode: CreateMode,
    acl: Vec<Acl>,
    ttl_ms: Option<i64>,
}

impl CheckedOptions {
    /// Returns the opcode for the create mode. Modes other than container and TTL use `create2`,
    /// whose reply includes the `Stat`.
    pub(crate) fn opcode(&self) -> OpCode {
        self.request(Ustring::null(), None).op()
    }

    /// Builds the request body for [`opcode`](Self::opcode). The body can be sent alone or as part
    /// of a multi.
    pub(crate) fn request<'p>(&self, path: Ustring<'p>, data: Option<Bytes>) -> MultiOp<'p> {
        let acl = Some(self.acl.clone());
        let flags = self.mode.flags();
        match (self.ttl_ms, self.mode) {
            (Some(ttl), _) => MultiOp::CreateTtl(CreateTtlRequest {
                path,
                data,
                acl,
                flags,
                ttl,
            }),
            (None, CreateMode::Container) => MultiOp::CreateContainer(CreateRequest {
                path,
                data,
                acl,
                flags,
            }),
            (None, _) => MultiOp::Create2(CreateRequest {
                path,
                data,
                acl,
                flags,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::create_mode::MAX_TTL_MS;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    impl CreateOptions {
        fn ttl(mut self, ttl: Duration) -> Self {
            self.ttl = Some(ttl);
            self
        }

        fn acl(mut self, acl: Vec<Acl>) -> Self {
            self.acl = Some(acl);
            self
        }
    }

    fn opcode(options: &CreateOptions) -> Result<OpCode, CreateOptionsError> {
        options.check(None).map(|checked| checked.opcode())
    }

    #[test]
    fn each_mode_maps_to_its_opcode() {
        use CreateMode::*;
        for mode in [
            Persistent,
            Ephemeral,
            PersistentSequential,
            EphemeralSequential,
        ] {
            assert_eq!(opcode(&mode.into()), Ok(OpCode::CREATE2));
        }
        assert_eq!(opcode(&Container.into()), Ok(OpCode::CREATE_CONTAINER));
        for mode in [PersistentWithTtl, PersistentSequentialWithTtl] {
            assert_eq!(
                opcode(&CreateOptions::from(mode).ttl(MS)),
                Ok(OpCode::CREATE_TTL)
            );
        }
    }

    #[test]
    fn ttl_is_required_for_ttl_modes_and_rejected_otherwise() {
        let container = CreateOptions::from(CreateMode::Container).ttl(MS);
        assert_eq!(
            opcode(&container),
            Err(CreateOptionsError::TtlWithoutTtlMode)
        );
        let ttl = CreateOptions::from(CreateMode::PersistentWithTtl);
        assert_eq!(opcode(&ttl), Err(CreateOptionsError::TtlMissing));
    }

    #[test]
    fn out_of_range_ttl_is_rejected() {
        let with = |ttl| opcode(&CreateOptions::from(CreateMode::PersistentWithTtl).ttl(ttl));
        assert_eq!(with(Duration::ZERO), Err(CreateOptionsError::TtlOutOfRange));
        assert_eq!(
            with(Duration::from_nanos(1)),
            Ok(OpCode::CREATE_TTL),
            "a sub-millisecond TTL should be rounded up to 1 ms"
        );
        assert_eq!(with(MS * ((1u64 << 31) as u32)), Ok(OpCode::CREATE_TTL));
        assert_eq!(
            with(Duration::from_millis(MAX_TTL_MS as u64)),
            Ok(OpCode::CREATE_TTL)
        );
        assert_eq!(
            with(Duration::from_millis(MAX_TTL_MS as u64 + 1)),
            Err(CreateOptionsError::TtlOutOfRange)
        );
        assert_eq!(with(Duration::MAX), Err(CreateOptionsError::TtlOutOfRange));
    }

    #[test]
    fn acl_option_overrides_default_acl_of_client() {
        let (view, explicit) = ([Acl::read_unsafe()], vec![Acl::creator_all()]);
        let acl = |options: &CreateOptions, view| options.check(view).map(|checked| checked.acl);
        let plain = CreateOptions::default();
        assert_eq!(acl(&plain, None), Ok(vec![Acl::open_unsafe()]));
        assert_eq!(acl(&plain, Some(&view)), Ok(view.to_vec()));
        assert_eq!(
            acl(&plain.clone().acl(explicit.clone()), Some(&view)),
            Ok(explicit)
        );
        assert_eq!(acl(&plain, Some(&[])), Err(CreateOptionsError::AclEmpty));
    }

    #[test]
    fn empty_acl_is_rejected() {
        assert_eq!(
            opcode(&CreateOptions::default().acl(vec![])),
            Err(CreateOptionsError::AclEmpty)
        );
    }
}
