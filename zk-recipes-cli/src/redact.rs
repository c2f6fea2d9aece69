//! Detection of arguments that may contain a password.
//!
//! Such arguments are kept out of error messages and the shell history. The check works on raw
//! text, because error messages quote command lines that could not be parsed.

/// The placeholder for redacted text.
pub(crate) const HIDDEN: &str = "<hidden>";

/// Returns whether `argument` looks like credentials, or is a keyword such as `--auth` that is
/// usually followed by credentials.
pub(crate) fn suggests_credentials(argument: &str) -> bool {
    let argument = argument.to_ascii_lowercase();
    let keywords = ["addauth", "digest", "--auth", "--to-auth"];
    // `auth::cdrwa` is an ACL entry without a password.
    let has_id =
        |(index, scheme): (usize, &str)| !argument[index + scheme.len()..].starts_with(':');
    // Matches `scheme:user:password:perms`, even if the scheme is mistyped.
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
