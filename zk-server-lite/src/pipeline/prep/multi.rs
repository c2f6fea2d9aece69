//! Multi: several operations as one transaction, which are all done or not at all.

use bytes::{BufMut, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Encode, Reader};
use zk_proto::session::MultiOp;
use zk_proto::txn::Txn;
use zk_proto::{CreateMode, ErrorCode, OpCode};

use super::Prep;
use super::checks::PrepContext;
use super::create::split_ttl;
use super::outstanding::{PreparedOp, UndoLog};

impl Prep {
    /// Prepares each operation, with the effects of those before it. If one fails, all are undone; the transaction then has
    /// the error of that operation, and changes nothing.
    ///
    /// # Errors
    /// When the request makes no sense as a whole, or is too long for the log: what was done for it is the caller's to take
    /// back.
    pub(crate) fn prepare_multi(
        &mut self,
        ctx: &PrepContext<'_>,
        reader: &mut Reader<'_>,
        undo: &mut UndoLog,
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
                    let prepared = self.prepare_multi_op(ctx, op, undo);
                    match prepared {
                        Ok((op, operation)) => {
                            end_frame(&mut self.scratch, mark);
                            self.scratch[start..start + 4].copy_from_slice(&op.0.to_be_bytes());
                            // The whole is refused before more of it is built.
                            self.check_size(ctx)?;
                            Ok(operation)
                        }
                        // A path that is null is no failed operation but a request that makes no sense.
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
        // A frame holds fewer operations than it has bytes.
        let count = i32::try_from(count).map_err(|_| ErrorCode::MARSHALLING_ERROR)?;
        self.scratch[count_offset..count_offset + 4].copy_from_slice(&count.to_be_bytes());
        if let Some(failed_index) = failed_index {
            self.changes.roll_back(undo);
            for operation in self.operations.range_mut(first_op..first_op + failed_index) {
                *operation = PreparedOp::Error(ErrorCode::OK);
            }
        }
        Ok(())
    }

    /// Prepares one operation; returns its type in the log, too.
    fn prepare_multi_op(
        &mut self,
        ctx: &PrepContext<'_>,
        op: MultiOp<'_>,
        undo: &mut UndoLog,
    ) -> Result<(OpCode, PreparedOp), ErrorCode> {
        let mut create = |op, create, ttl| {
            self.prepare_create(ctx, op, create, ttl, undo)
                .map(|operation| (op, operation))
        };
        match op {
            // In a multi, and only there, Java makes a container of every create with a container's flags.
            MultiOp::Create(request) | MultiOp::Create2(request)
                if request.flags == CreateMode::Container.flags() =>
            {
                create(OpCode::CREATE_CONTAINER, request, -1)
            }
            MultiOp::Create(request) => create(OpCode::CREATE, request, -1),
            MultiOp::Create2(request) => create(OpCode::CREATE2, request, -1),
            MultiOp::CreateContainer(request) => create(OpCode::CREATE_CONTAINER, request, -1),
            MultiOp::CreateTtl(request) => {
                let (request, ttl) = split_ttl(request);
                create(OpCode::CREATE_TTL, request, ttl)
            }
            MultiOp::Delete(request) => self
                .prepare_delete(ctx, request, undo)
                .map(|operation| (OpCode::DELETE, operation)),
            MultiOp::SetData(request) => self
                .prepare_set_data(ctx, request, undo)
                .map(|operation| (OpCode::SET_DATA, operation)),
            MultiOp::Check(request) => self
                .prepare_check(ctx, request)
                .map(|operation| (OpCode::CHECK, operation)),
            // Reads were refused before; an operation added to the protocol is refused until it has a meaning here.
            _ => Err(ErrorCode::MARSHALLING_ERROR),
        }
    }
}

/// The record of an operation that failed, as multis hold it.
fn put_error(code: ErrorCode, out: &mut BytesMut) {
    out.put_i32(OpCode::ERROR.0);
    let mark = begin_frame(out);
    Txn::Error(code).encode(out);
    end_frame(out, mark);
}
