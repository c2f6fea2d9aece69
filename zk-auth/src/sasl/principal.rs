//! Kerberos principal names.

/// A principal of the form `name[/host][@REALM]`.
///
/// ```
/// use zk_auth::sasl::Principal;
///
/// let principal = Principal::parse("app/host1@EXAMPLE.ORG").expect("it is well formed");
/// assert_eq!((principal.name, principal.host), ("app", Some("host1")));
/// assert_eq!(Principal::parse("app@host1@EXAMPLE.ORG"), None);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Principal<'a> {
    /// The user or service name.
    pub name: &'a str,
    /// The host or instance.
    pub host: Option<&'a str>,
    /// The realm.
    pub realm: Option<&'a str>,
}

impl<'a> Principal<'a> {
    /// Parses a principal. Returns `None` if it has too many components.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let split = |text: &'a str, separator| match text.split_once(separator) {
            Some((first, second)) => (first, Some(second)),
            None => (text, None),
        };
        let (rest, realm) = split(text, '@');
        let (name, host) = split(rest, '/');
        let mut parts = [host, realm].into_iter().flatten();
        (!parts.any(|part| part.contains(['/', '@']))).then_some(Self { name, host, realm })
    }

    /// Replaces the host `_HOST` in `pattern` with `host` in lower case, as Hadoop does.
    #[must_use]
    pub fn with_host(pattern: &str, host: &str) -> String {
        match pattern.split_once("/_HOST") {
            Some((name, realm)) if realm.is_empty() || realm.starts_with('@') => {
                format!("{name}/{}{realm}", host.to_lowercase())
            }
            _ => pattern.to_owned(),
        }
    }
}
