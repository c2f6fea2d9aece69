//! Validated node paths.
//!
//! Paths are validated on construction, so a function that takes a [`ZPath`] does not need to check
//! it again. [`ZPath`] is borrowed and `Copy`, [`ZPathBuf`] is owned, and [`zpath!`](crate::zpath)
//! validates a literal at compile time.
//!
//! The rules match ZooKeeper's `PathUtils.validatePath`, so a server never rejects a validated path
//! as malformed.

use std::borrow::Cow;
use std::fmt;

/// The reason a path is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathErrorKind {
    /// The path is empty.
    Empty,
    /// The path does not start with `/`.
    Relative,
    /// The path ends with `/` and is not the root.
    TrailingSlash,
    /// The path contains two consecutive slashes.
    EmptyComponent,
    /// A component is `.` or `..`.
    DotComponent,
    /// The path contains a character that ZooKeeper does not allow.
    ///
    /// ZooKeeper rejects control characters, private use characters, the Unicode Specials block and
    /// all characters above U+FFFF (UTF-16 surrogate pairs).
    BadCharacter,
}

/// An error returned when a string is not a valid ZooKeeper path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathError {
    /// The rejected string.
    pub path: String,
    /// The byte offset of the first error in the path.
    pub offset: usize,
    /// The reason the path is invalid.
    pub kind: PathErrorKind,
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = match self.kind {
            PathErrorKind::Empty => "is empty",
            PathErrorKind::Relative => "does not start with '/'",
            PathErrorKind::TrailingSlash => "ends with '/'",
            PathErrorKind::EmptyComponent => "has an empty component",
            PathErrorKind::DotComponent => "has a '.' or '..' component",
            PathErrorKind::BadCharacter => "contains a character that ZooKeeper does not allow",
        };
        write!(f, "path {:?} {problem} (byte {})", self.path, self.offset)
    }
}

impl std::error::Error for PathError {}

/// Validates a path against ZooKeeper's rules.
///
/// # Errors
/// If the path is invalid, returns the byte offset and kind of the first error.
pub const fn check_path(path: &str) -> Result<(), (usize, PathErrorKind)> {
    let bytes = path.as_bytes();
    if bytes.is_empty() {
        return Err((0, PathErrorKind::Empty));
    }
    if bytes[0] != b'/' {
        return Err((0, PathErrorKind::Relative));
    }
    let mut start = 1;
    let mut pos = 1;
    while pos < bytes.len() {
        if let Some(chunk) = bytes.split_at(pos).1.first_chunk() {
            let skipped = count_plain_ascii(*chunk);
            pos += skipped;
            if skipped == chunk.len() {
                continue;
            }
        }
        let byte = bytes[pos];
        // Fast path for the common case: a printable ASCII character greater than `/`.
        if byte > b'/' && byte < 0x7f {
            pos += 1;
            continue;
        }
        if byte == b'/' {
            match check_component(bytes, start, pos) {
                Ok(()) => {}
                Err(kind) => return Err((start, kind)),
            }
            start = pos + 1;
        } else if is_illegal_char(bytes, pos) {
            return Err((pos, PathErrorKind::BadCharacter));
        }
        pos += 1;
    }
    if bytes.len() > 1 {
        if start == bytes.len() {
            return Err((start - 1, PathErrorKind::TrailingSlash));
        }
        match check_component(bytes, start, pos) {
            Ok(()) => {}
            Err(kind) => return Err((start, kind)),
        }
    }
    Ok(())
}

/// Returns the number of leading bytes in `chunk` that are printable ASCII characters other than
/// `/`.
///
/// Validation is performance-critical and most paths are plain ASCII, so all eight bytes are tested
/// at once.
const fn count_plain_ascii(chunk: [u8; 8]) -> usize {
    const fn splat(byte: u8) -> u64 {
        u64::from_le_bytes([byte; 8])
    }
    let chunk = u64::from_le_bytes(chunk);
    // Each expression sets the high bit of every matching byte. Only a byte >= 0x80 can cause a
    // carry into the next byte. Such a carry is harmless, because counting stops at the first
    // non-ASCII byte.
    let control = !chunk.wrapping_add(splat(0x80 - b' '));
    let delete = chunk.wrapping_add(splat(0x80 - 0x7f));
    let slash = !(chunk ^ splat(b'/')).wrapping_add(splat(0x7f));
    let special = (chunk | control | delete | slash) & splat(0x80);
    special.trailing_zeros() as usize / 8
}

