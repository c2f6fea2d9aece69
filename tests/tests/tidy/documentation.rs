//! What the documentation and the comments name exists.

use std::collections::BTreeSet;

use super::{assert_no_violations, find_files, read, workspace_members, workspace_root};

/// Comments cite `client-protocol, 6.2`, `disk-formats, 5` and `fs C18`.
#[test]
fn citations_resolve_to_reference_docs() {
    let pages = ["client-protocol", "disk-formats", "quorum-protocol"]
        .map(|name| (name, read(&format!("docs/reference/{name}.md"))));
    let faults = read("docs/reference/faults.md");
    // What follows `marker` in a line, each time, as far as it consists of `allowed`.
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
        "{count} citations: the search does not find them"
    );
    assert_no_violations("what is cited is in docs/reference", &violations);
}

/// Links with a path, from the page that has them. Addresses and places within a page are not followed.
#[test]
fn markdown_links_point_to_existing_files() {
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files(".", &[".md"]) {
        // Without code, in which the same characters mean something else.
        let text: String = read(&page).split('`').step_by(2).collect();
        let dir = workspace_root().join(&page).parent().unwrap().to_owned();
        for link in text.split("](").skip(1) {
            let target = link.split([')', '#', ' ']).next().unwrap();
            if target.is_empty() || target.contains("://") {
                continue;
            }
            count += 1;
            if !dir.join(target).exists() {
                violations.push(format!("{page}: {target}"));
            }
        }
    }
    assert!(count > 10, "{count} links: the search does not find them");
    assert_no_violations("a link leads to a file", &violations);
}

/// `Client::state` and the like, in the pages that are not compiled.
#[test]
fn methods_mentioned_in_markdown_exist() {
    let sources = workspace_members()
        .into_iter()
        .flat_map(|member| find_files(&member, &[".rs"]));
    let sources: String = sources.map(|path| read(&path)).collect();
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files(".", &[".md"]) {
        let text = read(&page);
        let text = match page.contains("docs/from-") {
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
            if !sources.contains(&format!("fn {method}("))
                && !sources.contains(&format!("fn {method}<"))
            {
                violations.push(format!("{page}: {owner}::{method}"));
            }
        }
    }
    assert!(count > 10, "{count} methods: the search does not find them");
    assert_no_violations("a method that a page names exists", &violations);
}

/// The last columns of the tables on a page for users of another library. The others name what that library has.
fn last_table_columns(page: &str) -> String {
    let rows = page.lines().filter(|line| line.starts_with("| "));
    let last = rows.filter_map(|row| row.trim_end_matches(" |").rsplit(" | ").next());
    last.collect::<Vec<_>>().join("\n")
}

/// Names of others that these columns quote, and of programs and features.
const EXTERNAL_NAMES: [&str; 10] = [
    "CuratorFramework",
    "CuratorZookeeperClient",
    "KazooRetry",
    "Lock",
    "Party",
    "ProtectedUtils",
    "ZKPaths",
    "rustls",
    "serde",
    "zk",
];

/// What the pages for users of other libraries say that there is here, as far as a word can be looked for: functions, fields, types and their
/// variants.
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
            // Otherwise the field of a struct, or a variant.
            let name = named.unwrap_or(line);
            name.split(|ch: char| !ch.is_alphanumeric() && ch != '_')
                .next()
        })
        .collect();
    let (mut count, mut violations) = (0, Vec::new());
    for page in find_files("docs", &[".md"]) {
        if !page.starts_with("docs/from-") {
            continue;
        }
        for code in last_table_columns(&read(&page))
            .split('`')
            .skip(1)
            .step_by(2)
        {
            // `client.multi().commit()` has two; `tokio::select!` is not ours.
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
    assert!(count > 200, "{count} names: the search does not find them");
    assert_no_violations("what a page says that there is exists", &violations);
}

/// `lockPath`, or `CONNECTED`.
fn is_java_name(name: &str) -> bool {
    let starts_lowercase = name.starts_with(char::is_lowercase);
    let has_uppercase = name.contains(char::is_uppercase);
    (starts_lowercase && has_uppercase && !name.contains("::"))
        || !name.contains(char::is_lowercase)
}

/// A program on a page for users of another library stands behind the link to its file, which a test runs.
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
            let file = link.rsplit("](../").next().unwrap();
            if !page.starts_with("docs/from-") || link == file {
                continue;
            }
            let program = block.split_once('\n').unwrap().1;
            if program != read(file) {
                violations.push(format!("{page} shows something else than {file}"));
            }
            shown.insert(file.to_owned());
        }
    }
    let example_dirs = ["examples/before", "zk-bench/peers/examples"];
    let all = example_dirs.iter().flat_map(|dir| find_files(dir, &[""]));
    violations.extend(
        all.filter(|file| !shown.contains(file))
            .map(|file| format!("{file} is on no page")),
    );
    assert!(shown.len() > 8, "{shown:?}: the search does not find them");
    assert_no_violations("a page shows the program that a test runs", &violations);
}
