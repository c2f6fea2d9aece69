//! Checks the API conventions of `CONTRIBUTING.md` in the listings that `.ci/run api` writes.

use std::collections::BTreeSet;

use super::{assert_no_violations, find_files, read};

const CRATES: [&str; 3] = ["zk-client", "zk-recipes", "zk-server-lite"];

/// The types that will never gain a variant or a field. Users should handle every case.
const CLOSED_TYPES: [&str; 8] = [
    "Allowance",
    "Guarantee",
    "Host",
    "Outcome",
    "TlsMode",
    "TransactionDecision",
    "TransactionTask",
    "Whitelist",
];

/// The SDK's variants that will never gain a field. Users can construct them to compare states.
const CLOSED_VARIANTS: [&str; 4] = [
    "CacheChange::Changed",
    "LeaderState::Lost",
    "SessionState::Lost",
    "SessionState::Suspended",
];

/// The starts of the foreign paths that need no re-export under their own name.
const EXEMPT_PATHS: [&str; 9] = [
    "tokio::",
    "serde_core::",
    // Only implements `IntoData`.
    "bytes::BytesMut",
    // Supertraits that seal a trait.
    "ops::multi_",
    // Re-exported as `format::JsonError`, and in `tower`, `zk_auth::sasl` and `zk_auth::tls`.
    "serde_json::Error",
    "tower_service::",
    "zk_auth::Login",
    "zk_auth::Users",
    "zk_auth::TlsSettings",
];

fn listing(name: &str) -> String {
    read(&format!("tests/api/{name}.txt"))
}

fn paths(text: &str) -> impl Iterator<Item = &str> {
    text.split(|ch: char| !ch.is_alphanumeric() && ch != '_' && ch != ':')
}

fn last_segment(path: &str) -> &str {
    path.trim_end_matches(':').rsplit("::").next().unwrap()
}

/// Returns the name that `line` declares, if it starts with `pub` and one of `keywords`.
fn declared<'a>(line: &'a str, keywords: &[&str]) -> Option<&'a str> {
    let (keyword, rest) = line.strip_prefix("pub ")?.split_once(' ')?;
    let name = last_segment(paths(rest).next()?);
    keywords.contains(&keyword).then_some(name)
}

#[test]
fn users_can_name_every_type_in_a_signature() {
    let (client, mut violations) = (listing("zk-client"), BTreeSet::new());
    for name in CRATES {
        let own = listing(name);
        let inherited = client.lines().filter(|_| name == "zk-recipes");
        let lines = own.lines().chain(inherited);
        let lines = lines.map(|line| line.trim_start_matches("#[non_exhaustive] "));
        let names = |keywords| {
            BTreeSet::from_iter(lines.clone().filter_map(|line| declared(line, keywords)))
        };
        let (modules, types) = (names(&["mod", "use"]), names(&["struct", "enum", "trait"]));
        let re_exports = names(&["use"]);
        for path in paths(&own).filter(|path| path.starts_with(char::is_lowercase)) {
            let Some((first, _)) = path.split_once("::") else {
                continue;
            };
            let is_nameable = re_exports.contains(last_segment(path))
                || match first {
                    // This excludes what is in `__private`.
                    "zk_client" | "crate" => types.contains(last_segment(path)),
                    _ => modules.contains(first),
                };
            if !is_nameable && !EXEMPT_PATHS.iter().any(|start| path.starts_with(start)) {
                violations.insert(format!("{name}: {path}"));
            }
        }
    }
    assert_no_violations(
        "a foreign type in a signature must be re-exported",
        &Vec::from_iter(violations),
    );
}

#[test]
fn open_types_are_non_exhaustive() {
    let mut violations = Vec::new();
    for listing in CRATES.map(listing) {
        // A type's variants or public fields follow it directly.
        for (line, next) in listing.lines().zip(listing.lines().skip(1)) {
            if let Some(name) = declared(line, &["enum", "struct"])
                && next.contains(&format!("{name}::"))
                && next.starts_with("pub ")
                && !CLOSED_TYPES.contains(&name)
            {
                violations.push(line.to_owned());
            }
        }
    }
    assert_no_violations(
        "a type must be `non_exhaustive` or in CLOSED_TYPES",
        &violations,
    );
}

#[test]
fn open_variants_are_non_exhaustive() {
    let mut violations = Vec::new();
    for listing in ["zk-client", "zk-recipes"].map(listing) {
        // A variant's named fields follow it directly. They do not repeat its attributes, so this
        // finds only variants that have none.
        for (line, next) in listing.lines().zip(listing.lines().skip(1)) {
            let has_named_fields = next.starts_with(&format!("{line}::"));
            let is_closed = CLOSED_VARIANTS.iter().any(|name| line.ends_with(name));
            if has_named_fields && !is_closed {
                violations.push(line.to_owned());
            }
        }
    }
    assert_no_violations(
        "a variant with named fields must be `non_exhaustive` or in CLOSED_VARIANTS",
        &violations,
    );
}

#[test]
fn methods_have_the_conventional_shapes() {
    let (mut count, mut violations) = (0, Vec::new());
    for line in CRATES.map(listing).iter().flat_map(|text| text.lines()) {
        let Some((head, _)) = line.split_once('(').filter(|_| line.contains(" fn ")) else {
            continue;
        };
        count += 1;
        let is_named = |end| head.ends_with(end) || head.contains(&format!("{end}<"));
        let is_async = line.starts_with("pub async ");
        let output = line.rsplit_once(") -> ").map_or("", |(_, output)| output);
        let may_be_empty = ["Option<", "bool"]
            .iter()
            .any(|empty| output.trim_start_matches("Result<").starts_with(empty));
        for (rule, is_broken) in [
            ("a flag takes no argument", line.contains("(self, bool)")),
            (
                "a timed wait returns an error",
                is_named("_timeout") && may_be_empty,
            ),
            (
                "background work starts at once",
                is_named("in_background") && (is_async || !output.is_empty()),
            ),
            (
                "`shutdown` borrows the recipe and returns an `Operation`",
                is_named("::shutdown") && !line.contains("(&self) -> operation::Operation<"),
            ),
        ] {
            violations.extend(is_broken.then(|| format!("{rule}: {line}")));
        }
    }
    assert!(
        count > 500,
        "found only {count} methods; the scan is probably broken"
    );
    assert_no_violations("methods must follow the API conventions", &violations);
}

#[test]
fn sdk_hides_only_the_private_module() {
    let mut violations = Vec::new();
    for dir in ["zk-client/src", "zk-recipes/src"] {
        for path in find_files(dir, &[".rs"]) {
            let source = read(&path).replace("#[doc(hidden)]\npub mod __private;", "");
            violations.extend(source.contains("doc(hidden)").then_some(path));
        }
    }
    assert_no_violations("plumbing belongs in `zk_client::__private`", &violations);
}

#[test]
fn examples_use_only_the_public_api() {
    let mut files = find_files("examples", &[".rs"]);
    files.retain(|path| read(path).contains("__private"));
    assert_no_violations("users copy the examples", &files);
}
