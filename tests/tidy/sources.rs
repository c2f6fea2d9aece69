//! Checks that source files are documented, part of the module tree and portable.

use std::fs;
use std::path::Path;

use super::{
    assert_no_violations, find_files, is_in_nested_package, product_code, read, workspace_members,
    workspace_root,
};

#[test]
fn every_source_file_has_module_docs() {
    let all = workspace_members()
        .into_iter()
        .flat_map(|member| find_files(&member, &[".rs"]));
    let violations: Vec<_> = all.filter(|path| !read(path).starts_with("//!")).collect();
    assert_no_violations(
        "every source file must start with a `//!` comment",
        &violations,
    );
}

#[test]
fn every_source_file_is_in_module_tree() {
    let mut violations = Vec::new();
    for member in workspace_members() {
        let manifest = read(&format!("{member}/Cargo.toml"));
        let mut sources = find_files(&member, &[".rs"]);
        sources.retain(|path| !is_in_nested_package(&member, path));
        let all_code: String = sources.iter().map(|path| read(path)).collect();
        let path_attributes: Vec<_> = all_code
            .lines()
            .filter(|line| line.contains("#[") && line.contains("path = "))
            .collect();
        for path in &sources {
            let relative_path = path.strip_prefix(&format!("{member}/")).unwrap();
            let file = Path::new(path).file_name().unwrap().to_str().unwrap();
            let has_explicit_path = manifest.contains(&format!("\"{relative_path}\""))
                || path_attributes
                    .iter()
                    .any(|line| line.contains(&format!("{file}\"")));
            if !is_crate_root(relative_path) && !has_explicit_path && !is_declared(path) {
                violations.push(path.clone());
            }
        }
    }
    assert_no_violations("every source file must be declared with `mod`", &violations);
}

/// Returns whether Cargo discovers this file as a target automatically.
fn is_crate_root(relative_path: &str) -> bool {
    let parts: Vec<_> = relative_path.split('/').collect();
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
    // In an integration test or a binary, any sibling file may declare the module.
    if let Ok(entries) = fs::read_dir(workspace_root().join(dir)) {
        parents.extend(
            entries
                .map(|entry| entry.unwrap().path())
                .filter(|file| file.extension().is_some_and(|ext| ext == "rs")),
        );
    }
    parents.iter().any(|parent| {
        fs::read_to_string(workspace_root().join(parent)).is_ok_and(|source| {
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
fn files_contain_no_machine_specific_paths_or_hosts() {
    // The patterns are split so that this file does not match them.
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
    let mut violations = Vec::new();
    let extensions = [
        ".rs", ".toml", ".md", ".java", ".py", ".sh", ".yml", "/run", ".cfg",
    ];
    for path in find_files(".", &extensions) {
        let Ok(text) = fs::read_to_string(workspace_root().join(&path)) else {
            continue;
        };
        for (number, line) in text.lines().enumerate() {
            for pattern in &banned {
                if line.contains(pattern.as_str()) {
                    violations.push(format!("{path}:{}: {pattern}", number + 1));
                }
            }
        }
    }
    assert_no_violations(
        "files must not contain machine-specific paths or registry host names",
        &violations,
    );
}

/// An error's message includes its causes, so a reporter such as anyhow would repeat a source.
#[test]
fn errors_have_no_source() {
    let members = workspace_members().into_iter();
    let published = members.filter(|member| member.starts_with("zk-"));
    let mut violations = Vec::new();
    for path in published.flat_map(|member| find_files(&format!("{member}/src"), &[".rs"])) {
        let (code, mut previous, mut is_in_error) = (product_code(&read(&path)), "", false);
        for line in code.lines() {
            is_in_error = line.contains("thiserror::Error") || (is_in_error && line != "}");
            if line.contains("fn source(&self) -> Option<")
                || line.contains("#[source]")
                || (line.contains("#[from]") && !previous.contains("transparent"))
                || (is_in_error && line.contains(" source: "))
            {
                violations.push(format!("{path}: {}", line.trim()));
            }
            previous = line;
        }
    }
    assert_no_violations("causes belong in the message, not in `source`", &violations);
}