const fn check_component(bytes: &[u8], start: usize, end: usize) -> Result<(), PathErrorKind> {
    match end - start {
        0 => Err(PathErrorKind::EmptyComponent),
        1 if bytes[start] == b'.' => Err(PathErrorKind::DotComponent),
        2 if bytes[start] == b'.' && bytes[start + 1] == b'.' => Err(PathErrorKind::DotComponent),
        _ => Ok(()),
    }
}

/// Returns `true` if ZooKeeper forbids the character starting at `pos`.
///
/// Operates on UTF-8 bytes so that it can run at compile time. The forbidden ranges are:
///
/// * U+0000..=U+001F and U+007F..=U+009F
/// * U+D800..=U+F8FF, of which only U+E000 and above can occur in UTF-8
/// * U+FFF0..=U+FFFF
/// * everything above U+FFFF, which Java represents as surrogate pairs
const fn is_illegal_char(bytes: &[u8], pos: usize) -> bool {
    match bytes[pos] {
        0x00..=0x1f | 0x7f => true,
        0xc2 => bytes[pos + 1] <= 0x9f,
        0xee => true,
        0xef => bytes[pos + 1] <= 0xa3 || (bytes[pos + 1] == 0xbf && bytes[pos + 2] >= 0xb0),
        0xf0..=0xff => true,
        _ => false,
    }
}

/// A borrowed, validated absolute node path.
///
/// ```
/// # use zk_proto::{ZPath, zpath};
///
/// const LOCKS: ZPath<'static> = zpath!("/app/locks"); // validated at compile time
/// assert_eq!(LOCKS.join("a")?.as_str(), "/app/locks/a");
/// assert!(ZPath::new("/app//locks").is_err());
/// # Ok::<(), zk_proto::PathError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(transparent))]
#[doc(alias("ZKPaths", "PathUtils"))]
pub struct ZPath<'a>(&'a str);

/// Creates a [`ZPath`] from a string literal. An invalid path is a compile error.
#[macro_export]
macro_rules! zpath {
    ($path:literal) => {{
        const PATH: $crate::ZPath<'static> = $crate::ZPath::literal($path);
        PATH
    }};
}

impl<'a> ZPath<'a> {
    /// The root path, `/`.
    pub const ROOT: ZPath<'static> = ZPath("/");

    /// Validates `path` and wraps it.
    ///
    /// # Errors
    /// Fails if `path` is not a valid ZooKeeper path.
    pub fn new(path: &'a str) -> Result<Self, PathError> {
        match check_path(path) {
            Ok(()) => Ok(Self(path)),
            Err((offset, kind)) => Err(PathError {
                path: path.to_owned(),
                offset,
                kind,
            }),
        }
    }

    /// Validates a literal in a const context. Use [`zpath!`](crate::zpath) instead.
    ///
    /// # Panics
    /// Panics if the path is invalid. In a const context, this is a compile error.
    #[doc(hidden)]
    #[must_use]
    pub const fn literal(path: &'a str) -> Self {
        assert!(check_path(path).is_ok(), "not a valid ZooKeeper path");
        Self(path)
    }

