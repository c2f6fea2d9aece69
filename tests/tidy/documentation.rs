//! Checks for broken links and references in the documentation and in comments.

use std::collections::BTreeSet;

use super::{assert_no_violations, find_files, read, workspace_members, workspace_root};

/// Checks that every citation in the source code points to an existing entry in `docs/reference`.
/// Examples of citations are `client-protocol, 6.2`, `disk-formats, 5` and `(fs C18)`.
#[test]
fn citations_resolve_to_reference_docs() {
    let pages = ["client-protocol", "disk-formats", "quorum-protocol"]
        .map(|name| (name, read(&format!("docs/reference/{name}.md"))));
    let faults = read("docs/reference/faults.md");
    // Returns the text that follows each occurrence of `marker` in `line`, up to the first
    // character that is not `allowed`.
    let cited = |line: &str, marker: &str, allowed: fn(char) -> bool| -> Vec<String> {
        line.split(marker)
            .skip(1)
            .map(|rest| rest.chars().take_while(|c| allowed(*c)).collect())
            .collect()
    };
    let (mut count, mut violations) = (0, Vec::new());
    for path in find_files(".", &[".rs"]) {
        for (number, line) in read(&path).lines().enumerate() {
            if !line.trim_start().starts_with("//") {
                continue;
            }
            let mut report =
                |citation: String| violations.push(format!("{path}:{}: {citation}", number + 1));
            for (name, page) in &pages {
                for section in cited(line, &format!("{name}, "), |c| {
                    c.is_ascii_digit() || c == '.'
                }) {
                    let section = section.trim_end_matches('.');
                    let headings = [format!("\n## {section}. "), format!("\n### {section} ")];
                    count += 1;
                    if !headings
                        .iter()
                        .any(|heading| page.contains(heading.as_str()))
                    {
                        report(format!("{name}, {section}"));
                    }
                }
            }
            for fault in cited(line, "(fs ", |c| c.is_ascii_alphanumeric()) {
                count += 1;
                if !faults.contains(&format!("\n| {fault} |")) {
                    report(format!("fs {fault}"));
                }
            }
        }
    }
    assert!(
        count > 20,
        "found only {count} citations; the scan is probably broken"
    );
    assert_no_violations("citations must resolve to docs/reference", &violations);
}

/// Returns the anchors that GitHub generates for the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|line| {
            let mut title = line.trim_start_matches(['#', ' ']).to_lowercase();
            title.retain(|ch| ch.is_alphanumeric() || " -_".contains(ch));
            title.replace(' ', "-")
        })
        .collect()
}

/// Checks relative links and their anchors. URLs are not followed.
#[test]
fn markdown_links_resolve() {
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files(".", &[".md"]) {
        // Skip code spans, where link syntax has no meaning.
        let text: String = read(&page).split('`').step_by(2).collect();
        let dir = workspace_root().join(&page).parent().unwrap().to_owned();
        for link in text.split("](").skip(1) {
            let target = link.split([')', ' ']).next().unwrap();
            if target.contains("://") {
                continue;
            }
            count += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = match file {
                "" => workspace_root().join(&page),
                file => dir.join(file),
            };
            let has_anchor = |text: String| anchors(&text).iter().any(|found| found == anchor);
            let resolves = match anchor {
                "" => file.exists(),
                _ => std::fs::read_to_string(file).is_ok_and(has_anchor),
            };
            if !resolves {
                violations.push(format!("{page}: {target}"));
            }
        }
    }
    assert!(
        count > 10,
        "found only {count} links; the scan is probably broken"
    );
    assert_no_violations(
        "links must point to existing files and headings",
        &violations,
    );
}

/// Checks that methods mentioned in Markdown files, such as `Client::state`, exist. Rustdoc does
/// not verify these references.
#[test]
fn methods_mentioned_in_markdown_exist() {
    let sources = workspace_members()
        .into_iter()
        .flat_map(|member| find_files(&member, &[".rs"]));
    let sources: String = sources.map(|path| read(&path)).collect();
    let names = sources
        .split("fn ")
        .map(|rest| rest.split(['(', '<']).next());
    let functions: BTreeSet<_> = names.flatten().collect();
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files(".", &[".md"]) {
        let text = read(&page);
        let text = match page.contains("docs/migration/") {
            true => last_table_columns(&text),
            false => text,
        };
        for code in text.split('`').skip(1).step_by(2) {
            let Some((owner, method)) = code.split_once("::") else {
                continue;
            };
            let method = method.split('(').next().unwrap();
            let is_name = |name: &str| name.chars().all(|ch| ch.is_alphanumeric() || ch == '_');
            if !owner.starts_with(char::is_uppercase)
                || !method.starts_with(char::is_lowercase)
                || !is_name(owner)
                || !is_name(method)
            {
                continue;
            }
            count += 1;
            if !functions.contains(method) {
                violations.push(format!("{page}: {owner}::{method}"));
            }
        }
    }
    assert!(
        count > 10,
        "found only {count} methods; the scan is probably broken"
    );
    assert_no_violations(
        "methods mentioned in the documentation must exist",
        &violations,
    );
}

/// Returns the last column of each table in a migration guide. The other columns describe the API
/// of the library being replaced.
fn last_table_columns(page: &str) -> String {
    let rows = page.lines().filter(|line| line.starts_with("| "));
    let last = rows.filter_map(|row| row.trim_end_matches(" |").rsplit(" | ").next());
    last.collect::<Vec<_>>().join("\n")
}

