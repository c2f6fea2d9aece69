//! Rules for the sources that a program can check. They are checked as text, without a server and without a network.
//!
//! | rule | why |
//! |---|---|
//! | a core uses no I/O, clock, spawn or lock, and iterates no hash table | the same inputs must lead to the same results |
//! | client and recipes never read the wall clock | it jumps, and a session must not |
//! | every source file begins with its documentation, and some file declares it | a new reader finds things from the file tree |
//! | crates depend in one direction | otherwise a misreading of the protocol would be tested against itself |
//! | a dependency that a manifest names is used | users compile nothing that is not needed |
//! | versions and lints are in the workspace's manifest, and no banned crate is used | users compile few crates, and none with advisories |
//! | no path of one machine | a clone works anywhere |
//! | what a comment cites is in `docs/reference` | a reader can look it up |
//! | links of the documentation lead to files, and the methods and tests that it names exist | a reader can follow them |
//! | programs on the pages for users of other libraries are those that tests run | what a reader copies works |
//! | every rule of the ensemble's protocol is named where it is decided, and in a test | a reader finds why, and whether it holds |
//! | every fault scenario of sessions and standalone servers has a test | the catalogue stays true |

#![expect(clippy::unwrap_used, reason = "a test that cannot go on says where")]

use std::fs;
use std::path::{Path, PathBuf};

mod cores;
mod dependencies;
mod documentation;
mod faults;
mod rules;
mod sources;

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Every file below `dir` whose name ends in `.<extension>`, relative to the root, without build output.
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
                .to_owned()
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

/// The source without comments, literals' contents and the test module at its end.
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

/// Whether a file belongs to a package below the member's, outside the workspace.
fn is_in_nested_package(member: &str, path: &str) -> bool {
    let ancestors = Path::new(path).ancestors().skip(1);
    let nested_dirs = ancestors.take_while(|dir| *dir != Path::new(member));
    nested_dirs
        .into_iter()
        .any(|dir| workspace_root().join(dir).join("Cargo.toml").exists())
}
