//! Access lists as text: the letters of permissions, and entries as `scheme:id:letters`, as `zkCli.sh` reads them.

use zk_client::{Acl, Id, Perms};

use crate::redact::suggests_credentials;

const PERM_LETTERS: [(Perms, char); 5] = [
    (Perms::CREATE, 'c'),
    (Perms::DELETE, 'd'),
    (Perms::READ, 'r'),
    (Perms::WRITE, 'w'),
    (Perms::ADMIN, 'a'),
];

/// `cdrwa`, or some of it.
pub(crate) fn format_perms(perms: Perms) -> String {
    let letters = PERM_LETTERS
        .iter()
        .filter(|(perm, _)| perms.contains(*perm));
    letters.map(|(_, letter)| letter).collect()
}

/// Or why it is none.
pub(crate) fn parse_perms(letters: &str) -> Result<Perms, String> {
    letters.chars().try_fold(Perms::default(), |perms, letter| {
        let known = PERM_LETTERS.iter().find(|(_, known)| *known == letter);
        let (perm, _) = known.ok_or_else(|| format!("there is no permission {letter:?}"))?;
        Ok(perms | *perm)
    })
}

/// One entry.
pub(crate) fn format_entry(acl: &Acl) -> String {
    let Acl { perms, id } = acl;
    format!("{}:{}:{}", id.scheme, id.id, format_perms(*perms))
}

/// Entries with commas between them.
pub(crate) fn parse_acl(text: &str) -> Result<Vec<Acl>, String> {
    let entries = (1..).zip(text.split(','));
    entries
        .map(|(number, entry)| {
            // A comma or colon in a password can make any part of it the cause.
            parse_entry(entry).map_err(|reason| match suggests_credentials(text) {
                true => format!("ACL entry {number} is not scheme:id:perms, with perms from cdrwa"),
                false => reason,
            })
        })
        .collect()
}

/// The id may have colons, as addresses have.
fn parse_entry(text: &str) -> Result<Acl, String> {
    if let Some((scheme, rest)) = text.split_once(':')
        && let Some((id, perms)) = rest.rsplit_once(':')
    {
        return Ok(Acl {
            perms: parse_perms(perms)?,
            id: Id::new(scheme.to_owned(), id.to_owned()),
        });
    }
    Err(format!("{text:?} does not have the form scheme:id:perms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_round_trips_and_invalid_entries_are_rejected() {
        let text = "world:anyone:r,digest:bob:Fvm=:cdrwa,ip:::1:rw,auth::cdrwa";
        let acl = parse_acl(text).unwrap();
        let formatted: Vec<_> = acl.iter().map(format_entry).collect();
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
            ("", "does not have the form"),
            ("world:r", "does not have the form"),
            ("world:anyone:x", "no permission 'x'"),
        ] {
            assert!(parse_acl(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
