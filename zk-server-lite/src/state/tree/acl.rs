//! Access control: client identities, permission checks and ACL interning.
//!
//! The rules match `checkACL` and `fixupACL` in Apache ZooKeeper.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Bound;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha1::{Digest, Sha1};
use zk_auth::sasl::Principal;
use zk_proto::{Acl, Id, Perms};

use crate::config::AccessPolicy;

/// The id of an ACL in the [`AclTable`].
///
/// Most nodes use [`AclId::OPEN`], which grants all permissions to everyone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AclId(pub(crate) u32);

impl AclId {
    /// The open ACL: `world:anyone` with all permissions.
    ///
    /// It is stored as -1 on disk and never appears in the table.
    pub const OPEN: Self = Self(0);

    /// Returns the id as it is stored in a snapshot.
    #[must_use]
    pub fn to_stored(self) -> i64 {
        if self == Self::OPEN {
            -1
        } else {
            i64::from(self.0)
        }
    }
}

/// A reference-counted table that stores each distinct ACL once.
#[derive(Debug, Default)]
pub struct AclTable {
    lists: BTreeMap<u32, (Arc<[Acl]>, u32)>,
    /// Maps each ACL in `lists` to its id. The map is never iterated, so its order does not matter.
    ids: HashMap<Arc<[Acl]>, u32>,
    last_id: u32,
}

impl AclTable {
    /// Interns `list`, increments its reference count, and returns its id.
    pub fn intern(&mut self, list: &[Acl]) -> AclId {
        if is_open(list) {
            return AclId::OPEN;
        }
        if let Some(&id) = self.ids.get(list) {
            if let Some((_, ref_count)) = self.lists.get_mut(&id) {
                *ref_count += 1;
            }
            return AclId(id);
        }
        // Do not reuse the id of a removed ACL until the counter wraps, because a snapshot in
        // progress may still refer to that id.
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.last_id != 0 && !self.lists.contains_key(&self.last_id) {
                break;
            }
        }
        let list: Arc<[Acl]> = list.into();
        self.ids.insert(Arc::clone(&list), self.last_id);
        self.lists.insert(self.last_id, (list, 1));
        AclId(self.last_id)
    }

    /// Increments an ACL's reference count.
    pub(super) fn retain(&mut self, id: AclId) {
        if let Some((_, ref_count)) = self.lists.get_mut(&id.0) {
            *ref_count += 1;
        }
    }

    /// Decrements an ACL's reference count and removes the ACL when the count reaches zero.
    pub fn release(&mut self, id: AclId) {
        let Some((list, ref_count)) = self.lists.get_mut(&id.0) else {
            return;
        };
        *ref_count -= 1;
        if *ref_count == 0 {
            let list = Arc::clone(list);
            self.lists.remove(&id.0);
            self.ids.remove(&list);
        }
    }

    /// Returns the ACL with the given id.
    #[must_use]
    pub fn get(&self, id: AclId) -> Arc<[Acl]> {
        match self.lists.get(&id.0) {
            Some((list, _)) => Arc::clone(list),
            None => open(),
        }
    }

    /// Returns `list` as an `Arc`, sharing the table's allocation if the ACL is already interned.
    ///
    /// This usually avoids a copy, because most nodes share a small number of ACLs.
    #[must_use]
    pub fn get_shared(&self, list: &[Acl]) -> Arc<[Acl]> {
        if is_open(list) {
            return open();
        }
        match self.ids.get_key_value(list) {
            Some((known, _)) => Arc::clone(known),
            None => list.into(),
        }
    }

    /// Returns `true` if the ACL with the given `id` grants at least one of the `needed`
    /// permissions to an identity in `ids`.
    ///
    /// This does not clone the ACL.
    #[must_use]
    pub fn allows(&self, id: AclId, needed: Perms, ids: &[Id], policy: &AccessPolicy) -> bool {
        match self.lists.get(&id.0) {
            Some((list, _)) => allows(list, needed, ids, policy),
            None => true,
        }
    }

    /// Returns the number of entries in an ACL.
    #[must_use]
    pub fn entry_count(&self, id: AclId) -> usize {
        self.lists.get(&id.0).map_or(1, |(list, _)| list.len())
    }

    /// Returns the ACLs in id order, starting after `last` if it is given.
    pub(super) fn iter_after(&self, last: Option<u32>) -> impl Iterator<Item = (u32, &Arc<[Acl]>)> {
        let after = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.lists
            .range((after, Bound::Unbounded))
            .map(|(id, (list, _))| (*id, list))
    }

    /// Returns all ACLs in id order, with their ids as stored in a snapshot.
    pub fn iter_stored(&self) -> impl Iterator<Item = (i64, &Arc<[Acl]>)> {
        self.lists
            .iter()
            .map(|(id, (list, _))| (i64::from(*id), list))
    }
}

/// Returns `true` if `list` is the open ACL.
pub(crate) fn is_open(list: &[Acl]) -> bool {
    matches!(list, [only] if *only == Acl::open_unsafe())
}

