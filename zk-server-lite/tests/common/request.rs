//! Constructors for the requests that `testkit::raw` lacks.

use bytes::Bytes;
use zk_proto::jute::Ustring;
use zk_proto::session::{
    AddWatchMode, AddWatchRequest, AuthPacket, CheckVersionRequest, CreateRequest,
    CreateTtlRequest, DeleteRequest, PathWatchRequest, SetAclRequest, SetDataRequest,
};
use zk_proto::{Acl, Id, Perms};

fn owned(text: &str) -> Ustring<'static> {
    text.to_owned().into()
}

/// Returns an ACL entry.
pub(crate) fn acl(perms: Perms, scheme: &'static str, id: &str) -> Acl {
    let id = Id::new(scheme, id.to_owned());
    Acl { perms, id }
}

/// Returns a request that creates a node with null data.
pub(crate) fn create_with_acl(path: &str, acl: Vec<Acl>, flags: i32) -> CreateRequest<'static> {
    CreateRequest {
        path: owned(path),
        data: None,
        acl: Some(acl),
        flags,
    }
}

/// Returns a request that creates a node with null data and an open ACL.
pub(crate) fn create(path: &str, flags: i32) -> CreateRequest<'static> {
    create_with_acl(path, vec![Acl::open_unsafe()], flags)
}

/// Returns a request that creates a node that only the client's own identities may access.
pub(crate) fn create_private(path: &str, flags: i32) -> CreateRequest<'static> {
    create_with_acl(path, vec![acl(Perms::ALL, "auth", "")], flags)
}

pub(crate) fn create_ttl(path: &str, flags: i32, ttl: i64) -> CreateTtlRequest<'static> {
    CreateTtlRequest {
        path: owned(path),
        data: None,
        acl: Some(vec![Acl::open_unsafe()]),
        flags,
        ttl,
    }
}

pub(crate) fn read(path: &str, watch: bool) -> PathWatchRequest<'static> {
    let path = owned(path);
    PathWatchRequest { path, watch }
}

pub(crate) fn set_data(path: &str, data: Option<Bytes>, version: i32) -> SetDataRequest<'static> {
    SetDataRequest {
        path: owned(path),
        data,
        version,
    }
}

pub(crate) fn set_acl(path: &str, acl: Option<Vec<Acl>>, version: i32) -> SetAclRequest<'static> {
    let path = owned(path);
    SetAclRequest { path, acl, version }
}

pub(crate) fn delete(path: &str, version: i32) -> DeleteRequest<'static> {
    let path = owned(path);
    DeleteRequest { path, version }
}

pub(crate) fn check(path: &str, version: i32) -> CheckVersionRequest<'static> {
    let path = owned(path);
    CheckVersionRequest { path, version }
}

pub(crate) fn add_watch(path: &str, mode: AddWatchMode) -> AddWatchRequest<'static> {
    let path = owned(path);
    AddWatchRequest { path, mode }
}

pub(crate) fn auth(scheme: &str, credentials: &str) -> AuthPacket<'static> {
    AuthPacket {
        auth_type: 0,
        scheme: owned(scheme),
        auth: Bytes::from(credentials.to_owned()).into(),
    }
}
