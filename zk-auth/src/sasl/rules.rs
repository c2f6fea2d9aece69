//! Hadoop-style `auth_to_local` rules, which map a principal to a short name.

use regex::Regex;

use super::{Principal, SaslError};

/// The syntax of one rule: `DEFAULT`, or `RULE:[COUNT:FORMAT](FILTER)s/FROM/TO/g`.
const RULE: &str =
    r"^(?:DEFAULT|RULE:\[([0-9]):([^\]]*)\](?:\(([^)]*)\))?(?:s/([^/]*)/([^/]*)/(g)?)?)";

/// The rules of `security.auth_to_local`. The first rule that matches applies.
///
/// ```
/// use zk_auth::sasl::{Principal, Rules};
///
/// let rules = Rules::parse(r"RULE:[1:$1@$0](.*@AD\.ORG)s/@.*// DEFAULT", "EXAMPLE.ORG")?;
/// let short_name = |text| rules.short_name(Principal::parse(text)?);
/// assert_eq!(short_name("bob@AD.ORG").as_deref(), Some("bob"));
/// assert_eq!(short_name("app/host1@EXAMPLE.ORG").as_deref(), Some("app"));
/// assert_eq!(short_name("eve@OTHER.ORG"), None);
/// # Ok::<(), zk_auth::sasl::SaslError>(())
/// ```
#[derive(Debug, Clone)]
pub struct Rules(Vec<Rule>);

#[derive(Debug, Clone)]
enum Rule {
    Default {
        realm: String,
    },
    Custom {
        components: usize,
        format: String,
        filter: Option<Regex>,
        /// The pattern, its replacement, and the maximum number of replacements (0 for all).
        substitution: Option<(Regex, String, usize)>,
    },
}

impl Rules {
    /// Parses rules that are separated by whitespace. `DEFAULT` covers only `default_realm`.
    ///
    /// # Errors
    ///
    /// Fails if a rule or one of its regular expressions is malformed.
    pub fn parse(text: &str, default_realm: &str) -> Result<Self, SaslError> {
        let syntax = Regex::new(RULE).expect("the pattern is valid");
        let (mut rules, mut rest) = (Vec::new(), text.trim());
        while !rest.is_empty() {
            let invalid = || {
                SaslError::Rejected(format!(
                    "invalid rule at {rest:?}; expected DEFAULT or RULE:[1:$1@$0](FILTER)s/FROM/TO/"
                ))
            };
            let regex = |pattern: &str| Regex::new(pattern).map_err(|_| invalid());
            let rule = syntax.captures(rest).ok_or_else(invalid)?;
            rules.push(match rule.get(1) {
                None => Rule::Default {
                    realm: default_realm.to_owned(),
                },
                Some(count) => Rule::Custom {
                    components: count.as_str().parse().map_err(|_| invalid())?,
                    format: rule[2].to_owned(),
                    filter: (rule.get(3))
                        .map(|filter| regex(&format!("^(?:{})$", filter.as_str())))
                        .transpose()?,
                    substitution: (rule.get(4).map(|from| regex(from.as_str())).transpose()?)
                        .map(|from| (from, replacement(&rule[5]), rule.get(6).is_none().into())),
                },
            });
            rest = rest[rule[0].len()..].trim_start();
        }
        Ok(Self(rules))
    }

    /// Parses rules for the default realm in `krb5.conf`.
    ///
    /// # Errors
    ///
    /// Same as [`parse`](Self::parse).
    pub fn for_default_realm(text: &str) -> Result<Self, SaslError> {
        Self::parse(text, &Self::default_realm().unwrap_or_default())
    }

    /// Returns the default realm in `krb5.conf`.
    #[must_use]
    pub fn default_realm() -> Option<String> {
        super::gssapi::default_realm()
    }

    /// Returns the short name, or `None` if no rule yields one without `/` and `@`.
    #[must_use]
    pub fn short_name(&self, principal: Principal<'_>) -> Option<String> {
        let name = self.0.iter().find_map(|rule| rule.apply(principal))?;
        (!name.contains(['/', '@'])).then_some(name)
    }
}

impl Rule {
    fn apply(&self, principal: Principal<'_>) -> Option<String> {
        let parts = [principal.realm, Some(principal.name), principal.host];
        match self {
            Self::Default { realm } => (parts[0] == Some(realm)).then(|| principal.name.to_owned()),
            Self::Custom {
                components,
                format,
                filter,
                substitution,
            } => {
                if *components != 1 + usize::from(principal.host.is_some()) {
                    return None;
                }
                let mut pieces = format.split('$');
                let mut name = pieces.next()?.to_owned();
                for piece in pieces {
                    let (index, literal) = piece.split_at_checked(1)?;
                    name.extend([(*parts.get(index.parse::<usize>().ok()?)?)?, literal]);
                }
                if filter
                    .as_ref()
                    .is_some_and(|filter| !filter.is_match(&name))
                {
                    return None;
                }
                Some(match substitution {
                    Some((from, to, limit)) => from.replacen(&name, *limit, to).into_owned(),
                    None => name,
                })
            }
        }
    }
}

/// Converts Java's `$1x` to `${1}x`, which the `regex` crate would read as a group named `1x`.
fn replacement(java: &str) -> String {
    (0..10).fold(java.to_owned(), |text, group| {
        text.replace(&format!("${group}"), &format!("${{{group}}}"))
    })
}
