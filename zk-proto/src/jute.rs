//! Primitives and traits for Jute, the serialization format of all ZooKeeper records.
//!
//! Integers are big-endian. A record is the concatenation of its fields, without tags or padding.
//! Buffers, strings and vectors start with a four-byte length or count, where -1 means null.
//!
//! Decoding is zero-copy: a string is a slice of the frame, and a buffer is a [`Bytes`] that shares
//! the frame's memory. The capacity reserved for a vector is bounded by the bytes remaining in the
//! frame, regardless of its declared count.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::{DecodeError, DecodeErrorKind};

/// A type that can be encoded as Jute.
pub trait Encode {
    /// Appends the record's fields to `out`.
    fn encode(&self, out: &mut BytesMut);
}

/// A type that can be decoded from Jute.
pub trait Decode<'a>: Sized {
    /// Decodes the record at the reader's current position.
    ///
    /// # Errors
    /// Fails if the input is truncated or malformed. The reader's position is then unspecified.
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError>;
}

/// A nullable string that borrows from the frame when possible.
///
/// Invalid UTF-8 is replaced with U+FFFD, as in the Java implementation. Valid strings always
/// re-encode to their original bytes. A null string is not equal to an empty string.
#[derive(Debug, Clone, PartialEq, Eq, Default, PartialOrd, Ord, Hash)]
pub struct Ustring<'a>(pub Option<Cow<'a, str>>);

impl<'a> Ustring<'a> {
    /// Returns the null string, which is encoded with length -1.
    #[must_use]
    pub fn null() -> Self {
        Self(None)
    }

    /// Returns the string, or `None` if it is null.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns the string, or `""` if it is null.
    #[must_use]
    pub fn or_empty(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Converts this into an owned string that no longer borrows from the frame.
    #[must_use]
    pub fn into_owned(self) -> Ustring<'static> {
        Ustring(self.0.map(|text| Cow::Owned(text.into_owned())))
    }
}

impl<'a> From<&'a str> for Ustring<'a> {
    fn from(text: &'a str) -> Self {
        Self(Some(Cow::Borrowed(text)))
    }
}

impl From<String> for Ustring<'_> {
    fn from(text: String) -> Self {
        Self(Some(Cow::Owned(text)))
    }
}

