//! Parsing and formatting of ACLs in the `scheme:id:perms` syntax of `zkCli.sh`.

use zk_client::{Acl, Id, Perms};

use crate::redact::suggests_credentials;

/// Parses permissions from a subset of the letters `cdrwa`.
pub(crate) fn parse_perms(letters: &str) -> Result<Perms, String> {
    letters.chars().try_fold(Perms::default(), |perms, letter| {
        let perm = letter.to_string().parse();
        Ok(perms | perm.map_err(|_| format!("unknown permission {letter:?}"))?)
    })
}

/// Parses a comma-separated list of ACL entries.
pub(crate) fn parse_acl(text: &str) -> Result<Vec<Acl>, String> {
    let entries = (1..).zip(text.split(','));
    entries
        .map(|(number, entry)| {
            // Do not quote the entry if the ACL may contain a password. Passwords can contain
            // commas and colons, so any entry could be part of one.
            parse_entry(entry).map_err(|reason| {
                if suggests_credentials(text) {
                    format!(
                        "invalid ACL entry {number}: expected scheme:id:perms, where perms is a \
                         subset of cdrwa"
                    )
                } else {
                    reason
                }
            })
        })
        .collect()
}

/// Parses `scheme:id:perms`. The id may contain colons, as in IPv6 addresses.
fn parse_entry(text: &str) -> Result<Acl, String> {
    if let Some((scheme, rest)) = text.split_once(':')
        && let Some((id, perms)) = rest.rsplit_once(':')
    {
        return Ok(Acl {
            perms: parse_perms(perms)?,
            id: Id::new(scheme.to_owned(), id.to_owned()),
        });
    }
    Err(format!(
        "invalid ACL entry {text:?}: expected scheme:id:perms"
    ))
}

/// Returns whether the password hash in an ACL entry is masked. The server masks hashes for clients
/// without ADMIN permission.
pub(crate) fn is_masked(entry: &Acl) -> bool {
    entry.id.scheme == "digest" && entry.id.id.ends_with(":x")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_acl_accepts_formatted_entries_and_rejects_invalid_ones() {
        let text = "world:anyone:r,digest:bob:Fvm=:cdrwa,ip:::1:rw,auth::cdrwa";
        let acl = parse_acl(text).unwrap();
        let formatted: Vec<_> = acl.iter().map(ToString::to_string).collect();
        assert_eq!(
            formatted,
            [
                "world:anyone:r",
                "digest:bob:Fvm=:cdrwa",
                "ip:::1:rw",
                "auth::cdrwa"
            ]
        );
        assert_eq!(acl[2].id, Id::new("ip", "::1"));
        for (text, reason) in [
            ("", "expected scheme:id:perms"),
            ("world:r", "expected scheme:id:perms"),
            ("world:anyone:x", "unknown permission 'x'"),
        ] {
            assert!(parse_acl(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
