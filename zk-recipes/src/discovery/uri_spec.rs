//! URI templates for service instances. This module performs no I/O.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use super::address;
use crate::error::{Error, ErrorKind};

/// A URI template, such as `{scheme}://{address}:{port}/api`.
///
/// [`ServiceInstance::uri`](crate::discovery::ServiceInstance::uri) expands these variables:
///
/// | Variable | Value |
/// |---|---|
/// | `scheme` | `https` if the instance has a TLS port, otherwise `http` |
/// | `address`, `port`, `ssl-port`, `name`, `id` | the corresponding field of the instance |
/// | `registration-time-utc` | milliseconds since the Unix epoch |
/// | `service-type` | `dynamic`, `static`, `permanent` or `dynamic_sequential` |
/// | `[`, `]` | a literal `{` and `}` |
///
/// Unset and unknown variables expand to the empty string. Unlike in Curator:
///
/// * An IPv6 `address` is put in brackets if it follows `//` or `@`, or precedes `:`. The `%`
///   before its zone id is then escaped as `%25`.
/// * If the template has a `scheme` and the instance has only one port, both `port` and `ssl-port`
///   expand to that port. Otherwise, a missing port is left out together with its colon.
///
/// As in Curator, `{scheme}://{address}:{port}` combines `https` with the plaintext port if the
/// instance has both ports. Use `ssl-port` for such an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct UriSpec {
    pub(super) parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
pub(super) struct Part {
    pub(super) value: String,
    pub(super) variable: bool,
}

impl UriSpec {
    /// Parses a URI template. Variables are enclosed in braces, as in `{port}`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if the braces are unbalanced.
    pub fn new(text: &str) -> Result<Self, Error> {
        let mut parts = Vec::new();
        let mut push = |value: &str, variable| {
            if !value.is_empty() {
                let value = value.to_owned();
                parts.push(Part { value, variable });
            }
        };
        for (index, segment) in text.split('{').enumerate() {
            // Every segment but the first starts with a variable.
            let split = match index {
                0 => Some(("", segment)),
                _ => segment.split_once('}'),
            };
            let split = split.filter(|(_, literal)| !literal.contains('}'));
            let (variable, literal) = split.ok_or_else(|| unbalanced_braces_error(text))?;
            push(variable.trim(), true);
            push(literal, false);
        }
        Ok(Self { parts })
    }

    /// Expands the template, calling `value` to look up each variable. Returns `None` if the
    /// address is missing.
    pub(super) fn expand(&self, value: impl Fn(&str) -> Option<String>) -> Option<String> {
        let has_scheme = self
            .parts
            .iter()
            .any(|part| part.variable && part.value == "scheme");
        let mut uri = String::new();
        let mut parts = self.parts.iter().peekable();
        while let Some(part) = parts.next() {
            let text = match &*part.value {
                text if !part.variable => text.to_owned(),
                "address" => {
                    let host = address::host(&value("address")?)?;
                    let next = parts.next_if(|next| !next.variable);
                    push_host(&mut uri, &host, next.map_or("", |next| &next.value));
                    continue;
                }
                name @ ("port" | "ssl-port") => {
                    let only_port = || value("port").or_else(|| value("ssl-port"));
                    let port = value(name).or_else(|| only_port().filter(|_| has_scheme));
                    if port.is_none() && uri.ends_with(':') {
                        uri.pop();
                    }
                    port.unwrap_or_default()
                }
                name => value(name).unwrap_or_else(|| match name {
                    "[" => "{".to_owned(),
                    "]" => "}".to_owned(),
                    _ => String::new(),
                }),
            };
            uri.push_str(&text);
        }
        Some(uri)
    }
}

/// Appends `host` and the text that follows it in the template.
fn push_host(uri: &mut String, host: &str, mut after: &str) {
    // Curator adds no brackets, so a template for IPv6 may have its own.
    if uri.ends_with('[')
        && let Some(rest) = after.strip_prefix(']')
    {
        uri.pop();
        after = rest;
        uri.push_str(&address::uri_host(host));
    } else if uri.ends_with("//") || uri.ends_with('@') || after.starts_with(':') {
        uri.push_str(&address::uri_host(host));
    } else {
        uri.push_str(host);
    }
    uri.push_str(after);
}

fn unbalanced_braces_error(text: &str) -> Error {
    let reason = "unbalanced braces in URI template; write a variable as {port} and a literal \
        brace as {[} or {]}";
    Error::new(text, ErrorKind::InvalidArgument(reason))
}

impl FromStr for UriSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::new(text)
    }
}

/// Formats the spec as a template string.
impl fmt::Display for UriSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|part| {
            if part.variable {
                write!(f, "{{{}}}", part.value)
            } else {
                f.write_str(&part.value)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_spec_expands_variables_and_rejects_unbalanced_braces() {
        let spec = UriSpec::new("{a}x{ b }{[}{]}{unknown}").unwrap();
        let value = |name: &str| ["a", "b"].contains(&name).then(|| name.to_uppercase());
        assert_eq!(spec.expand(value).unwrap(), "AxB{}");
        assert_eq!(spec.to_string(), "{a}x{b}{[}{]}{unknown}");
        assert_eq!(UriSpec::new("").unwrap(), UriSpec::default());
        for text in ["{a", "a}", "{a{b}}", "{a}b}", "}{", "a}b{c}"] {
            let error = UriSpec::new(text).unwrap_err().to_string();
            assert!(error.contains("unbalanced braces"), "{text}: {error}");
        }
    }
}
