//! The serde representation of a payload, in the same form as a `Vec<u8>`.

use bytes::Bytes;
use serde::{Deserialize as _, Deserializer, Serializer};

pub(crate) fn serialize<S: Serializer>(data: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(data)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
    Vec::<u8>::deserialize(input).map(Bytes::from)
}
