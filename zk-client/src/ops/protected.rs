//! Helpers for the names of protected nodes.
//!
//! A protected node has a UUID in its name, so the client can find the node if the reply to the
//! create is lost. The format is the same as Curator's: `_c_<uuid>-<name>`, where the UUID is
//! lowercase and hyphenated. Each UUID belongs to one create operation, which takes a new one when
//! it retries an ephemeral node. See [`Create::protected`](crate::Create::protected).

use uuid::Uuid;

/// Length of the protection prefix: `_c_`, a 36-character UUID and `-`.
pub(crate) const PREFIX_LEN: usize = 40;
const PROTECTED_PREFIX: &str = "_c_";

/// Returns a random (version 4) UUID for a node name.
///
/// In a seeded test, it comes from the seed, because some recipes order nodes by name.
pub fn random_id() -> Uuid {
    match zk_seed::random() {
        Some(bits) => uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid(),
        None => Uuid::new_v4(),
    }
}

/// Returns the protection prefix `_c_<uuid>-` for the given UUID.
pub(crate) fn prefix(id: Uuid) -> String {
    let mut text = [0; PREFIX_LEN];
    [
        PROTECTED_PREFIX,
        id.hyphenated().encode_lower(&mut text),
        "-",
    ]
    .concat()
}

/// Returns the UUID in a protected name, or `None` if `name` is not protected.
///
/// Corresponds to Curator's `ProtectedUtils.isProtectedZNode`.
///
/// ```
/// # use zk_client::__private::protected;
/// let name = "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lock-0000000003";
/// assert!(protected::id(name).is_some());
/// assert_eq!(protected::normalize(name), "lock-0000000003");
/// assert_eq!(protected::id("lock-0000000003"), None);
/// ```
pub fn id(name: &str) -> Option<Uuid> {
    if name.len() <= PREFIX_LEN || name.as_bytes()[PREFIX_LEN - 1] != b'-' {
        return None;
    }
    let text = name
        .strip_prefix(PROTECTED_PREFIX)?
        .get(..PREFIX_LEN - PROTECTED_PREFIX.len() - 1)?;
    // `try_parse` also accepts braced UUIDs and URNs, but only the hyphenated form has this length.
    Uuid::try_parse(text).ok()
}

/// Strips the protection prefix from `name`, if there is one.
///
/// Corresponds to Curator's `ProtectedUtils.normalize`.
pub fn normalize(name: &str) -> &str {
    if id(name).is_some() {
        &name[PREFIX_LEN..]
    } else {
        name
    }
}

/// Returns the name of the child that was created with the protection UUID `id`, if any.
///
/// Several children can match if a sequential create was retried after it had succeeded. In that
/// case, this returns the name with the lowest sequence number, which is the node that recipes use.
/// The order of `children` does not matter.
pub(crate) fn find<'a>(id: Uuid, children: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let prefix = prefix(id);
    children
        .into_iter()
        .filter(|name| name.starts_with(&prefix))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "870f69b4-5e3c-4dcb-94b0-278556d7761f";
    const NAME: &str = "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lock-0000000003";

    fn uuid() -> Uuid {
        Uuid::parse_str(ID).unwrap()
    }

    #[test]
    fn curator_protected_name_round_trips() {
        assert_eq!(format!("{}lock-0000000003", prefix(uuid())), NAME);
        assert_eq!(prefix(uuid()).len(), PREFIX_LEN);
        assert_eq!(id(NAME), Some(uuid()));
        assert_eq!(normalize(NAME), "lock-0000000003");
    }

    #[test]
    fn normalize_leaves_unprotected_names_unchanged() {
        let braces = "_c_{870f69b4-5e3c-4dcb-94b0-278556d776}-x";
        let bare = &NAME[..PREFIX_LEN];
        let no_dash = NAME.replacen("1f-lock", "1f_lock", 1);
        let multibyte = "_c_éééééééééééééééééé-x";
        for name in [
            "",
            "lock-0000000003",
            bare,
            &no_dash,
            braces,
            multibyte,
            &NAME[1..],
        ] {
            assert_eq!((id(name), normalize(name)), (None, name));
        }
    }

    #[test]
    fn find_returns_oldest_node_with_matching_uuid() {
        let other = "_c_00000000-0000-4000-8000-000000000000-lock-0000000001";
        let later = NAME.replace("0003", "0009");
        assert_eq!(find(uuid(), [other, later.as_str(), NAME]), Some(NAME));
        assert_eq!(find(uuid(), [other, "lock-0000000000"]), None);
    }
}
