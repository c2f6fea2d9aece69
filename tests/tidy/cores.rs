//! Checks that the sans-I/O cores are deterministic and free of side effects.

use std::collections::BTreeSet;

use super::{assert_no_violations, find_files, product_code, read};

/// The directories and files that make up the sans-I/O cores.
const CORES: [&str; 9] = [
    "zk-proto/src",
    "zk-zab/src",
    "zk-client/src/core",
    "zk-recipes/src/line/rules.rs",
    "zk-recipes/src/znode/commit_marker/rules.rs",
    "zk-server-lite/src/state",
    "zk-server-lite/src/engine",
    "zk-server-lite/src/metrics/distribution.rs",
    "zk-server-lite/src/metrics/latency.rs",
];

/// Patterns that must not appear in a sans-I/O core, as
/// `(pattern, description of the side effect)`.
const FORBIDDEN_IN_CORES: [(&str, &str); 18] = [
    ("tokio", "a runtime"),
    ("std::net::Tcp", "I/O"),
    ("std::net::Udp", "I/O"),
    ("std::net::ToSocketAddrs", "name resolution"),
    ("std::fs", "I/O"),
    ("std::io", "I/O"),
    ("std::thread", "threads"),
    ("thread_local!", "global state"),
    ("std::process", "processes"),
    ("std::env", "the environment"),
    ("Instant::now", "a clock"),
    ("SystemTime", "a clock"),
    ("async fn", "a runtime"),
    (".await", "a runtime"),
    ("Mutex", "a lock"),
    ("RwLock", "a lock"),
    ("RefCell", "interior mutability"),
    ("static mut", "global state"),
];

#[test]
fn cores_have_no_side_effects() {
    let mut violations = Vec::new();
    for path in CORES.iter().flat_map(|core| find_files(core, &[".rs"])) {
        for (number, line) in product_code(&read(&path)).lines().enumerate() {
            for (pattern, category) in FORBIDDEN_IN_CORES {
                if line.contains(pattern) {
                    violations.push(format!(
                        "{path}:{}: `{pattern}` introduces {category}",
                        number + 1
                    ));
                }
            }
        }
    }
    assert_no_violations(
        "cores must not use I/O, clocks, tasks, locks or global state",
        &violations,
    );
}

#[test]
fn fs_k1_client_and_recipes_do_not_read_wall_clock() {
    let mut violations = Vec::new();
    for path in find_files("zk-client/src", &[".rs"])
        .into_iter()
        .chain(find_files("zk-recipes/src", &[".rs"]))
        // This file provides the wall clock to the recipes below.
        .filter(|path| path != "zk-client/src/wall_clock.rs")
        // This file reads the wall clock to compute a node's age, for display only.
        .filter(|path| path != "zk-recipes/src/contender/participant.rs")
        // This file records a service instance's registration time, also for display only.
        .filter(|path| path != "zk-recipes/src/discovery/instance.rs")
        // The node name of a delayed queue item contains its due time, so it needs a clock that all
        // processes share. Session timing does not depend on that clock.
        .filter(|path| !path.starts_with("zk-recipes/src/queues/"))
        // Schedules are in wall-clock time. The lock that a run holds does not depend on it.
        .filter(|path| !path.starts_with("zk-recipes/src/jobs/"))
    {
        for clock in ["SystemTime", "UNIX_EPOCH", "wall_time("] {
            if read(&path).contains(clock) {
                violations.push(format!("{path}: `{clock}`"));
            }
        }
    }
    assert_no_violations("session timing must use a monotonic clock", &violations);
}

#[test]
fn cores_do_not_iterate_over_hash_tables() {
    let mut violations = Vec::new();
    for path in CORES.iter().flat_map(|core| find_files(core, &[".rs"])) {
        let source = read(&path);
        let lines: Vec<_> = source.lines().collect();
        for (number, description) in find_hash_iterations(&product_code(&source)) {
            let above = number.checked_sub(2).and_then(|above| lines.get(above));
            if !above.is_some_and(|above| above.contains(ANY_ORDER_MARKER)) {
                violations.push(format!("{path}:{number}: {description}"));
            }
        }
    }
    assert_no_violations(
        "cores must not depend on hash table order; use lookups, iterate over a BTreeMap or Vec, \
         or explain why order is irrelevant in a `tidy: any order` comment on the line above",
        &violations,
    );
}

