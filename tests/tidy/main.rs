//! Lints that enforce the repository's conventions.
//!
//! Run them with `cargo test -p tidy`. Most read the sources as text. A few run `cargo tree`, which
//! downloads the dependencies of every member, so this package must not be a default member.
//!
//! * The sans-I/O cores must be deterministic. They use no I/O, clocks, tasks or locks, and never
//!   iterate over a hash table.
//! * The client and the recipes never read the wall clock, because sessions must be unaffected by
//!   clock jumps.
//! * Every source file starts with module documentation and is part of the module tree, so that the
//!   code is easy to navigate.
//! * Dependencies between workspace crates go in one direction. Otherwise, the client and the
//!   server could share the same protocol bug and still pass the tests.
//! * The top-level modules of the server form layers, and import only from lower ones.
//! * No error has a source, which would repeat part of its message.
//! * Every declared dependency is used.
//! * Versions and lints are set in the workspace manifest, and no banned crate is used. This keeps
//!   the dependency tree small and free of security advisories.
//! * The public API follows the conventions in `CONTRIBUTING.md`.
//! * The published crates and the first examples work outside the repository.
//! * No file contains a machine-specific path, so that a clone works anywhere.
//! * Citations in comments point to existing sections in `docs/reference`.
//! * All files and methods mentioned in the documentation exist.
//! * The programs in the migration guides are identical to the ones that the tests run.
//! * Each quorum protocol rule has a tag. The tag appears both in the code that implements the rule
//!   and in the name of a test.
//! * The fault catalog's scenarios for sessions and standalone servers all have tests.

use std::fs;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};

mod api;
mod cores;
mod dependencies;
mod documentation;
mod faults;
mod layers;
mod packages;
mod pipeline;
mod rules;
mod sources;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .unwrap()
        .to_owned()
}

/// Lists the files under `dir` that end in one of `extensions`, skipping build output.
///
/// The paths are sorted, relative to the workspace root, and separated by `/` on every platform.
fn find_files(dir: &str, extensions: &[&str]) -> Vec<String> {
    fn walk(dir: &Path, paths: &mut Vec<PathBuf>) {
        let Ok(entries) = fs::read_dir(dir) else {
            return;
        };
        for entry in entries {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy();
            if path.is_dir() {
                if name != "target" && name != ".git" && !name.starts_with(".venv") {
                    walk(&path, paths);
                }
            } else {
                paths.push(path);
            }
        }
    }
    let mut paths = Vec::new();
    let start = workspace_root().join(dir);
    if start.is_file() {
        paths.push(start);
    } else {
        walk(&start, &mut paths);
    }
    let mut names: Vec<_> = paths
        .iter()
        .map(|path| {
            path.strip_prefix(workspace_root())
                .unwrap()
                .to_str()
                .unwrap()
                .replace(MAIN_SEPARATOR, "/")
        })
        .filter(|path| extensions.iter().any(|extension| path.ends_with(extension)))
        .collect();
    names.sort();
    names
}

fn read(path: &str) -> String {
    fs::read_to_string(workspace_root().join(path)).unwrap()
}

fn workspace_members() -> Vec<String> {
    let manifest = read("Cargo.toml");
    let line = manifest
        .lines()
        .find(|line| line.starts_with("members"))
        .unwrap();
    line.split('"')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

/// Strips comments, the contents of string literals and the trailing test module from `source`.
fn product_code(source: &str) -> String {
    let mut lines = Vec::new();
    for line in source.lines() {
        if line.trim_start() == "#[cfg(test)]" && line.starts_with('#') {
            break;
        }
        let code = line.split("//").next().unwrap_or_default();
        let outside_strings: Vec<_> = code.split('"').step_by(2).collect();
        lines.push(outside_strings.join("\"\""));
    }
    lines.join("\n")
}

#[track_caller]
fn assert_no_violations(rule: &str, violations: &[String]) {
    assert!(
        violations.is_empty(),
        "{rule}:\n  {}",
        violations.join("\n  ")
    );
}

/// Returns whether `path` belongs to another package nested inside `member`.
fn is_in_nested_package(member: &str, path: &str) -> bool {
    let ancestors = Path::new(path).ancestors().skip(1);
    let nested_dirs = ancestors.take_while(|dir| *dir != Path::new(member));
    nested_dirs
        .into_iter()
        .any(|dir| workspace_root().join(dir).join("Cargo.toml").exists())
}
