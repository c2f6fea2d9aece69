//! The encoding of item nodes, compatible with Curator's `ItemSerializer`.
//!
//! A node holds one or more items. Its data starts with the version `0x00010001`. Each item follows
//! as the opcode `0x01`, a four-byte length and the payload. The opcode `0x02` marks the end. All
//! integers are big-endian.
//!
//! Curator stops reading at the end opcode. If a delivery has failed, this crate appends the node's
//! [`History`] there: the tag `RDLV`, the number of failures (four bytes), and the length and start
//! of the backoff in milliseconds (eight bytes each).

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::redelivery::History;

const VERSION: u32 = 0x0001_0001;
const ITEM_OPCODE: u8 = 1;
const EOF_OPCODE: u8 = 2;
const HISTORY_TAG: &[u8] = b"RDLV";
/// The size of the version and the end opcode.
const NODE_OVERHEAD_BYTES: usize = 5;
/// The size of an item's opcode and length.
const ITEM_OVERHEAD_BYTES: usize = 5;

/// The contents of an item node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) items: Vec<Bytes>,
    pub(super) history: History,
}

/// Returns the encoding overhead, in bytes, for a node that contains `items` items.
pub(super) fn overhead(items: usize) -> usize {
    NODE_OVERHEAD_BYTES + items * ITEM_OVERHEAD_BYTES
}

pub(super) fn encode<'a>(items: impl IntoIterator<Item = &'a Bytes>, history: History) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u32(VERSION);
    for item in items {
        bytes.put_u8(ITEM_OPCODE);
        bytes.put_u32(
            item.len()
                .try_into()
                .expect("an item is never larger than the maximum node size"),
        );
        bytes.put_slice(item);
    }
    bytes.put_u8(EOF_OPCODE);
    if history != History::default() {
        bytes.put_slice(HISTORY_TAG);
        bytes.put_u32(history.failures);
        bytes.put_i64(history.backoff_ms);
        bytes.put_i64(history.failed_at_ms);
    }
    bytes.freeze()
}

/// Decodes the items in a node, or returns the reason why the data is malformed.
pub(super) fn decode(mut bytes: Bytes) -> Result<Envelope, &'static str> {
    if bytes.try_get_u32() != Ok(VERSION) {
        return Err("missing or unknown version header");
    }
    let mut items = Vec::new();
    loop {
        match bytes.try_get_u8() {
            Ok(ITEM_OPCODE) => {}
            Ok(EOF_OPCODE) if items.is_empty() => return Err("node contains no items"),
            Ok(EOF_OPCODE) => {
                // Like Curator, ignore any other trailing bytes.
                let history = decode_history(&bytes).unwrap_or_default();
                return Ok(Envelope { items, history });
            }
            Ok(_) => return Err("unknown opcode"),
            Err(_) => return Err("data is truncated"),
        }
        let length = bytes.try_get_u32().map_err(|_| "data is truncated")?;
        match usize::try_from(length) {
            Ok(length) if length <= bytes.len() => items.push(bytes.split_to(length)),
            _ => return Err("item length exceeds the remaining data"),
        }
    }
}

fn decode_history(trailer: &[u8]) -> Option<History> {
    let mut fields = trailer.strip_prefix(HISTORY_TAG)?;
    Some(History {
        failures: fields.try_get_u32().ok()?,
        backoff_ms: fields.try_get_i64().ok()?,
        failed_at_ms: fields.try_get_i64().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Compares the encoded bytes with the output of Curator 5.4.
    #[test]
    fn encoding_matches_curator() {
        let one = b"\0\x01\0\x01\x01\0\0\0\x03one\x02";
        assert_eq!(encode(&[Bytes::from("one")], History::default()), &one[..]);
        let three = b"\0\x01\0\x01\x01\0\0\0\x01x\x01\0\0\0\x01y\x01\0\0\0\x01z\x02";
        let items = ["x", "y", "z"].map(Bytes::from);
        assert_eq!(encode(&items, History::default()), &three[..]);
        assert_eq!(three.len(), 3 + overhead(3));
        assert_eq!(decode(Bytes::from_static(three)).unwrap().items, items);
    }

    #[test]
    fn decode_returns_reason_if_data_is_malformed() {
        for (bytes, reason) in [
            (&b""[..], "missing or unknown version header"),
            (b"plain text", "missing or unknown version header"),
            (b"\0\x01\0\x01", "data is truncated"),
            (b"\0\x01\0\x01\x02", "node contains no items"),
            (b"\0\x01\0\x01\x07", "unknown opcode"),
            (b"\0\x01\0\x01\x01\0\0", "data is truncated"),
            (b"\0\x01\0\x01\x01\0\0\0\x01x", "data is truncated"),
            (
                b"\0\x01\0\x01\x01\xff\xff\xff\xffx\x02",
                "item length exceeds the remaining data",
            ),
        ] {
            assert_eq!(decode(Bytes::from_static(bytes)), Err(reason), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn items_round_trip(items: Vec<Vec<u8>>, failures: u32, backoff_ms: i64, failed_at_ms: i64) {
            let items: Vec<_> = items.into_iter().map(Bytes::from).collect();
            prop_assume!(!items.is_empty());
            let history = History { failures, backoff_ms, failed_at_ms };
            prop_assert_eq!(decode(encode(&items, history)), Ok(Envelope { items, history }));
        }

        #[test]
        fn decode_never_panics_on_arbitrary_bytes(bytes: Vec<u8>) {
            let _ = decode(Bytes::from([&VERSION.to_be_bytes()[..], &bytes].concat()));
        }
    }
}
