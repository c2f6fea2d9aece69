//! Checks that the modules of `zk-server-lite` and `zk-recipes` import only from lower layers.

use std::collections::BTreeMap;

use super::{assert_no_violations, find_files, read};

/// The layers. Each may use only the ones after it, which rules out import cycles. A path belongs
/// to the longest entry that it starts with.
const SERVER_LAYERS: &[&str] = &[
    "testing",
    "server",
    "admin",
    "net",
    "runtime",
    "inspect",
    "storage",
    "storage::store",
    "engine",
    "state::tree",
    "state::session",
    "storage::format",
    "config",
    "metrics",
    "state",
    "random",
    "sync",
    "sys",
];

const RECIPE_LAYERS: &[&str] = &[
    "blocking",
    "partitions",
    "jobs",
    "discovery",
    "two_phase_commit",
    "config",
    "queues",
    "queues::shared",
    "queues::producer",
    "queues::consumer",
    "queues::claim",
    "queues::store",
    "queues::failures",
    "queues::envelope",
    "queues::redelivery",
    "queues::names",
    "queues::serializer",
    "barriers",
    "leader",
    "atomic",
    "locks",
    "shared",
    "nodes",
    "cache",
    "inspect",
    "contender",
    "guard",
    "guard::spawn",
    "guard::task",
    "guard::run",
    "guard::supervisor",
    "guard::work",
    "guard::reentrancy",
    "guard::notice",
    "guard::ownership",
    "guard::share",
    "guard::level",
    "guard::location",
    "guard::watcher",
    "guard::hold_set",
    "guard::hold",
    "guard::hold_task",
    "guard::hold_watcher",
    "guard::hold_log",
    "guard::revocations",
    "guard::state",
    "guard::fencing_token",
    "stream",
    "operation",
    "job",
    "line",
    "znode",
    "session",
    "telemetry",
    "error",
    "format",
    "debug",
    "sync",
];

/// Returns the index in `layers` of the module or item at `path`.
fn layer(layers: &[&str], path: &[&str]) -> Option<usize> {
    let mut prefixes = (1..=path.len()).rev().map(|len| path[..len].join("::"));
    prefixes.find_map(|prefix| layers.iter().position(|layer| *layer == prefix))
}

/// Splits `source` into words and punctuation, without comments and string or character literals.
fn tokenize(mut source: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let end_of = |text: &str, from: usize, end: &str| {
        (text[from..].find(end)).map_or(text.len(), |at| from + at + end.len())
    };
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        let word = source.find(|c| !is_word(c)).unwrap_or(source.len());
        let hashes = source[word..].bytes().take_while(|b| *b == b'#').count();
        let is_raw_string = matches!(&source[..word], "r" | "br" | "cr")
            && source[word + hashes..].starts_with('"');
        let (len, is_token) = match first {
            '/' if source.starts_with("//") => (end_of(source, 2, "\n"), false),
            '/' if source.starts_with("/*") => (end_of(source, 2, "*/"), false),
            '"' => {
                let mut is_escaped = false;
                let quote = source[1..].find(|c| {
                    let is_end = c == '"' && !is_escaped;
                    is_escaped = c == '\\' && !is_escaped;
                    is_end
                });
                (quote.unwrap() + 2, false)
            }
            '\'' if source.starts_with("'\\") => (end_of(source, 3, "'"), false),
            '\'' if source.chars().nth(2) == Some('\'') => (end_of(source, 1, "'"), false),
            ':' if source.starts_with("::") => (2, true),
            _ if is_raw_string => {
                let end = format!("\"{}", "#".repeat(hashes));
                (end_of(source, word + hashes + 1, &end), false)
            }
            _ => (word.max(first.len_utf8()), !first.is_whitespace()),
        };
        tokens.extend(is_token.then_some(&source[..len]));
        source = &source[len..];
    }
    tokens
}

/// Consumes a path or a `use` tree and adds its full paths to `paths`. A renamed import ends with
/// its new name.
fn expand<'a>(tokens: &mut &[&'a str], mut path: Vec<&'a str>, paths: &mut Vec<Vec<&'a str>>) {
    while let Some(&token) = tokens.split_off_first() {
        match token {
            "{" => {
                while tokens[0] != "}" {
                    expand(tokens, path.clone(), paths);
                    *tokens = tokens.trim_prefix(&[","]);
                }
                *tokens = &tokens[1..];
                return;
            }
            "crate" => path.clear(),
            "super" => _ = path.pop(),
            "self" => {}
            name => path.push(name),
        }
        match tokens {
            ["::" | "as", rest @ ..] => *tokens = rest,
            _ => break,
        }
    }
    paths.push(path);
}

