//! Checks that every rule in `docs/reference/quorum-protocol.md` is implemented and tested.

use std::collections::BTreeSet;

use super::{assert_no_violations, find_files, read};

/// Returns the rule tags in `text`, such as `H7` in a comment or `h7` in a test name.
fn rule_tags(text: &str, letters: &str) -> BTreeSet<String> {
    let words = text.split(|ch: char| !ch.is_ascii_alphanumeric());
    let is_rule = |word: &&str| {
        let (letter, number) = word.split_at_checked(1).unwrap_or_default();
        letters.contains(letter) && number.parse::<u8>().is_ok()
    };
    let rules = words.filter(|word| !word.is_empty()).filter(is_rule);
    rules.map(str::to_uppercase).collect()
}

#[test]
fn quorum_protocol_rules_are_implemented_and_tested() {
    let page = read("docs/reference/quorum-protocol.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| "));
    let rows = rows.filter_map(|row| row.split(" |").next());
    let rules: BTreeSet<_> = rows
        .flat_map(|first| rule_tags(first, "EPHWBQDLOR"))
        .collect();
    assert!(
        rules.len() > 50,
        "found only {rules:?}; the scan is probably broken"
    );

    let (mut implemented, mut tested) = (BTreeSet::new(), BTreeSet::new());
    for path in find_files("zk-zab", &[".rs"]) {
        let source = read(&path);
        let code = source.split("#[cfg(test)]").next().unwrap();
        if path.starts_with("zk-zab/src") && !path.ends_with("tests.rs") {
            let comments = code.lines().filter_map(|line| line.split_once("//"));
            implemented.extend(comments.flat_map(|(_, comment)| rule_tags(comment, "EPHWBQDLOR")));
        }
        let tests = source.split("#[test]").skip(1);
        let names = tests.filter_map(|test| test.split("fn ").nth(1)?.split('(').next());
        tested.extend(names.flat_map(|name| rule_tags(name, "ephwbqdlor")));
    }
    let missing_from = |found: &BTreeSet<String>, place: &str| -> Vec<_> {
        let missing = rules.difference(found);
        missing
            .map(|rule| format!("{rule} is not {place}"))
            .collect()
    };
    let mut violations = missing_from(&implemented, "tagged in the code");
    violations.extend(missing_from(&tested, "tagged in a test name"));
    let unknown = implemented
        .union(&tested)
        .filter(|rule| !rules.contains(*rule));
    violations.extend(unknown.map(|rule| format!("{rule} is not defined in quorum-protocol.md")));
    assert_no_violations(
        "every rule must be documented, implemented and tested",
        &violations,
    );
}
