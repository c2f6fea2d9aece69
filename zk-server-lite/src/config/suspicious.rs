//! Values that use shell syntax, such as quotes, variables and trailing comments.
//!
//! Like Apache ZooKeeper, this server uses such values verbatim. For most keys, that is a warning.
//! For a directory it is an error, because the server would create it and serve an empty tree.

use std::io;
use std::path::{Path, PathBuf};

use super::diagnostics::{ConfigError, ConfigWarning};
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

const QUOTE_CHARS: [char; 2] = ['"', '\''];
const QUOTES: &str = "the quotes are part of the value";
const VARIABLES: &str = "variables and ~ are not expanded";
const COMMENT: &str = "the comment is part of the value (put it on a separate line)";
const NON_ASCII: &str = "non-ASCII bytes are decoded as ISO-8859-1 (use \\uXXXX escapes)";
const BACKSLASH: &str = "a backslash starts an escape (use / or a double backslash)";

/// Returns a warning or an error if the property's value looks like a mistake.
///
/// `source` is the line as it is in the file, and `is_latin1` tells how that was decoded.
pub(super) fn check(
    property: &Property,
    key: &str,
    source: &str,
    is_latin1: bool,
) -> Result<Option<ConfigWarning>, ConfigError> {
    let value = property.value.trim();
    let non_ascii = (is_latin1 && !source.is_ascii()).then_some(NON_ASCII);
    let describe = |reason| {
        if LOGGABLE_KEYS.contains(&key) {
            format!("{}={value}: {reason}", property.key)
        } else {
            format!("{}: {reason}", property.key)
        }
    };
    let warn = |message| ConfigWarning::new(property.line, message);
    if !DIRECTORY_KEYS.contains(&key) {
        let reason = value_mistake(key, value).or(non_ascii);
        return Ok(reason.map(describe).map(warn));
    }
    let dir = Path::new(value);
    let mistake = directory_mistake(value)
        .or(non_ascii)
        .or_else(|| has_stray_backslash(source).then_some(BACKSLASH));
    // As in Apache ZooKeeper, a leading `./` marks a relative path as intentional.
    let is_relative = !value.is_empty() && !dir.has_root() && !value.starts_with("./");
    let reason = match mistake {
        Some(reason) if !holds_data(dir) => {
            let problem = refusal(&describe(reason), dir);
            return Err(ConfigError::Invalid(format!(
                "line {}: {problem}",
                property.line
            )));
        }
        Some(reason) => reason,
        None if is_relative => "the path is relative to the server's working directory",
        None => return Ok(None),
    };
    let message = describe(reason);
    let dir = absolute(dir);
    Ok(Some(warn(format!(
        "{message}; the directory is {}",
        dir.display()
    ))))
}

/// Fails if the value of `--data-dir` looks like a mistake, as `--data-dir=~/zk` is in most shells.
pub(super) fn check_data_dir_option(dir: &Path) -> Result<(), String> {
    match value_mistake("dataDir", &dir.to_string_lossy()) {
        Some(reason) if !holds_data(dir) => Err(refusal(&format!("--data-dir: {reason}"), dir)),
        _ => Ok(()),
    }
}

fn value_mistake(key: &str, value: &str) -> Option<&'static str> {
    if value.len() > 1 && value.starts_with(QUOTE_CHARS) && value.ends_with(QUOTE_CHARS) {
        Some(QUOTES)
    } else if value.contains("${") || value.starts_with('~') || starts_with_variable(value) {
        Some(VARIABLES)
    } else if value.contains(" #") {
        Some(COMMENT)
    } else if key == "skipACL" && !["yes", "no", "false"].contains(&value) {
        Some("ACLs are still checked, because only the value `yes` disables the checks")
    } else if key == "forceSync" && ["false", "no"].contains(&&*value.to_ascii_lowercase()) {
        (value != "no").then_some("writes are still fsynced, because only `no` disables that")
    } else {
        None
    }
}

fn directory_mistake(value: &str) -> Option<&'static str> {
    let starts_comment = |word: &str| word.starts_with(['#', '!', ';']) || word.starts_with("//");
    let mut dollars = value.match_indices('$');
    let has_variable = dollars.any(|(index, _)| starts_with_variable(&value[index..]));
    if value.contains('"') || value.starts_with('\'') || value.ends_with('\'') {
        Some(QUOTES)
    } else if has_variable || value.starts_with('~') {
        Some(VARIABLES)
    } else if value.split_whitespace().skip(1).any(starts_comment) {
        Some(COMMENT)
    } else {
        None
    }
}

/// Returns whether `text` starts with `$NAME`, `${` or `$(`. Any other `$`, as in `//host/c$/zk`, is
/// text.
fn starts_with_variable(text: &str) -> bool {
    let starts_name = |next: char| next.is_ascii_alphabetic() || matches!(next, '_' | '{' | '(');
    text.strip_prefix('$')
        .is_some_and(|rest| rest.starts_with(starts_name))
}

/// Returns whether a backslash is dropped or starts a control character, as in `C:\temp\zk`.
fn has_stray_backslash(source: &str) -> bool {
    let is_stray =
        |rest: &str| rest.starts_with(|next: char| next.is_alphanumeric() && next != 'u');
    let unpaired = source.replace(r"\\", "");
    unpaired.split('\\').skip(1).any(is_stray)
}

/// Returns whether a server has left logs or snapshots in `dir`, or that cannot be ruled out.
fn holds_data(dir: &Path) -> bool {
    match dir.join("version-2").read_dir() {
        Ok(entries) => entries.flatten().any(|entry| {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            name.starts_with("log.") || name.starts_with("snapshot.")
        }),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

fn refusal(problem: &str, dir: &Path) -> String {
    let dir = absolute(dir);
    format!(
        "{problem}; the server would start empty in {}, so correct the value",
        dir.display()
    )
}

/// Resolves `path` against the current working directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    // Fall back to the original if the path is empty or the working directory is unavailable.
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