/// Names in the migration guides that are not items in our API, because they refer to other
/// libraries, programs or Cargo features.
const EXTERNAL_NAMES: [&str; 13] = [
    "CuratorFramework",
    "CuratorZookeeperClient",
    "KazooRetry",
    "Lock",
    "Party",
    "ProtectedUtils",
    "ZKPaths",
    "config",
    "group",
    "rustls",
    "schema",
    "serde",
    "zk",
];

/// Checks that every API item mentioned in a migration guide exists. Functions, fields, types and
/// variants are matched by name only, not by their full path.
#[test]
fn items_mentioned_in_migration_guides_exist() {
    let crates = ["zk-proto", "zk-client", "zk-recipes", "zk-server-lite"];
    let sources = crates
        .iter()
        .flat_map(|member| find_files(member, &[".rs"]));
    let sources: String = sources.map(|path| read(&path)).collect();
    let declared: BTreeSet<&str> = sources
        .lines()
        .filter_map(|line| {
            let line = line.trim_start().trim_start_matches("pub ");
            let kinds = [
                "async fn ",
                "const fn ",
                "fn ",
                "struct ",
                "enum ",
                "trait ",
                "const ",
            ];
            let named = kinds.iter().find_map(|kind| line.strip_prefix(kind));
            // A line without a keyword may declare a struct field or an enum variant.
            let name = named.unwrap_or(line);
            name.split(|ch: char| !ch.is_alphanumeric() && ch != '_')
                .next()
        })
        .collect();
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files("docs", &[".md"]) {
        if !page.starts_with("docs/migration/") {
            continue;
        }
        for code in last_table_columns(&read(&page))
            .split('`')
            .skip(1)
            .step_by(2)
        {
            // Skip method chains such as `client.multi().commit()` and external paths such as
            // `tokio::select!`.
            let path = code.split(['(', ' ', '!', '[']).next().unwrap();
            let is_external = path.starts_with("tokio") || path.contains(['-', '.', '=', '*']);
            if is_external || EXTERNAL_NAMES.contains(&path) || is_java_name(path) {
                continue;
            }
            for name in path.split("::").filter(|name| !name.is_empty()) {
                count += 1;
                if !declared.contains(name) {
                    violations.push(format!("{page}: {name} in `{code}`"));
                }
            }
        }
    }
    assert!(
        count > 200,
        "found only {count} names; the scan is probably broken"
    );
    assert_no_violations(
        "items mentioned in the migration guides must exist",
        &violations,
    );
}

/// Returns whether `name` looks like a Java identifier, such as `lockPath` or `CONNECTED`.
fn is_java_name(name: &str) -> bool {
    let starts_lowercase = name.starts_with(char::is_lowercase);
    let has_uppercase = name.contains(char::is_uppercase);
    (starts_lowercase && has_uppercase && !name.contains("::"))
        || !name.contains(char::is_lowercase)
}

/// In a migration guide, each program listing is preceded by a link to its source file. The listing
/// must match that file, so that the guide shows only tested code.
#[test]
fn migration_guide_listings_match_tested_programs() {
    let (mut shown, mut violations) = (BTreeSet::new(), Vec::new());
    for page in find_files("docs", &[".md"]) {
        let text = read(&page);
        let mut parts = text.split("```");
        while let (Some(before), Some(block)) = (parts.next(), parts.next()) {
            let Some(link) = before.trim_end().strip_suffix("):") else {
                continue;
            };
            let file = link.rsplit("](../../").next().unwrap();
            if !page.starts_with("docs/migration/") || link == file {
                continue;
            }
            let program = block.split_once('\n').unwrap().1;
            if program != read(file) {
                violations.push(format!("{page}: the listing differs from {file}"));
            }
            shown.insert(file.to_owned());
        }
    }
    let all = find_files("examples/migration", &[""]).into_iter();
    violations.extend(
        all.filter(|file| !shown.contains(file))
            .map(|file| format!("{file} does not appear in any migration guide")),
    );
    assert!(
        shown.len() >= 5,
        "found only {shown:?}; the scan is probably broken"
    );
    assert_no_violations(
        "migration guides must show the programs that the tests run",
        &violations,
    );
}

#[test]
fn rust_samples_in_docs_are_compiled_as_doctests() {
    let doctests = read("examples/src/lib.rs");
    let mut violations = find_files("docs", &[".md"]);
    // The samples in these pages are `#[test]` functions, so they are not compiled as doctests.
    // They are compared with a test file instead.
    violations.retain(|page| page != "docs/testing.md" && page != "docs/seeded-tests.md");
    violations.retain(|page| read(page).contains("```rust") && !doctests.contains(page));
    assert_no_violations(
        "pages with Rust code must be included in examples/src/lib.rs",
        &violations,
    );
}

/// The future of an `AsyncFn` cannot be required to be `Send`. Calling such a helper from a spawned
/// task, with a closure that borrows, fails with "`Send` is not general enough".
#[test]
fn helpers_in_examples_and_guides_have_no_async_fn_bounds() {
    let mut files = find_files(".", &[".md"]);
    files.extend(find_files("examples", &[".rs"]));
    files.retain(|path| !path.starts_with("examples/tests"));
    files.retain(|path| {
        [": AsyncFn", "impl AsyncFn"]
            .iter()
            .any(|it| read(path).contains(it))
    });
    assert_no_violations("helpers must take `impl Fn(..) -> F` instead", &files);
}