/// A cursor that reads Jute primitives from a frame.
///
/// ```
/// use bytes::Bytes;
/// use zk_proto::jute::Reader;
///
/// let frame = Bytes::from_static(&[0, 0, 0, 7, 0, 0, 0, 2, b'/', b'a']);
/// let mut reader = Reader::new(&frame, "Example");
/// assert_eq!(reader.int("number")?, 7);
/// assert_eq!(reader.ustring("path")?.as_str(), Some("/a"));
/// assert!(reader.int("more").is_err());
/// # Ok::<(), zk_proto::DecodeError>(())
/// ```
#[derive(Debug)]
pub struct Reader<'a> {
    frame: &'a Bytes,
    position: usize,
    /// The offset at which reading stops. This is the end of the frame or of the current nested
    /// record, and never exceeds `frame.len()`.
    end: usize,
    record: &'static str,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `frame`, using `record` as the record name in errors.
    #[must_use]
    pub fn new(frame: &'a Bytes, record: &'static str) -> Self {
        Self {
            frame,
            position: 0,
            end: frame.len(),
            record,
        }
    }

    /// Sets the record name used in errors and returns the previous name.
    ///
    /// The decoder of a nested record should restore the previous name when it finishes.
    pub fn enter(&mut self, record: &'static str) -> &'static str {
        std::mem::replace(&mut self.record, record)
    }

    /// Returns the number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.end - self.position
    }

    /// Returns the number of bytes read so far.
    #[must_use]
    pub fn position(&self) -> usize {
        self.position
    }

    /// Returns the unread bytes without copying or consuming them.
    #[must_use]
    pub fn rest(&self) -> Bytes {
        self.frame.slice(self.position..self.end)
    }

    /// Consumes `expected` and returns `true` if the remaining input starts with it. Otherwise,
    /// returns `false`.
    pub(crate) fn skip_if(&mut self, expected: &[u8]) -> bool {
        let matches = self.frame[self.position..self.end].starts_with(expected);
        if matches {
            self.position += expected.len();
        }
        matches
    }

    /// Prevents reads past offset `end` and returns the previous limit.
    ///
    /// `end` must lie between the current position and the current limit.
    pub(crate) fn push_limit(&mut self, end: usize) -> usize {
        debug_assert!(
            (self.position..=self.end).contains(&end),
            "new limit must lie within the unread input"
        );
        std::mem::replace(&mut self.end, end)
    }

    /// Restores the limit that [`push_limit`](Self::push_limit) replaced, and moves the cursor to
    /// `position`. This skips any unread bytes of the nested record.
    pub(crate) fn pop_limit(&mut self, previous_end: usize, position: usize) {
        self.end = previous_end;
        self.position = position;
    }

    /// Creates an error reporting that `field` has an invalid value. The error's offset is the
    /// reader's current position.
    #[must_use]
    pub fn bad_value(&self, field: &'static str, value: i64) -> DecodeError {
        self.error(field, DecodeErrorKind::BadValue(value))
    }

    fn error(&self, field: &'static str, kind: DecodeErrorKind) -> DecodeError {
        DecodeError {
            record: self.record,
            field,
            offset: self.position,
            kind,
        }
    }

    fn take(&mut self, field: &'static str, needed: usize) -> Result<&'a [u8], DecodeError> {
        if needed > self.remaining() {
            return Err(self.truncated(field, needed));
        }
        let start = self.position;
        self.position += needed;
        Ok(&self.frame[start..self.position])
    }

    #[inline]
    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        // This is the hot path for most records, so the error is constructed out of line.
        match self.frame[self.position..self.end].first_chunk() {
            Some(bytes) => {
                self.position += N;
                Ok(*bytes)
            }
            None => Err(self.truncated(field, N)),
        }
    }

    #[cold]
    #[inline(never)]
    fn truncated(&self, field: &'static str, needed: usize) -> DecodeError {
        let available = self.remaining();
        self.error(field, DecodeErrorKind::Truncated { needed, available })
    }

    /// Reads a four-byte integer.
    ///
    /// # Errors
    /// Fails if fewer than four bytes remain.
    #[inline]
    pub fn int(&mut self, field: &'static str) -> Result<i32, DecodeError> {
        Ok(i32::from_be_bytes(self.array(field)?))
    }

    /// Reads an eight-byte integer.
    ///
    /// # Errors
    /// Fails if fewer than eight bytes remain.
    #[inline]
    pub fn long(&mut self, field: &'static str) -> Result<i64, DecodeError> {
        Ok(i64::from_be_bytes(self.array(field)?))
    }

    /// Reads a one-byte boolean. As in Java, any nonzero value is `true`.
    ///
    /// # Errors
    /// Fails if no bytes remain.
    pub fn boolean(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        Ok(self.take(field, 1)?[0] != 0)
    }

    /// Reads the length of a buffer or string and checks that it fits in the remaining input.
    /// Returns `None` for null.
    fn length(&mut self, field: &'static str) -> Result<Option<usize>, DecodeError> {
        let start = self.position;
        let length = self.int(field)?;
        if length == -1 {
            return Ok(None);
        }
        let error = |kind| DecodeError {
            record: self.record,
            field,
            offset: start,
            kind,
        };
        let Ok(needed) = usize::try_from(length) else {
            return Err(error(DecodeErrorKind::NegativeLength(length)));
        };
        if needed > self.remaining() {
            return Err(error(DecodeErrorKind::Truncated {
                needed,
                available: self.remaining(),
            }));
        }
        Ok(Some(needed))
    }

    /// Reads a buffer without copying it.
    ///
    /// The returned slice keeps the whole frame's memory alive.
    ///
    /// # Errors
    /// Fails if the length is less than -1 or exceeds the remaining input.
    pub fn buffer(&mut self, field: &'static str) -> Result<Option<Bytes>, DecodeError> {
        let Some(length) = self.length(field)? else {
            return Ok(None);
        };
        let start = self.position;
        self.position += length;
        Ok(Some(self.frame.slice(start..self.position)))
    }

    /// Reads a string, borrowing from the frame if it is valid UTF-8.
    ///
    /// # Errors
    /// Fails if the length is less than -1 or exceeds the remaining input.
    pub fn ustring(&mut self, field: &'static str) -> Result<Ustring<'a>, DecodeError> {
        let Some(length) = self.length(field)? else {
            return Ok(Ustring(None));
        };
        let bytes = self.take(field, length)?;
        // Try `from_utf8` first: it validates ASCII several bytes at a time, whereas
        // `from_utf8_lossy` works byte by byte.
        Ok(Ustring(Some(match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text),
            Err(_) => String::from_utf8_lossy(bytes),
        })))
    }

    /// Reads a vector, calling `item` to decode each element.
    ///
    /// As in Java, any negative count is treated as null.
    ///
    /// # Errors
    /// Returns the first error from `item`. If the declared count is too large, decoding fails when
    /// the input runs out.
    pub fn vector<T>(
        &mut self,
        field: &'static str,
        mut item: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let Ok(count) = usize::try_from(self.int(field)?) else {
            return Ok(None);
        };
        // The declared count is untrusted, so cap the initial capacity by the remaining input. An
        // element takes at least four bytes on the wire and may take more in memory.
        let mut items = Vec::with_capacity(count.min(self.remaining() / size_of::<T>().max(4)));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(Some(items))
    }
}

