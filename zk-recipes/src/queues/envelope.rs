//! The bytes of a node that holds items, as Curator's `ItemSerializer` writes them.
//!
//! Pure. All numbers are big-endian: the version `00010001`; for each item `01`, its length in four bytes, and its bytes; at the end `02`.
//! One node can hold several items.

use bytes::{Buf, BufMut, Bytes, BytesMut};

const VERSION: u32 = 0x0001_0001;
const ITEM_OPCODE: u8 = 1;
const EOF_OPCODE: u8 = 2;

/// How many bytes there are beside those of the items.
pub(super) fn overhead(items: usize) -> usize {
    5 + items * 5
}

pub(super) fn encode<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u32(VERSION);
    for item in items {
        bytes.put_u8(ITEM_OPCODE);
        bytes.put_u32(item.len().try_into().expect("what fits into a node"));
        bytes.put_slice(item);
    }
    bytes.put_u8(EOF_OPCODE);
    bytes.freeze()
}

/// The items; if they cannot be read, why.
pub(super) fn decode(mut bytes: Bytes) -> Result<Vec<Bytes>, &'static str> {
    if bytes.try_get_u32() != Ok(VERSION) {
        return Err("its bytes do not begin as those of an item do");
    }
    let mut items = Vec::new();
    loop {
        match bytes.try_get_u8() {
            Ok(ITEM_OPCODE) => {}
            Ok(EOF_OPCODE) if items.is_empty() => return Err("it holds no item"),
            Ok(EOF_OPCODE) => return Ok(items),
            Ok(_) => return Err("it holds something that is no item"),
            Err(_) => return Err("its end is missing"),
        }
        let length = bytes.try_get_u32().map_err(|_| "its end is missing")?;
        match usize::try_from(length) {
            Ok(length) if length <= bytes.len() => items.push(bytes.split_to(length)),
            _ => return Err("an item in it is longer than the node"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// As Curator 5.4 has written them.
    #[test]
    fn encoding_matches_curator() {
        let one = b"\0\x01\0\x01\x01\0\0\0\x03one\x02";
        assert_eq!(encode(&[Bytes::from("one")]), &one[..]);
        let three = b"\0\x01\0\x01\x01\0\0\0\x01x\x01\0\0\0\x01y\x01\0\0\0\x01z\x02";
        let items = ["x", "y", "z"].map(Bytes::from);
        assert_eq!(encode(&items), &three[..]);
        assert_eq!(three.len(), 3 + overhead(3));
        assert_eq!(decode(Bytes::from_static(three)), Ok(items.to_vec()));
    }

    #[test]
    fn malformed_envelope_reports_reason() {
        for (bytes, reason) in [
            (&b""[..], "its bytes do not begin as those of an item do"),
            (
                b"plain text",
                "its bytes do not begin as those of an item do",
            ),
            (b"\0\x01\0\x01", "its end is missing"),
            (b"\0\x01\0\x01\x02", "it holds no item"),
            (b"\0\x01\0\x01\x07", "it holds something that is no item"),
            (b"\0\x01\0\x01\x01\0\0", "its end is missing"),
            (b"\0\x01\0\x01\x01\0\0\0\x01x", "its end is missing"),
            (
                b"\0\x01\0\x01\x01\xff\xff\xff\xffx\x02",
                "an item in it is longer than the node",
            ),
        ] {
            assert_eq!(decode(Bytes::from_static(bytes)), Err(reason), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn items_round_trip(items: Vec<Vec<u8>>) {
            let items: Vec<_> = items.into_iter().map(Bytes::from).collect();
            prop_assume!(!items.is_empty());
            prop_assert_eq!(decode(encode(&items)), Ok(items));
        }

        #[test]
        fn decode_never_panics_on_arbitrary_bytes(bytes: Vec<u8>) {
            let _ = decode(Bytes::from([&VERSION.to_be_bytes()[..], &bytes].concat()));
        }
    }
}
