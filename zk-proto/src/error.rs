//! The error type for record decoding.

use std::fmt;

/// The reason a field could not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecodeErrorKind {
    /// The frame ended before the field was complete.
    Truncated {
        /// The number of bytes the field requires.
        needed: usize,
        /// The number of bytes remaining in the frame.
        available: usize,
    },
    /// A buffer or string has a length less than -1. The only valid negative length is -1, which
    /// means null.
    NegativeLength(i32),
    /// The field has an invalid value, such as an unknown transaction type.
    BadValue(i64),
}

/// An error returned when a frame, log entry or snapshot does not contain the expected record.
///
/// Decoders check a declared length against the remaining input before they allocate, so a bogus
/// length cannot trigger a large allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecodeError {
    /// The name of the record being decoded.
    pub record: &'static str,
    /// The name of the field that failed to decode.
    pub field: &'static str,
    /// The byte offset of the field from the start of the frame.
    pub offset: usize,
    /// The reason decoding failed.
    pub kind: DecodeErrorKind,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cannot decode {}.{} at offset {}: ",
            self.record, self.field, self.offset
        )?;
        match self.kind {
            DecodeErrorKind::Truncated { needed, available } => {
                write!(f, "expected {needed} bytes, found only {available}")
            }
            DecodeErrorKind::NegativeLength(len) => {
                write!(f, "invalid negative length {len} (only -1 is allowed)")
            }
            DecodeErrorKind::BadValue(value) => write!(f, "invalid value {value}"),
        }
    }
}

impl std::error::Error for DecodeError {}
