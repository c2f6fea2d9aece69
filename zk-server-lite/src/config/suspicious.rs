//! Warnings for values that use shell syntax, such as quotes, variables and trailing comments.
//!
//! Like Apache ZooKeeper, this server uses such values verbatim.

use std::path::{Path, PathBuf};

use super::diagnostics::ConfigWarning;
use zk_proto::properties::Property;

/// Keys whose value is a directory.
const DIRECTORY_KEYS: [&str; 2] = ["dataDir", "dataLogDir"];

/// Keys whose values are safe to include in warnings.
///
/// The value of any other key could be a password, for example if the key was mistyped. Numeric
/// settings are not listed, because the error for an invalid number already includes the value.
const LOGGABLE_KEYS: [&str; 5] = [
    "dataDir",
    "dataLogDir",
    "dynamicConfigFile",
    "clientPortAddress",
    "4lw.commands.whitelist",
];

/// Returns a warning if the property's value looks like a mistake.
///
/// `is_non_ascii` indicates that the line contained non-ASCII bytes, which Java decodes as
/// ISO-8859-1.
pub(super) fn check(property: &Property, key: &str, is_non_ascii: bool) -> Option<ConfigWarning> {
    let value = property.value.trim();
    let is_directory = DIRECTORY_KEYS.contains(&key);
    let is_relative = is_directory && !value.is_empty() && !Path::new(value).has_root();
    let reason =
        if value.len() > 1 && value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']) {
            "the quotes are part of the value"
        } else if value.contains("${") || value.starts_with(['~', '$']) {
            "variables and ~ are not expanded"
        } else if value.contains(" #") {
            "the # and the text after it are part of the value (put comments on a separate line)"
        } else if key == "skipACL" && !["yes", "no", "false"].contains(&value) {
            "ACLs are still checked, because only the value `yes` disables the checks"
        } else if is_non_ascii {
            "non-ASCII bytes are decoded as ISO-8859-1 (use \\uXXXX escapes)"
        } else if is_relative && !value.starts_with("./") {
            // As in Apache ZooKeeper, a leading `./` marks a relative path as intentional.
            "the path is relative to the server's working directory"
        } else {
            return None;
        };
    let mut message = if LOGGABLE_KEYS.contains(&key) {
        format!("{}={value}: {reason}", property.key)
    } else {
        format!("{}: {reason}", property.key)
    };
    if is_directory {
        message += &format!(
            "; the directory is {}",
            absolute(Path::new(value)).display()
        );
    }
    Some(ConfigWarning::new(property.line, message))
}

/// Resolves `path` against the current working directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    // Fall back to the original if the path is empty or the working directory is unavailable.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