/// Appends a four-byte integer.
pub fn put_int(out: &mut BytesMut, value: i32) {
    out.put_i32(value);
}

/// Appends an eight-byte integer.
pub fn put_long(out: &mut BytesMut, value: i64) {
    out.put_i64(value);
}

/// Appends a boolean as one byte.
pub fn put_bool(out: &mut BytesMut, value: bool) {
    out.put_u8(u8::from(value));
}

/// Appends a buffer, encoding `None` as null. See [`put_count`] for the length limit.
pub fn put_buffer(out: &mut BytesMut, value: Option<&[u8]>) {
    match value {
        None => out.put_i32(-1),
        Some(bytes) => {
            put_count(out, bytes.len());
            out.put_slice(bytes);
        }
    }
}

/// Appends a string, encoding `None` as null. See [`put_count`] for the length limit.
pub fn put_ustring(out: &mut BytesMut, value: Option<&str>) {
    put_buffer(out, value.map(str::as_bytes));
}

/// Appends a vector, encoding `None` as null. See [`put_count`] for the length limit.
pub fn put_vector<T>(
    out: &mut BytesMut,
    items: Option<&[T]>,
    mut item: impl FnMut(&mut BytesMut, &T),
) {
    match items {
        None => out.put_i32(-1),
        Some(items) => {
            put_count(out, items.len());
            for element in items {
                item(out, element);
            }
        }
    }
}

/// Appends a length or count, saturating at `i32::MAX`.
///
/// A value that large implies that the frame exceeds the maximum frame size. The caller must reject
/// such a frame instead of sending it.
pub fn put_count(out: &mut BytesMut, count: usize) {
    out.put_i32(i32::try_from(count).unwrap_or(i32::MAX));
}