    /// Returns the path as a string slice.
    #[must_use]
    pub const fn as_str(self) -> &'a str {
        self.0
    }

    /// Returns `true` if this is the root path, `/`.
    #[must_use]
    pub const fn is_root(self) -> bool {
        self.0.len() == 1
    }

    /// Returns the path without its last component, or `None` for the root.
    #[must_use]
    pub fn parent(self) -> Option<Self> {
        let (head, _) = self.split()?;
        Some(head)
    }

    /// Returns the last component, or `None` for the root.
    #[must_use]
    #[doc(alias = "getNodeFromPath")]
    pub fn name(self) -> Option<&'a str> {
        let (_, name) = self.split()?;
        Some(name)
    }

    fn split(self) -> Option<(Self, &'a str)> {
        if self.is_root() {
            return None;
        }
        let (head, name) = self.0.rsplit_once('/')?;
        Some((Self(if head.is_empty() { "/" } else { head }), name))
    }

    /// Returns an iterator over the components, starting at the root.
    pub fn components(self) -> impl Iterator<Item = &'a str> {
        self.0.split('/').filter(|part| !part.is_empty())
    }

    /// Returns this path with `relative` appended.
    ///
    /// `relative` consists of one or more components and must not start with a slash.
    ///
    /// # Errors
    /// Fails if the result is not a valid path.
    #[doc(alias = "makePath")]
    pub fn join(self, relative: &str) -> Result<ZPathBuf, PathError> {
        let prefix = if self.is_root() { "" } else { self.0 };
        ZPathBuf::new([prefix, "/", relative].concat())
    }

    /// Returns `true` if this path is equal to `ancestor` or is a descendant of it.
    #[must_use]
    pub fn starts_with(self, ancestor: ZPath<'_>) -> bool {
        ancestor.is_root()
            || self
                .0
                .strip_prefix(ancestor.0)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Converts a client path to a server path by prepending `chroot`.
    #[must_use]
    pub fn prepend_chroot(self, chroot: ZPath<'_>) -> ZPathBuf {
        match (chroot.is_root(), self.is_root()) {
            (true, _) => self.to_owned(),
            (false, true) => chroot.to_owned(),
            (false, false) => ZPathBuf(format!("{}{}", chroot.0, self.0)),
        }
    }

    /// Converts a server path to a client path by removing the `chroot` prefix.
    ///
    /// Returns `None` if the path is outside `chroot`.
    #[must_use]
    pub fn strip_chroot(self, chroot: ZPath<'_>) -> Option<Self> {
        if chroot.is_root() {
            return Some(self);
        }
        match self.0.strip_prefix(chroot.0)? {
            "" => Some(ZPath::ROOT),
            rest if rest.starts_with('/') => Some(Self(rest)),
            _ => None,
        }
    }

    /// Copies the path into a [`ZPathBuf`].
    #[must_use]
    pub fn to_owned(self) -> ZPathBuf {
        ZPathBuf(self.0.to_owned())
    }
}

impl fmt::Display for ZPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl fmt::Debug for ZPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.0, f)
    }
}

impl AsRef<str> for ZPath<'_> {
    fn as_ref(&self) -> &str {
        self.0
    }
}

impl<'a> TryFrom<&'a str> for ZPath<'a> {
    type Error = PathError;
    fn try_from(path: &'a str) -> Result<Self, PathError> {
        Self::new(path)
    }
}

impl<'a> TryFrom<&'a String> for ZPath<'a> {
    type Error = PathError;
    fn try_from(path: &'a String) -> Result<Self, PathError> {
        Self::new(path)
    }
}

impl<'a> From<&'a ZPathBuf> for ZPath<'a> {
    fn from(path: &'a ZPathBuf) -> Self {
        path.as_path()
    }
}

/// An owned, validated absolute node path.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(transparent))]
pub struct ZPathBuf(String);

impl ZPathBuf {
    /// Validates `path` and takes ownership of it.
    ///
    /// # Errors
    /// Fails if `path` is not a valid ZooKeeper path.
    pub fn new(path: impl Into<String>) -> Result<Self, PathError> {
        let path = path.into();
        match check_path(&path) {
            Ok(()) => Ok(Self(path)),
            Err((offset, kind)) => Err(PathError { path, offset, kind }),
        }
    }

    /// Borrows the path as a [`ZPath`].
    #[must_use]
    pub fn as_path(&self) -> ZPath<'_> {
        ZPath(&self.0)
    }

    /// Returns the path as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Converts the path into a `String`.
    #[must_use]
    pub fn into_string(self) -> String {
        self.0
    }

    /// Returns the path without its last component, or `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<ZPath<'_>> {
        self.as_path().parent()
    }

    /// Returns the last component, or `None` for the root.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.as_path().name()
    }

    /// Returns this path with `relative` appended. See [`ZPath::join`].
    ///
    /// # Errors
    /// Fails if the result is not a valid path.
    pub fn join(&self, relative: &str) -> Result<Self, PathError> {
        self.as_path().join(relative)
    }
}

impl fmt::Display for ZPathBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ZPathBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl AsRef<str> for ZPathBuf {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl From<ZPath<'_>> for ZPathBuf {
    fn from(path: ZPath<'_>) -> Self {
        path.to_owned()
    }
}

impl std::str::FromStr for ZPathBuf {
    type Err = PathError;
    fn from_str(path: &str) -> Result<Self, PathError> {
        Self::new(path)
    }
}

impl TryFrom<String> for ZPathBuf {
    type Error = PathError;

