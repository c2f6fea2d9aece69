//! Prepares multi requests, which apply several operations as one atomic transaction.

use bytes::{BufMut, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::{MultiOp, Request};
use zk_proto::txn::Txn;
use zk_proto::{CreateMode, ErrorCode, OpCode};

use super::Prep;
use super::checks::PrepContext;
use super::outstanding::PreparedOp;

impl Prep {
    /// Prepares the operations of a multi in order. Each operation sees the effects of the earlier
    /// ones.
    ///
    /// If an operation fails, all operations are rolled back. The transaction then records the
    /// error and makes no changes.
    ///
    /// # Errors
    ///
    /// Fails if the request is malformed or too large for the log. The caller must then roll back
    /// the operations prepared so far.
    pub(crate) fn prepare_multi(
        &mut self,
        ctx: &PrepContext<'_>,
        reader: &mut Reader<'_>,
    ) -> Result<(), ErrorCode> {
        let first_op = self.operations.len();
        let count_offset = self.scratch.len();
        self.scratch.put_i32(0);
        let mut failed_index = None;
        while let Some(op) =
            MultiOp::decode_next(reader).map_err(|_| ErrorCode::MARSHALLING_ERROR)?
        {
            if op.is_read() {
                return Err(ErrorCode::MARSHALLING_ERROR);
            }
            let prepared = match failed_index {
                None => {
                    let start = self.scratch.len();
                    self.scratch.put_i32(0);
                    let mark = begin_frame(&mut self.scratch);
                    let prepared = self.prepare_multi_op(ctx, op);
                    match prepared {
                        Ok((op, operation)) => {
                            end_frame(&mut self.scratch, mark);
                            self.scratch[start..start + 4].copy_from_slice(&op.0.to_be_bytes());
                            // Check the size after each operation, so that an oversized multi is
                            // rejected early.
                            self.check_size(ctx)?;
                            Ok(operation)
                        }
                        // A null path makes the whole request malformed, not just this operation.
                        Err(ErrorCode::MARSHALLING_ERROR) => {
                            return Err(ErrorCode::MARSHALLING_ERROR);
                        }
                        Err(code) => {
                            self.scratch.truncate(start);
                            failed_index = Some(self.operations.len() - first_op);
                            Err(code)
                        }
                    }
                }
                Some(_) => Err(ErrorCode::RUNTIME_INCONSISTENCY),
            };
            self.operations.push_back(prepared.unwrap_or_else(|code| {
                put_error(code, &mut self.scratch);
                PreparedOp::Error(code)
            }));
        }
        let count = self.operations.len() - first_op;
        // The frame size limit keeps the count within `i32`.
        let count = i32::try_from(count).map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
        self.scratch[count_offset..count_offset + 4].copy_from_slice(&count.to_be_bytes());
        if let Some(failed_index) = failed_index {
            self.changes.roll_back();
            for operation in self.operations.range_mut(first_op..first_op + failed_index) {
                *operation = PreparedOp::Error(ErrorCode::OK);
            }
        }
        Ok(())
    }

    /// Prepares one operation of a multi.
    ///
    /// Returns the opcode to write to the log and the prepared operation.
    fn prepare_multi_op(
        &mut self,
        ctx: &PrepContext<'_>,
        op: MultiOp<'_>,
    ) -> Result<(OpCode, PreparedOp), ErrorCode> {
        let (op, request) = match op {
            // Inside a multi (and only there), Apache ZooKeeper treats any create with the
            // container flags as a createContainer.
            MultiOp::Create(request) | MultiOp::Create2(request)
                if request.flags == CreateMode::Container.flags() =>
            {
                (OpCode::CREATE_CONTAINER, Request::Create(request))
            }
            MultiOp::Create(request) => (OpCode::CREATE, Request::Create(request)),
            MultiOp::Create2(request) => (OpCode::CREATE2, Request::Create(request)),
            MultiOp::CreateContainer(request) => {
                (OpCode::CREATE_CONTAINER, Request::Create(request))
            }
            MultiOp::CreateTtl(request) => (OpCode::CREATE_TTL, Request::CreateTtl(request)),
            MultiOp::Delete(request) => (OpCode::DELETE, Request::Delete(request)),
            MultiOp::SetData(request) => (OpCode::SET_DATA, Request::SetData(request)),
            MultiOp::Check(check) => return Ok((OpCode::CHECK, self.prepare_check(ctx, check)?)),
            // The caller has already rejected reads. Also reject any operation that is added to the
            // protocol but not yet supported here.
            _ => return Err(ErrorCode::MARSHALLING_ERROR),
        };
        let operation = self.prepare(ctx, op, request)?;
        match op {
            // Log this as a plain create, because Apache ZooKeeper 3.8.0 silently stops applying a
            // multi when it reaches a create2 (disk-formats, 3). The reply still includes the
            // `Stat`.
            OpCode::CREATE2 => Ok((OpCode::CREATE, operation)),
            _ => Ok((op, operation)),
        }
    }
}

/// Encodes a failed operation as an entry of a multi transaction.
fn put_error(code: ErrorCode, out: &mut BytesMut) {
    out.put_i32(OpCode::ERROR.0);
    let mark = begin_frame(out);
    Txn::Error(code).encode(out);
    end_frame(out, mark);
}