/// A type that can be used as a field in `record!`.
pub(crate) trait Field<'a>: Sized {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError>;
    fn write(&self, out: &mut BytesMut);

    /// Reads a vector of this type. Implementations can override this to decode common values
    /// faster.
    fn read_vector(
        reader: &mut Reader<'a>,
        field: &'static str,
    ) -> Result<Option<Vec<Self>>, DecodeError> {
        reader.vector(field, |reader| Self::read(reader, field))
    }

    /// Writes a vector of this type, encoding `None` as null.
    fn write_vector(items: Option<&[Self]>, out: &mut BytesMut) {
        put_vector(out, items, |out, item| item.write(out));
    }
}

impl<'a> Field<'a> for i32 {
    #[inline]
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        reader.int(field)
    }
    fn write(&self, out: &mut BytesMut) {
        put_int(out, *self);
    }
}

impl<'a> Field<'a> for i64 {
    #[inline]
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        reader.long(field)
    }
    fn write(&self, out: &mut BytesMut) {
        put_long(out, *self);
    }
}

impl<'a> Field<'a> for bool {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        reader.boolean(field)
    }
    fn write(&self, out: &mut BytesMut) {
        put_bool(out, *self);
    }
}

/// An optional boolean at the end of a record, which older peers omit.
///
/// Decoding yields `None` if no input remains. Encoding `None` writes nothing.
impl<'a> Field<'a> for Option<bool> {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        if reader.remaining() == 0 {
            Ok(None)
        } else {
            reader.boolean(field).map(Some)
        }
    }
    fn write(&self, out: &mut BytesMut) {
        if let Some(value) = self {
            put_bool(out, *value);
        }
    }
}

impl<'a> Field<'a> for Option<Bytes> {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        reader.buffer(field)
    }
    fn write(&self, out: &mut BytesMut) {
        put_buffer(out, self.as_deref());
    }
}

impl<'a> Field<'a> for Ustring<'a> {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        reader.ustring(field)
    }
    fn write(&self, out: &mut BytesMut) {
        put_ustring(out, self.as_str());
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<Vec<T>> {
    fn read(reader: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        T::read_vector(reader, field)
    }
    fn write(&self, out: &mut BytesMut) {
        T::write_vector(self.as_deref(), out);
    }
}

/// Implements `Field` for a record so that it can be nested in other records.
macro_rules! record_is_field {
    ($name:ty) => {
        impl<'a> $crate::jute::Field<'a> for $name {
            fn read(
                reader: &mut $crate::jute::Reader<'a>,
                _field: &'static str,
            ) -> Result<Self, $crate::error::DecodeError> {
                $crate::jute::Decode::decode(reader)
            }
            fn write(&self, out: &mut bytes::BytesMut) {
                $crate::jute::Encode::encode(self, out);
            }
        }
    };
}

/// Generates a record's struct, decoder and encoder from a single field list, so that they always
/// agree.
macro_rules! record {
    ($(#[$meta:meta])* pub struct $name:ident<'a> { $($(#[$fmeta:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, Default)]
        pub struct $name<'a> { $($(#[$fmeta])* pub $field: $type,)* }
        $crate::jute::record!(@impl $name, { $name<'a> }, $($field)*);
    };
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$fmeta:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, Default)]
        pub struct $name { $($(#[$fmeta])* pub $field: $type,)* }
        $crate::jute::record!(@impl $name, { $name }, $($field)*);
    };
    (@impl $name:ident, { $full:ty }, $($field:ident)*) => {
        impl<'a> $crate::jute::Decode<'a> for $full {
            fn decode(reader: &mut $crate::jute::Reader<'a>) -> Result<Self, $crate::error::DecodeError> {
                let outer = reader.enter(stringify!($name));
                let record = Self { $($field: $crate::jute::Field::read(reader, stringify!($field))?,)* };
                reader.enter(outer);
                Ok(record)
            }
        }
        impl<'a> $crate::jute::Encode for $full {
            fn encode(&self, out: &mut bytes::BytesMut) {
                $($crate::jute::Field::write(&self.$field, out);)*
            }
        }
        $crate::jute::record_is_field!($full);
    };
}
pub(crate) use {record, record_is_field};
