//! Where things are in the sources: every file has its page and its place.

use std::fs;
use std::path::Path;

use super::{files, has_own_package, members, none, read, root};

#[test]
fn every_file_has_its_page() {
    let all = members()
        .into_iter()
        .flat_map(|member| files(&member, &[".rs"]));
    let offences: Vec<_> = all.filter(|path| !read(path).starts_with("//!")).collect();
    none(
        "the first lines say what a file is about (`//!`)",
        &offences,
    );
}

#[test]
fn no_file_is_an_orphan() {
    let mut offences = Vec::new();
    for member in members() {
        let manifest = read(&format!("{member}/Cargo.toml"));
        let sources = files(&member, &[".rs"]);
        let by_path: String = sources.iter().map(|path| read(path)).collect();
        let by_path: Vec<_> = by_path
            .lines()
            .filter(|line| line.contains("#[path = "))
            .collect();
        for path in &sources {
            let inside = path.strip_prefix(&format!("{member}/")).unwrap();
            let file = Path::new(path).file_name().unwrap().to_str().unwrap();
            let named = manifest.contains(&format!("\"{inside}\""))
                || by_path
                    .iter()
                    .any(|line| line.contains(&format!("{file}\"")));
            if !is_root(inside) && !named && !is_declared(path) && !has_own_package(&member, path) {
                offences.push(path.clone());
            }
        }
    }
    none("some file must declare it with `mod`", &offences);
}

/// Files that cargo finds by itself.
fn is_root(inside: &str) -> bool {
    let parts: Vec<_> = inside.split('/').collect();
    matches!(
        parts.as_slice(),
        ["src", "lib.rs" | "main.rs"]
            | ["build.rs"]
            | ["src", "bin", _]
            | ["src", "bin", _, "main.rs"]
            | ["tests" | "benches" | "examples", _]
            | ["tests", _, "main.rs"]
    )
}

fn is_declared(path: &str) -> bool {
    let path = Path::new(path);
    let stem = path.file_stem().unwrap().to_str().unwrap();
    let (dir, name) = if stem == "mod" {
        let dir = path.parent().unwrap();
        (
            dir.parent().unwrap(),
            dir.file_name().unwrap().to_str().unwrap(),
        )
    } else {
        (path.parent().unwrap(), stem)
    };
    let mut parents = vec![
        dir.join("mod.rs"),
        dir.join("lib.rs"),
        dir.join("main.rs"),
        dir.with_extension("rs"),
    ];
    // A module of an integration test or a binary is declared by a file beside its folder.
    if let Ok(entries) = fs::read_dir(root().join(dir)) {
        parents.extend(
            entries
                .map(|entry| entry.unwrap().path())
                .filter(|file| file.extension().is_some_and(|ext| ext == "rs")),
        );
    }
    parents.iter().any(|parent| {
        fs::read_to_string(root().join(parent)).is_ok_and(|source| {
            source.lines().any(|line| {
                let line = line.trim_start();
                let line = line.strip_prefix("pub").map_or(line, |rest| {
                    rest.trim_start_matches("(crate)")
                        .trim_start_matches("(super)")
                        .trim_start()
                });
                line.starts_with(&format!("mod {name};"))
                    || line.starts_with(&format!("mod {name} "))
            })
        })
    })
}

#[test]
fn nothing_names_one_machine() {
    // In pieces, so that this file does not name them.
    let banned = [
        ["/ho", "me/"],
        ["/ro", "ot/"],
        ["/wo", "rk/"],
        ["/Us", "ers/"],
        ["pypi", ".org"],
        ["static.crates", ".io"],
        ["deb.debian", ".org"],
    ]
    .map(|parts| parts.concat());
    let mut offences = Vec::new();
    let extensions = [
        ".rs", ".toml", ".md", ".java", ".py", ".sh", ".yml", "/run", ".cfg",
    ];
    for path in files(".", &extensions) {
        let Ok(text) = fs::read_to_string(root().join(&path)) else {
            continue;
        };
        for (number, line) in text.lines().enumerate() {
            for word in &banned {
                if line.contains(word.as_str()) {
                    offences.push(format!("{path}:{}: {word}", number + 1));
                }
            }
        }
    }
    none(
        "no absolute path of a machine, no host of a registry",
        &offences,
    );
}
