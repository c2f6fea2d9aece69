//! Warnings about values that a shell would read differently: quotes, variables, and comments after a value. Apache ZooKeeper
//! uses them exactly as they are written, and so does this server.

use std::path::{Path, PathBuf};

use super::diagnostics::{ConfigWarning, SuspiciousValue};
use zk_proto::properties::Property;

/// Keys whose value is a directory.
const DIRECTORY_KEYS: [&str; 2] = ["dataDir", "dataLogDir"];

/// The only keys whose values a warning quotes. Any other may hold a password, for example if its
/// key is mistyped. The value of a numeric key is quoted by the error that it causes.
const LOGGABLE_KEYS: [&str; 5] = [
    "dataDir",
    "dataLogDir",
    "dynamicConfigFile",
    "clientPortAddress",
    "4lw.commands.whitelist",
];

/// What is to be said of a value. `is_non_ascii` is whether it was written in bytes beyond ASCII, which Java reads as ISO-8859-1.
pub(super) fn check(property: &Property, key: &str, is_non_ascii: bool) -> Option<ConfigWarning> {
    let value = property.value.trim();
    let is_directory = DIRECTORY_KEYS.contains(&key);
    let is_relative = is_directory && !value.is_empty() && !Path::new(value).is_absolute();
    let reason =
        if value.len() > 1 && value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']) {
            SuspiciousValue::Quoted
        } else if value.contains("${") || value.starts_with(['~', '$']) {
            SuspiciousValue::UnexpandedVariable
        } else if value.contains(" #") {
            SuspiciousValue::TrailingComment
        } else if is_non_ascii {
            SuspiciousValue::NonAscii
        } else if is_relative && !value.starts_with("./") {
            // As Apache ZooKeeper, which takes a leading ./ for a sign that this is meant.
            SuspiciousValue::RelativePath
        } else {
            return None;
        };
    Some(ConfigWarning::Suspicious {
        line: property.line,
        key: property.key.clone(),
        reason,
        value: LOGGABLE_KEYS.contains(&key).then(|| value.to_owned()),
        directory: is_directory.then(|| absolute(Path::new(value))),
    })
}

/// Where a path leads from the working directory of this moment.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    // It fails for an empty path, or without a working directory: then the path itself is all there is to tell.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
