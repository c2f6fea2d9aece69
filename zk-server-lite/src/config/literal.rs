//! Warnings about values that a shell would read differently: quotes, variables, and comments after a value. Apache ZooKeeper
//! uses them exactly as they are written, and so does this server.

use std::path::{Path, PathBuf};

use super::complaint::{ConfigWarning, Oddity};
use zk_proto::properties::Property;

/// Keys whose value is a directory.
const DIRECTORIES: [&str; 2] = ["dataDir", "dataLogDir"];

/// The only keys whose values a warning quotes. Any other may hold a password, for example if its
/// key is mistyped. The value of a numeric key is quoted by the error that it causes.
const PUBLIC: [&str; 5] = [
    "dataDir",
    "dataLogDir",
    "dynamicConfigFile",
    "clientPortAddress",
    "4lw.commands.whitelist",
];

/// What is to be said of a value. `latin1` is whether it was written in bytes beyond ASCII, which Java reads as ISO-8859-1.
pub(super) fn oddity(property: &Property, key: &str, latin1: bool) -> Option<ConfigWarning> {
    let value = property.value.trim();
    let is_directory = DIRECTORIES.contains(&key);
    let relative = is_directory && !value.is_empty() && !Path::new(value).is_absolute();
    let oddity =
        if value.len() > 1 && value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']) {
            Oddity::Quotes
        } else if value.contains("${") || value.starts_with(['~', '$']) {
            Oddity::Variable
        } else if value.contains(" #") {
            Oddity::Comment
        } else if latin1 {
            Oddity::BeyondAscii
        } else if relative && !value.starts_with("./") {
            // As Apache ZooKeeper, which takes a leading ./ for a sign that this is meant.
            Oddity::Relative
        } else {
            return None;
        };
    Some(ConfigWarning::Literal {
        line: property.line,
        key: property.key.clone(),
        oddity,
        value: PUBLIC.contains(&key).then(|| value.to_owned()),
        directory: is_directory.then(|| absolute(Path::new(value))),
    })
}

/// Where a path leads from the working directory of this moment.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    // It fails for an empty path, or without a working directory: then the path itself is all there is to tell.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
