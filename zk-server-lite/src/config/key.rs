//! Prefixes that a key in `zoo.cfg` may have.

/// Apache ZooKeeper's prefix for JVM properties.
const JVM_PROPERTY_PREFIX: &str = "zookeeper.";

/// The two forms that a byte order mark can take in the input.
///
/// The first is the character U+FEFF. The second appears when a UTF-8 file is decoded as
/// ISO-8859-1.
const BYTE_ORDER_MARKS: [&str; 2] = ["\u{feff}", "\u{ef}\u{bb}\u{bf}"];

/// Strips the optional `zookeeper.` prefix from a key.
pub(super) fn strip_jvm_prefix(key: &str) -> &str {
    key.strip_prefix(JVM_PROPERTY_PREFIX).unwrap_or(key)
}

/// Strips a leading byte order mark from a key, or returns `None` if it has none.
pub(super) fn strip_byte_order_mark(key: &str) -> Option<&str> {
    let mut marks = BYTE_ORDER_MARKS.iter();
    marks.find_map(|mark| key.strip_prefix(mark))
}