/// Returns the open ACL, which grants all permissions to `world:anyone`.
#[must_use]
pub fn open() -> Arc<[Acl]> {
    static OPEN: std::sync::OnceLock<Arc<[Acl]>> = std::sync::OnceLock::new();
    Arc::clone(OPEN.get_or_init(|| [Acl::open_unsafe()].into()))
}

/// Returns `true` if the ACL `list` grants at least one of the `needed` permissions to an identity
/// in `ids`.
///
/// An empty ACL allows everything, and the `super` identity bypasses all checks.
#[must_use]
pub fn allows(list: &[Acl], needed: Perms, ids: &[Id], policy: &AccessPolicy) -> bool {
    list.is_empty()
        || ids.iter().any(|id| id.scheme == "super")
        || list.iter().any(|acl| {
            acl.perms.intersects(needed)
                && (acl.id == Id::anyone() || ids.iter().any(|id| matches(id, &acl.id, policy)))
        })
}

fn matches(client_id: &Id, acl_id: &Id, policy: &AccessPolicy) -> bool {
    client_id.scheme == acl_id.scheme
        && match &*acl_id.scheme {
            "ip" => ip_matches(&client_id.id, &acl_id.id),
            "sasl" if client_id.id == "super" => true,
            "sasl" if policy.any_sasl_user.as_deref() == Some(&acl_id.id) => true,
            _ => client_id.id == acl_id.id,
        }
}

