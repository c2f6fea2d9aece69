//! The binary layout of a transaction log entry (disk-formats, 2).
//!
//! An entry is `{ long checksum; int length; payload; byte 'B' }` in big-endian byte order. The
//! checksum is the Adler-32 of the payload only. A zero-filled region is never mistaken for an
//! entry, because its length field is 0.

use zk_proto::{OpCode, Zxid};

/// The size in bytes of the checksum and length fields that precede the payload.
pub(crate) const PREFIX_LEN: usize = 12;
/// The framing overhead of an entry: the prefix plus the end-of-record marker.
pub(crate) const OVERHEAD_BYTES: usize = PREFIX_LEN + 1;
/// The marker byte that ends every entry.
pub(crate) const END_OF_RECORD: u8 = b'B';
/// The size in bytes of a transaction header, which is also the minimum payload size.
pub(crate) const TXN_HEADER_LEN: usize = 32;

/// Frames `payload` as a log entry and appends it to `out`.
pub(crate) fn encode(out: &mut Vec<u8>, payload: &[u8]) {
    out.extend_from_slice(&u64::from(simd_adler32::adler32(&payload)).to_be_bytes());
    let length = u32::try_from(payload.len()).expect("transactions are smaller than 4 GiB");
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(payload);
    out.push(END_OF_RECORD);
}

/// The checksum and length fields at the start of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryPrefix {
    pub(crate) checksum: u64,
    /// The payload length. This is 0 if no entry has been written at this position.
    pub(crate) length: u32,
}

impl EntryPrefix {
    pub(crate) fn parse(bytes: &[u8; PREFIX_LEN]) -> Self {
        let mut checksum = [0; 8];
        checksum.copy_from_slice(&bytes[..8]);
        let mut length = [0; 4];
        length.copy_from_slice(&bytes[8..]);
        Self {
            checksum: u64::from_be_bytes(checksum),
            length: u32::from_be_bytes(length),
        }
    }

    /// Returns whether this can start an entry of at least `bytes` bytes.
    pub(crate) fn spans(self, bytes: u64) -> bool {
        self.checksum <= u32::MAX.into() && u64::from(self.length) + OVERHEAD_BYTES as u64 >= bytes
    }

    pub(crate) fn checksum_matches(self, payload: &[u8]) -> bool {
        self.checksum == u64::from(simd_adler32::adler32(&payload))
    }
}

/// Returns the zxid from a payload's transaction header, or `None` if the payload is too short.
pub(crate) fn zxid(payload: &[u8]) -> Option<Zxid> {
    let bytes: [u8; 8] = payload.get(12..20)?.try_into().ok()?;
    (payload.len() >= TXN_HEADER_LEN).then(|| Zxid(i64::from_be_bytes(bytes)))
}

/// Returns whether a payload is an error transaction, which changes nothing.
pub(crate) fn is_error(payload: &[u8]) -> bool {
    payload.get(28..TXN_HEADER_LEN) == Some(&OpCode::ERROR.0.to_be_bytes())
}

/// Returns `true` if zxid `next` may directly follow `previous` in the log.
///
/// Zxids are consecutive, except that a new leader starts a new epoch at counter 1. A standalone
/// server has no epochs and simply increments the zxid, even from `0xffffffff` to `0x100000000`.
pub(crate) fn is_successor(previous: Zxid, next: Zxid) -> bool {
    previous.0.checked_add(1) == Some(next.0)
        || (previous.epoch() < next.epoch() && next.counter() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_entry_matches_apache_sample() {
        let sample = include_bytes!("../../../tests/data/standalone-plain/version-2/log.1");
        let entry = &sample[16..16 + 48 + OVERHEAD_BYTES];
        let mut encoded = Vec::new();
        encode(&mut encoded, &entry[PREFIX_LEN..PREFIX_LEN + 48]);
        assert_eq!(encoded, entry);
        let prefix = EntryPrefix::parse(entry[..PREFIX_LEN].try_into().unwrap());
        assert_eq!((prefix.checksum, prefix.length), (0xec93_0b8b, 48));
        assert!(prefix.checksum_matches(&entry[PREFIX_LEN..PREFIX_LEN + 48]));
        assert_eq!(zxid(&entry[PREFIX_LEN..]), Some(Zxid(1)));
    }

    #[test]
    fn zxid_gap_is_allowed_only_at_epoch_change() {
        assert!(is_successor(Zxid(0), Zxid(1)));
        assert!(!is_successor(Zxid(0), Zxid(2)));
        assert!(!is_successor(Zxid(5), Zxid(5)));
        assert!(is_successor(Zxid::new(1, 7), Zxid::new(3, 1)));
        assert!(!is_successor(Zxid::new(1, 7), Zxid::new(3, 2)));
        assert!(!is_successor(Zxid::new(3, 1), Zxid::new(1, 8)));
        assert!(is_successor(Zxid::new(1, u32::MAX), Zxid::new(2, 0)));
        assert!(!is_successor(Zxid::new(1, u32::MAX - 1), Zxid::new(2, 0)));
        assert!(!is_successor(Zxid(i64::MAX), Zxid(i64::MIN)));
    }
}
