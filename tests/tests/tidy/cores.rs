//! Cores decide and do nothing else: the same inputs must lead to the same results.

use std::collections::BTreeSet;

use super::{files, none, product_code, read};

/// Folders and files that decide and do not act.
const CORES: [&str; 7] = [
    "zk-proto/src",
    "zk-zab/src",
    "zk-client/src/core",
    "zk-server-lite/src/tree",
    "zk-server-lite/src/session",
    "zk-server-lite/src/pipeline",
    "zk-server-lite/src/time.rs",
];

/// What no core mentions, and the reason.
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
fn cores_only_decide() {
    let mut offences = Vec::new();
    for path in CORES.iter().flat_map(|core| files(core, &[".rs"])) {
        for (number, line) in product_code(&read(&path)).lines().enumerate() {
            for (word, what) in FORBIDDEN_IN_CORES {
                if line.contains(word) {
                    offences.push(format!("{path}:{}: `{word}` is {what}", number + 1));
                }
            }
        }
    }
    none(
        "a core has no I/O, clock, spawn, lock or global state",
        &offences,
    );
}

#[test]
fn fs_k1_neither_client_nor_recipes_read_the_wall_clock() {
    let mut offences = Vec::new();
    for path in files("zk-client/src", &[".rs"])
        .into_iter()
        .chain(files("zk-recipes/src", &[".rs"]))
        // It says how old a node is, for people to read.
        .filter(|path| path != "zk-recipes/src/participant.rs")
        // So does the registration of an instance.
        .filter(|path| path != "zk-recipes/src/discovery/instance.rs")
        // From when on an item may be taken is in its name, by a clock that all processes have. No session depends on it.
        .filter(|path| !path.starts_with("zk-recipes/src/queues/"))
    {
        for clock in ["SystemTime", "UNIX_EPOCH"] {
            if read(&path).contains(clock) {
                offences.push(format!("{path}: `{clock}`"));
            }
        }
    }
    none(
        "a session's life is told by a clock that does not jump",
        &offences,
    );
}

#[test]
fn cores_iterate_no_hash_table() {
    let mut offences = Vec::new();
    for path in CORES.iter().flat_map(|core| files(core, &[".rs"])) {
        let source = read(&path);
        let lines: Vec<_> = source.lines().collect();
        for (number, what) in hash_iterations(&product_code(&source)) {
            let above = number.checked_sub(2).and_then(|above| lines.get(above));
            if !above.is_some_and(|above| above.contains(ANY_ORDER)) {
                offences.push(format!("{path}:{number}: {what}"));
            }
        }
    }
    none(
        "the order of a hash table may decide nothing: look up in it, iterate a BTreeMap or a Vec, \
         or say above the line why any order does (`tidy: any order`)",
        &offences,
    );
}

/// In a comment above a line that iterates a hash table, with the reason.
const ANY_ORDER: &str = "tidy: any order";

/// Lines that iterate something declared as a hash map, set or table in the same source.
fn hash_iterations(code: &str) -> Vec<(usize, String)> {
    const ALL: [&str; 7] = [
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
    // As they are written where they are used: `.name` for a field, `name` for a variable.
    let mut names = BTreeSet::new();
    for line in code.lines() {
        let Some(at) = types.iter().filter_map(|name| line.find(name)).min() else {
            continue;
        };
        // `name: HashMap<..>` or `let name = HashMap::..`
        let Some((before, _)) = line[..at].rsplit_once([':', '=']).filter(|(_, between)| {
            between
                .trim_start()
                .chars()
                .all(|char| char.is_lowercase() || ":_&' ".contains(char))
        }) else {
            continue;
        };
        let before = before.trim_end_matches([':', ' ']);
        let start = before
            .rfind(|char: char| !(char.is_alphanumeric() || char == '_'))
            .map_or(0, |at| at + 1);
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
            let called = ALL
                .iter()
                .find(|all| is_word(line, name, &format!("{name}{all}")));
            let looped = line.split_once(" in ").is_some_and(|(start, over)| {
                let over = over
                    .trim_end_matches(['{', ' ', '}'])
                    .trim_start_matches(['&', ' ']);
                let over = over.strip_prefix("mut ").unwrap_or(over);
                let field =
                    name.starts_with('.') && over.ends_with(name.as_str()) && !over.contains('(');
                start.trim_start().starts_with("for ") && (over == name || field)
            });
            if let Some(all) = called {
                found.push((number + 1, format!("`{name}{all}`")));
            } else if looped {
                found.push((number + 1, format!("a loop over `{name}`")));
            }
        }
    }
    found
}

/// Whether `text`, which begins with `name`, stands in the line without being the end of a longer name.
fn is_word(line: &str, name: &str, text: &str) -> bool {
    line.match_indices(text).any(|(at, _)| {
        name.starts_with('.')
            || !line[..at].ends_with(|char: char| char.is_alphanumeric() || "_.".contains(char))
    })
}

#[test]
fn the_search_for_hash_iteration_finds_it() {
    let code = "struct A { index: HashMap<u32, u32>, list: Vec<u32> }\n\
                fn f(&self) { self.index.get(&1); self.list.iter(); }\n\
                fn g(&self) { self.index.values().sum() }\n\
                for (a, b) in &self.index { }\n\
                fn i() {\n\
                let mut seen = HashSet::new(); seen.insert(1);\n\
                for x in seen { }\n\
                }\n\
                fn j(index: &[u32]) { index.iter() }\n";
    let lines: Vec<_> = hash_iterations(code)
        .into_iter()
        .map(|(line, _)| line)
        .collect();
    assert_eq!(lines, [3, 4, 7]);
}
