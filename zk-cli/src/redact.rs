//! Recognises arguments that may hold a password, so that errors and the shell's history omit them.
//!
//! The test is textual, because a command line that does not parse is the one that gets quoted.

/// Stands in for text that is not shown.
pub(crate) const HIDDEN: &str = "<hidden>";

/// Returns whether an argument holds credentials, or suggests that another one does.
pub(crate) fn suggests_credentials(argument: &str) -> bool {
    let argument = argument.to_ascii_lowercase();
    let keywords = ["addauth", "digest", "--auth", "--to-auth"];
    // `auth::cdrwa` is an ACL entry without a password.
    let has_id =
        |(index, scheme): (usize, &str)| !argument[index + scheme.len()..].starts_with(':');
    // `scheme:user:password:perms`, also with a mistyped scheme.
    let is_acl_entry = |entry: &str| {
        let perms = entry.rsplit(':').next().unwrap_or_default();
        entry.matches(':').count() >= 3
            && !entry.starts_with("ip:")
            && perms.chars().all(|letter| "cdrwa".contains(letter))
    };
    keywords.contains(&&*argument)
        || argument.starts_with("--auth=")
        || argument.starts_with("--to-auth=")
        || argument.contains("digest:")
        || argument.match_indices("auth:").any(has_id)
        || argument.split(',').any(is_acl_entry)
}