/// The marker that exempts a hash table iteration from the lint. Put it in a comment on the
/// preceding line, along with a justification.
const ANY_ORDER_MARKER: &str = "tidy: any order";

/// Returns the lines in `code` that iterate over a hash map, set or table. Only collections that
/// are declared in `code` are detected.
fn find_hash_iterations(code: &str) -> Vec<(usize, String)> {
    const ITERATION_METHODS: [&str; 7] = [
        ".iter()",
        ".iter_mut()",
        ".keys()",
        ".values()",
        ".values_mut()",
        ".drain(",
        ".into_iter()",
    ];
    let types = [
        "HashMap<",
        "HashSet<",
        "HashTable<",
        "HashMap::",
        "HashSet::",
        "HashTable::",
    ];
    // Names are stored as they appear at the point of use: `.name` for a field and `name` for a
    // variable.
    let mut names = BTreeSet::new();
    for line in code.lines() {
        let Some(index) = types.iter().filter_map(|name| line.find(name)).min() else {
            continue;
        };
        // `name: HashMap<..>` or `let name = HashMap::..`
        let Some((before, _)) = line[..index]
            .rsplit_once([':', '='])
            .filter(|(_, between)| {
                between
                    .trim_start()
                    .chars()
                    .all(|ch| ch.is_lowercase() || ":_&' ".contains(ch))
            })
        else {
            continue;
        };
        let before = before.trim_end_matches([':', ' ']);
        let start = before
            .rfind(|ch: char| !(ch.is_alphanumeric() || ch == '_'))
            .map_or(0, |index| index + 1);
        let name = &before[start..];
        if name.is_empty() || name.starts_with(char::is_uppercase) {
            continue;
        }
        let is_variable = line.trim_start().starts_with("let ");
        names.insert(if is_variable {
            name.to_owned()
        } else {
            format!(".{name}")
        });
    }
    let mut found = Vec::new();
    for (number, line) in code.lines().enumerate() {
        for name in &names {
            let called = ITERATION_METHODS
                .iter()
                .find(|method| contains_use(line, name, &format!("{name}{method}")));
            let looped = line.split_once(" in ").is_some_and(|(start, iterable)| {
                let iterable = iterable
                    .trim_end_matches(['{', ' ', '}'])
                    .trim_start_matches(['&', ' ']);
                let iterable = iterable.trim_prefix("mut ");
                let field = name.starts_with('.')
                    && iterable.ends_with(name.as_str())
                    && !iterable.contains('(');
                start.trim_start().starts_with("for ") && (iterable == name || field)
            });
            if let Some(method) = called {
                found.push((number + 1, format!("`{name}{method}`")));
            } else if looped {
                found.push((number + 1, format!("a loop over `{name}`")));
            }
        }
    }
    found
}

/// Returns whether `line` contains `text`. `text` must start with `name`.
///
/// If `name` is a variable, a match is ignored when it is preceded by a `.` or an identifier
/// character. Such a match is a field access or part of a longer name.
fn contains_use(line: &str, name: &str, text: &str) -> bool {
    line.match_indices(text).any(|(index, _)| {
        name.starts_with('.')
            || !line[..index].ends_with(|ch: char| ch.is_alphanumeric() || "_.".contains(ch))
    })
}

#[test]
fn hash_iteration_lint_flags_only_hash_tables() {
    let code = "struct A { index: HashMap<u32, u32>, list: Vec<u32> }\n\
                fn f(&self) { self.index.get(&1); self.list.iter(); }\n\
                fn g(&self) { self.index.values().sum() }\n\
                for (a, b) in &self.index { }\n\
                fn i() {\n\
                let mut seen = HashSet::new(); seen.insert(1);\n\
                for x in seen { }\n\
                }\n\
                fn j(index: &[u32]) { index.iter() }\n";
    let lines: Vec<_> = find_hash_iterations(code)
        .into_iter()
        .map(|(line, _)| line)
        .collect();
    assert_eq!(lines, [3, 4, 7]);
}
