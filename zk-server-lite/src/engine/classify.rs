//! Facts about requests and transactions that several stages need.

use zk_proto::OpCode;
use zk_proto::jute::Ustring;
use zk_proto::txn::Txn;

/// Returns whether a request of this type produces a transaction.
pub(super) fn is_write(op: OpCode) -> bool {
    matches!(
        op,
        OpCode::CREATE
            | OpCode::CREATE2
            | OpCode::CREATE_CONTAINER
            | OpCode::CREATE_TTL
            | OpCode::DELETE
            | OpCode::DELETE_CONTAINER
            | OpCode::SET_DATA
            | OpCode::SET_ACL
            | OpCode::MULTI
            | OpCode::RECONFIG
            | OpCode::CLOSE_SESSION
    )
}

/// Returns the path of the node that a transaction creates, if any.
pub(crate) fn created_path<'a>(txn: &Txn<'a>) -> Option<Ustring<'a>> {
    match txn {
        Txn::Create(create) | Txn::Create2(create) => Some(create.path.clone()),
        Txn::CreateContainer(create) => Some(create.path.clone()),
        Txn::CreateTtl(create) => Some(create.path.clone()),
        _ => None,
    }
}