    fn try_from(path: String) -> Result<Self, PathError> {
        Self::new(path)
    }
}

/// Validates the path.
#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for ZPathBuf {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl From<ZPathBuf> for String {
    fn from(path: ZPathBuf) -> Self {
        path.0
    }
}

impl From<ZPathBuf> for Cow<'_, str> {
    fn from(path: ZPathBuf) -> Self {
        Self::Owned(path.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A straightforward reference implementation of ZooKeeper's path rules.
    fn is_valid_reference(path: &str) -> bool {
        path == "/"
            || (path.starts_with('/')
                && path[1..].split('/').all(|part| !matches!(part, "" | "." | ".."))
                && path.encode_utf16().all(|unit| {
                    !matches!(unit, 0..=0x1f | 0x7f..=0x9f | 0xd800..=0xf8ff | 0xfff0..=0xffff)
                }))
    }

    #[test]
    fn check_path_agrees_with_reference_impl_for_every_char() {
        for character in '\0'..=char::MAX {
            let path = format!("/a{character}");
            assert_eq!(
                check_path(&path).is_ok(),
                is_valid_reference(&path),
                "{path:?} U+{:04X}",
                character as u32
            );
        }
    }

    /// `count_plain_ascii` scans eight bytes at a time, so each character is tested at every offset
    /// within a chunk.
    #[test]
    fn check_path_agrees_with_reference_impl_at_every_offset() {
        for character in ('\0'..='\u{a0}').chain(['\u{d7ff}', '\u{e000}', '\u{ffff}', '\u{10000}'])
        {
            for before in 0..20 {
                for after in 0..20 {
                    let [before, after] = [before, after].map(|count| "-".repeat(count));
                    let path = format!("/{before}{character}{after}");
                    assert_eq!(
                        check_path(&path).is_ok(),
                        is_valid_reference(&path),
                        "{path:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn path_error_reports_kind_and_offset() {
        let table = [
            ("", 0, PathErrorKind::Empty),
            ("zzz", 0, PathErrorKind::Relative),
            ("/a/", 2, PathErrorKind::TrailingSlash),
            ("//", 1, PathErrorKind::EmptyComponent),
            ("/a//b", 3, PathErrorKind::EmptyComponent),
            ("/./x", 1, PathErrorKind::DotComponent),
            ("/a/..", 3, PathErrorKind::DotComponent),
            ("/a\0", 2, PathErrorKind::BadCharacter),
        ];
        for (path, offset, kind) in table {
            assert_eq!(
                ZPath::new(path),
                Err(PathError {
                    path: path.to_owned(),
                    offset,
                    kind
                })
            );
        }
        assert_eq!(
            ZPath::new("/a//b").unwrap_err().to_string(),
            "path \"/a//b\" has an empty component (byte 3)"
        );
        for valid in ["/", "/a", "/...", "/.a", "/a.", "/é/中"] {
            assert!(ZPath::new(valid).is_ok(), "{valid}");
        }
    }

    #[test]
    fn path_splitting_joining_and_chroot_conversion() {
        let path = zpath!("/a/b");
        assert_eq!(
            (path.parent(), path.name()),
            (Some(zpath!("/a")), Some("b"))
        );
        assert_eq!(zpath!("/a").parent(), Some(ZPath::ROOT));
        assert_eq!((ZPath::ROOT.parent(), ZPath::ROOT.name()), (None, None));
        assert_eq!(path.prepend_chroot(zpath!("/x")).as_str(), "/x/a/b");
        assert_eq!(ZPath::ROOT.prepend_chroot(zpath!("/x")).as_str(), "/x");
        assert_eq!(path.prepend_chroot(ZPath::ROOT).as_str(), "/a/b");
        assert_eq!(
            zpath!("/x/a").strip_chroot(zpath!("/x")),
            Some(zpath!("/a"))
        );
        assert_eq!(zpath!("/x").strip_chroot(zpath!("/x")), Some(ZPath::ROOT));
        assert_eq!(zpath!("/xy").strip_chroot(zpath!("/x")), None);
        assert!(
            zpath!("/x/a").starts_with(zpath!("/x")) && !zpath!("/xy").starts_with(zpath!("/x"))
        );
        assert!(
            path.join("").is_err() && path.join("c/d").is_ok() && ZPath::ROOT.join("c").is_ok()
        );
    }
}
