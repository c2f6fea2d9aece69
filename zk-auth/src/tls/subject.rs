//! Certificate subjects in the form that Java's `X500Principal.getName` returns.

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{Any, Encode as _, Tag, Tagged as _};
use x509_cert::name::Name;

use super::certificate::parse_certificate;

pub(super) const COMMON_NAME: &str = "2.5.4.3";

/// The attribute types that have a keyword in RFC 2253.
const KEYWORDS: [(&str, &str); 9] = [
    (COMMON_NAME, "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("0.9.2342.19200300.100.1.1", "UID"),
];

/// Returns the subject of a DER certificate, such as `CN=bob,O=A\, B`, or `None` if the certificate
/// is malformed.
///
/// This is the id of the `x509` ACL scheme. ACLs compare strings, so it matches Java. The
/// exceptions are BMPString and non-ASCII TeletexString values, which Java 17 garbles.
#[must_use]
pub fn subject(certificate: &[u8]) -> Option<String> {
    format_name(
        parse_certificate(certificate)
            .ok()?
            .tbs_certificate()
            .subject(),
    )
}

pub(super) fn format_name(name: &Name) -> Option<String> {
    let rdns = name.iter_rdn().map(|rdn| {
        let attributes: Option<Vec<_>> = rdn.iter().map(format_attribute).collect();
        Some(attributes?.join("+"))
    });
    let mut rdns: Vec<_> = rdns.collect::<Option<_>>()?;
    rdns.reverse();
    Some(rdns.join(","))
}

fn format_attribute(attribute: &AttributeTypeAndValue) -> Option<String> {
    let oid = attribute.oid.to_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid);
    let value = match keyword.and_then(|_| decode_string(&attribute.value)) {
        Some(text) => escape(&text),
        None => {
            let der = attribute.value.to_der().ok()?;
            let digits = der.iter().map(|byte| format!("{byte:02x}"));
            format!("#{}", digits.collect::<String>())
        }
    };
    Some(format!(
        "{}={value}",
        keyword.map_or(&*oid, |(_, keyword)| keyword)
    ))
}

/// Decodes a string without loss, so that different subjects never share an identity.
pub(super) fn decode_string(value: &Any) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            String::from_utf8(bytes.to_vec()).ok()
        }
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks() else {
                return None;
            };
            let chars = char::decode_utf16(units.iter().copied().map(u16::from_be_bytes));
            chars.collect::<Result<_, _>>().ok()
        }
        _ => None,
    }
}

fn escape(text: &str) -> String {
    let padding = [' ', '\r'];
    let inner =
        text.len() - text.trim_start_matches(padding).len()..text.trim_end_matches(padding).len();
    let mut escaped = String::new();
    for (index, char) in text.char_indices() {
        match char {
            '\0' => escaped.push_str("\\00"),
            _ if ",=+<>#;\"\\".contains(char) || !inner.contains(&index) => {
                escaped.extend(['\\', char]);
            }
            _ => escaped.push(char),
        }
    }
    escaped
}