fn ip_matches(address: &str, pattern: &str) -> bool {
    let Some((network, bits)) = parse_ip_pattern(pattern) else {
        return false;
    };
    let common_bits = match (address.parse(), network) {
        (Ok(IpAddr::V4(a)), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        // Hosts on different links can share such an address. ZooKeeper never matches it either.
        (Ok(IpAddr::V6(a)), _) if a.is_unicast_link_local() => return false,
        (Ok(IpAddr::V6(a)), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= bits
}

/// Parses `address` or `address/bits`. As in ZooKeeper 3.9.5, an IPv6 address has no dotted part.
fn parse_ip_pattern(pattern: &str) -> Option<(IpAddr, u32)> {
    let mut parts = pattern.splitn(2, '/');
    let (address, max_bits) = match parts.next()? {
        dotted if dotted.contains('.') => (IpAddr::V4(parse_ipv4(dotted)?), 32),
        other => (IpAddr::V6(other.parse().ok()?), 128),
    };
    let bits = parts.next().map_or(Ok(max_bits), str::parse).ok()?;
    (bits <= max_bits).then_some((address, bits))
}

/// Unlike the standard library, ZooKeeper accepts leading zeros.
fn parse_ipv4(address: &str) -> Option<Ipv4Addr> {
    let mut octets = [0; 4];
    let mut parts = address.split('.');
    for octet in &mut octets {
        *octet = parts.next()?.parse().ok()?;
    }
    parts.next().is_none().then_some(Ipv4Addr::from(octets))
}

/// The maximum number of bytes by which an ACL may grow when its `auth` entries are expanded.
///
/// The limit ensures that the ACL still fits in a log record.
const MAX_AUTH_EXPANSION_BYTES: usize = 256 << 10;

/// Returns `true` if a `digest` id has the form `user:hash`.
///
/// Trailing colons are ignored, matching Java's `String.split`.
fn is_digest_id(id: &str) -> bool {
    let parts = id.trim_end_matches(':');
    !parts.is_empty() && parts.split(':').count() == 2
}

/// Returns `true` if a `sasl` id is a user name or a well-formed Kerberos principal.
fn is_sasl_id(id: &str) -> bool {
    !id.contains('@') || Principal::parse(id).is_some()
}

/// Returns `true` if an `x509` id starts like a distinguished name. The empty name is valid.
fn is_x509_id(id: &str) -> bool {
    let is_type = |name: &str| {
        !name.is_empty() && (name.chars()).all(|char| char.is_ascii_alphanumeric() || char == '.')
    };
    id.is_empty()
        || id
            .split_once('=')
            .is_some_and(|(name, _)| is_type(name.trim()))
}

/// Validates a client-supplied ACL and returns the ACL to store, or `None` if it is invalid.
///
/// Duplicate entries are removed, and `auth` entries are replaced with the connection's
/// authenticated identities.
#[must_use]
pub fn fix_up(
    list: Option<&[Acl]>,
    ids: &[Id],
    digest_enabled: bool,
    policy: &AccessPolicy,
) -> Option<Vec<Acl>> {
    let list = list.filter(|list| !list.is_empty())?;
    let mut fixed = Vec::with_capacity(list.len());
    // Use a set so that deduplication takes linear time, even for ACLs with thousands of entries.
    // The set is never iterated, so its order does not matter.
    let mut seen = HashSet::with_capacity(if list.len() > 1 { list.len() } else { 0 });
    let mut remaining_bytes = MAX_AUTH_EXPANSION_BYTES;
    for acl in list {
        if list.len() > 1 && !seen.insert(acl) {
            continue;
        }
        match &*acl.id.scheme {
            "world" if acl.id.id == "anyone" => fixed.push(acl.clone()),
            "auth" => {
                let before = fixed.len();
                let authenticated = ids.iter().filter(|id| match &*id.scheme {
                    "sasl" => policy.sasl_scheme,
                    scheme => matches!(scheme, "digest" | "x509"),
                });
                for id in authenticated {
                    remaining_bytes =
                        remaining_bytes.checked_sub(id.scheme.len() + id.id.len() + 12)?;
                    fixed.push(Acl {
                        perms: acl.perms,
                        id: id.clone(),
                    });
                }
                if fixed.len() == before {
                    return None;
                }
            }
            "ip" if parse_ip_pattern(&acl.id.id).is_some() => fixed.push(acl.clone()),
            "sasl" if policy.sasl_scheme && is_sasl_id(&acl.id.id) => fixed.push(acl.clone()),
            "x509" if policy.x509_scheme && is_x509_id(&acl.id.id) => fixed.push(acl.clone()),
            "digest" if digest_enabled && is_digest_id(&acl.id.id) => {
                fixed.push(acl.clone());
            }
            _ => return None,
        }
    }
    Some(fixed)
}

/// Returns a copy of `list` with digest hashes masked, for clients without ADMIN permission.
#[must_use]
pub fn masked(list: &[Acl]) -> Vec<Acl> {
    list.iter()
        .map(|acl| match (&*acl.id.scheme, acl.id.id.split_once(':')) {
            ("digest", Some((user, _))) => Acl {
                perms: acl.perms,
                id: Id::new("digest", format!("{user}:x")),
            },
            _ => acl.clone(),
        })
        .collect()
}

/// Returns the `ip` scheme identity for a client address.
#[must_use]
pub fn ip_identity(peer: IpAddr) -> Id {
    Id::new("ip", peer.to_canonical().to_string())
}

/// Returns the `digest` scheme identity for `user:password` credentials.
///
/// The id is `user:` followed by the base64-encoded SHA-1 hash of the full credentials.
#[must_use]
pub fn digest_identity(credentials: &[u8]) -> Id {
    let text = String::from_utf8_lossy(credentials);
    let user = text.split(':').next().unwrap_or_default();
    let hash = STANDARD.encode(Sha1::digest(text.as_bytes()));
    Id {
        scheme: Cow::Borrowed("digest"),
        id: Cow::Owned(format!("{user}:{hash}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_identity_matches_apache_zookeeper() {
        assert_eq!(
            digest_identity(b"bob:pw").id,
            "bob:ikIaKsbtGweaHnb/jKn7OHqbunM="
        );
    }

    #[test]
    fn ip_pattern_matches_addresses_in_its_cidr_range() {
        for (pattern, valid, is_match) in [
            ("127.0.0.1", true, true),
            ("127.0.0.0/8", true, true),
            ("10.0.0.0/8", true, false),
            ("0.0.0.0/0", true, true),
            ("127.0.0.1/33", false, false),
            ("256.0.0.1", false, false),
            ("::/0", true, false),
            ("::1/129", false, false),
            ("::ffff:127.0.0.1", false, false),
            ("1.2.3", false, false),
        ] {
            assert_eq!(parse_ip_pattern(pattern).is_some(), valid, "{pattern}");
            assert_eq!(ip_matches("127.0.0.1", pattern), is_match, "{pattern}");
        }
        for (pattern, is_match) in [
            ("2001:DB8:0:0:0:0:0:1", true),
            ("2001:db8::", false),
            ("2001:db8::/127", true),
            ("2001:db9::/32", false),
            ("::/0", true),
            ("0.0.0.0/0", false),
        ] {
            assert_eq!(ip_matches("2001:db8::1", pattern), is_match, "{pattern}");
        }
        assert!(!ip_matches("fe80::1", "::/0"));
    }

    #[test]
    fn client_acl_is_validated_deduplicated_and_expanded() {
        let bob = digest_identity(b"bob:pw");
        let acl = |perms, scheme: &'static str, id: &'static str| Acl {
            perms: Perms(perms),
            id: Id::new(scheme, id),
        };
        let list = [
            acl(1, "world", "anyone"),
            acl(1, "world", "anyone"),
            acl(31, "auth", ""),
            acl(31, "digest", "x:y"),
        ];
        let fixed = fix_up(
            Some(&list),
            std::slice::from_ref(&bob),
            true,
            &AccessPolicy::default(),
        )
        .unwrap();
        assert_eq!(
            fixed,
            [
                acl(1, "world", "anyone"),
                Acl {
                    perms: Perms(31),
                    id: bob
                },
                acl(31, "digest", "x:y")
            ]
        );
        assert_eq!(
            fix_up(
                Some(&list),
                &[Id::new("ip", "127.0.0.1")],
                true,
                &AccessPolicy::default()
            ),
            None
        );
        for bad in [
            acl(31, "digest", "abc"),
            acl(31, "digest", "a:b:c"),
            acl(1, "world", "x"),
            acl(1, "no", "x"),
        ] {
            assert_eq!(
                fix_up(Some(&[bad]), &[], true, &AccessPolicy::default()),
                None
            );
        }
        assert_eq!(fix_up(Some(&[]), &[], true, &AccessPolicy::default()), None);
        assert_eq!(fix_up(None, &[], true, &AccessPolicy::default()), None);
    }
}