/// Returns each path in `source` that refers to this crate.
///
/// `module` is the path of the file's module. Unit tests are skipped, since they may assemble a
/// server from any of its parts.
fn used_paths<'a>(module: &[&'a str], source: &'a str) -> Vec<Vec<&'a str>> {
    let tokens = tokenize(source);
    let mut tokens = &tokens[..];
    // One entry per open brace, which holds a name if the brace opens an inline module.
    let mut scopes: Vec<_> = module.iter().copied().map(Some).collect();
    let mut paths = Vec::new();
    loop {
        match tokens {
            [] => break,
            ["crate" | "super" | "self", "::", ..] | ["crate" | "super", "as", ..]
                if !scopes.contains(&Some("tests")) =>
            {
                let here = scopes.iter().copied().flatten().collect();
                expand(&mut tokens, here, &mut paths);
                continue;
            }
            ["mod", name, "{", ..] => {
                scopes.push(Some(name));
                tokens = &tokens[2..];
            }
            ["{", ..] => scopes.push(None),
            ["}", ..] => _ = scopes.pop(),
            _ => {}
        }
        tokens = &tokens[1..];
    }
    paths
}

/// Maps each name that the crate root imports to its full path.
fn root_imports(lib: &str) -> BTreeMap<&str, Vec<&str>> {
    let tokens = tokenize(lib);
    let mut paths = Vec::new();
    for (at, _) in tokens.iter().enumerate().filter(|(_, t)| **t == "use") {
        expand(&mut &tokens[at + 1..], Vec::new(), &mut paths);
    }
    let origins = paths.into_iter().map(|path| (path[path.len() - 1], path));
    origins.collect()
}

#[test]
fn server_modules_import_only_from_lower_layers() {
    let lib = read("zk-server-lite/src/lib.rs");
    check_layers("zk-server-lite/src", SERVER_LAYERS, &root_imports(&lib));
}

#[test]
fn recipe_modules_import_only_from_lower_layers_and_never_from_the_root() {
    check_layers("zk-recipes/src", RECIPE_LAYERS, &BTreeMap::new());
}

/// `imports` has the names that modules may import from the crate root.
fn check_layers(sources: &str, layers: &[&str], imports: &BTreeMap<&str, Vec<&str>>) {
    let mut violations = Vec::new();
    for path in find_files(sources, &[".rs"]) {
        let module = path[sources.len() + 1..].trim_end_matches(".rs");
        let module: Vec<_> = module.trim_end_matches("/mod").split('/').collect();
        if matches!(module[0], "lib" | "bin") {
            continue;
        }
        let Some(own) = layer(layers, &module) else {
            violations.push(format!("{path}: add `{}` to the layers", module[0]));
            continue;
        };
        for used in used_paths(&module, &read(&path)) {
            let import = used.first().and_then(|name| imports.get(name));
            // Any other name, such as a glob or an alias of the root, could hide an upward import.
            let is_external = import.is_some();
            if !layer(layers, import.unwrap_or(&used)).map_or(is_external, |used| used >= own) {
                violations.push(format!("{path}: uses crate::{}", used.join("::")));
            }
        }
    }
    violations.dedup();
    assert_no_violations("a module may use only the layers below it", &violations);
}

#[test]
fn imports_are_resolved_in_every_form() {
    let source = r##"
        //! [`crate::doc`]
        use crate::{a::{X, Y}, b as renamed};
        use super::{sibling, super::c};
        /* crate::comment */
        pub(crate) fn f<'a>(quote: char) -> crate::D {
            ('"', '\'', '{', "\\", "\" crate::string", r#"" crate::raw"#, super::super::e::f::<u8>())
        }
        mod inner { use super::super::super::g; }
        mod tests { use crate::exempt; }
        use crate::*;
    "##;
    let paths = used_paths(&["top", "file"], source);
    assert_eq!(
        Vec::from_iter(paths.iter().map(|path| path.join("/"))).join(" "),
        "a/X a/Y b/renamed top/sibling c D e/f/< g *"
    );
    let imports = root_imports("pub use a::{X, b::Y as Z};");
    let expected = [("X", vec!["a", "X"]), ("Z", vec!["a", "b", "Y", "Z"])];
    assert_eq!(imports, expected.into());
}

#[test]
fn a_path_belongs_to_its_innermost_layer() {
    let name = |path: &[&str]| layer(SERVER_LAYERS, path).map(|index| SERVER_LAYERS[index]);
    assert_eq!(name(&["storage", "other"]), Some("storage"));
    assert_eq!(name(&["storage", "store", "scrub"]), Some("storage::store"));
    assert_eq!(name(&["unknown"]), None);
}
