//! Checks the layering of the workspace crates and limits third-party dependencies.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::{
    assert_no_violations, find_files, is_in_nested_package, read, workspace_members, workspace_root,
};

/// Crates that must not appear in the lockfile because they are unmaintained, have a security
/// advisory, or have a smaller replacement.
const BANNED_CRATES: [&str; 8] = [
    "backoff",
    "humantime",
    "im",
    "sized-chunks",
    "bitmaps",
    "instant",
    "adler32",
    "rustls-pemfile",
];

/// A function that returns `true` if the given version is banned.
type VersionPredicate = fn(Version) -> bool;

/// Crates for which only some versions are banned, as `(name, predicate, reason)`.
const BANNED_VERSIONS: [(&str, VersionPredicate, &str); 2] = [
    (
        "rustls",
        |version| version < Version(0, 23, 45),
        "versions before 0.23.45 are affected by RUSTSEC-2026-0285",
    ),
    (
        "imbl",
        |version| version < Version(7, 0, 2),
        "versions before 7.0.2 have dependencies with security advisories",
    ),
];

/// The allowed dependencies between workspace crates, as `(crate, dependencies)`. These limits also
/// apply to dev-dependencies.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 8] = [
    ("zk-proto", &[]),
    ("zk-seed", &[]),
    ("zk-auth/zk-gssapi", &[]),
    ("zk-auth", &["zk-gssapi"]),
    ("zk-zab", &["zk-proto"]),
    (
        "zk-client",
        &[
            "zk-proto",
            "zk-seed",
            "zk-auth",
            "testkit",
            "zk-server-lite",
        ],
    ),
    (
        "zk-server-lite",
        &["zk-proto", "zk-seed", "zk-zab", "zk-auth", "testkit"],
    ),
    // Any dependency added here would leak into the tests of both the client and the server.
    ("tests/testkit", &["zk-proto"]),
];

/// The maximum size of the dependency tree for each crate and feature set. The size is the number
/// of third-party crates that a user compiles, including build dependencies. Raise a limit only
/// with good reason.
const TREE_LIMITS: [(&str, &[&str], usize); 9] = [
    ("zk-proto", &[], 7),
    ("zk-client", &[], 28),
    ("zk-client", &["--features", "sasl"], 44),
    ("zk-client", &["--features", "rustls"], 60),
    ("zk-recipes", &[], 32),
    ("zk-recipes", &["--features", "discovery"], 39),
    ("zk-recipes", &["--features", "jobs,partitions"], 42),
    // Half of these read PKCS12 stores.
    ("zk-server-lite", &[], 152),
    ("zk-server-lite", &["--no-default-features"], 55),
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version(u64, u64, u64);

#[test]
fn workspace_dependencies_follow_layering() {
    let mut violations = Vec::new();
    for (name, allowed) in ALLOWED_DEPENDENCIES {
        for dependency in parse_dependencies(&read(&format!("{name}/Cargo.toml"))).into_keys() {
            let is_self = dependency == name;
            if is_member(&dependency) && !is_self && !allowed.contains(&dependency.as_str()) {
                violations.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    // The client and the recipes may use the server only as a dev-dependency.
    for name in ["zk-client", "zk-recipes"] {
        let manifest = read(&format!("{name}/Cargo.toml"));
        let product = manifest.split("[dev-dependencies]").next().unwrap();
        if parse_dependencies(product).contains_key("zk-server-lite") {
            violations.push(format!("{name} depends on zk-server-lite"));
        }
    }
    assert_no_violations(
        "dependencies must follow zk-proto <- zk-client <- zk-recipes and zk-proto <- zk-zab <- \
         zk-server-lite",
        &violations,
    );
}

/// Returns whether `package` is in the workspace. A member's directory has its package's name.
fn is_member(package: &str) -> bool {
    let members = workspace_members();
    members.iter().any(|dir| Path::new(dir).ends_with(package))
}

/// Maps the name of every dependency in `manifest`, of any kind, to its specification.
fn parse_dependencies(manifest: &str) -> BTreeMap<String, String> {
    let mut in_dependencies = false;
    let mut found = BTreeMap::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            in_dependencies = line.trim_end().ends_with("dependencies]");
        } else if in_dependencies
            && !line.starts_with('#')
            && let Some((name, value)) = line.split_once('=')
        {
            found.insert(name.trim().to_owned(), value.trim().to_owned());
        }
    }
    found
}

#[test]
fn declared_dependencies_are_used() {
    let mut violations = Vec::new();
    for member in workspace_members() {
        let sources: Vec<_> = find_files(&member, &[".rs"])
            .into_iter()
            .filter(|path| !is_in_nested_package(&member, path))
            .map(|path| read(&path))
            .collect();
        for name in parse_dependencies(&read(&format!("{member}/Cargo.toml"))).into_keys() {
            let name = match &*name {
                "md-5" => "md5".to_owned(),
                "rustls-webpki" => "webpki".to_owned(),
                _ if name == member => continue,
                // These only unify features.
                "axum" | "clap_complete" | "hashbrown" | "nix" | "regex" if member == "tests" => {
                    continue;
                }
                "examples" if member == "tests/system" => continue,
                _ => name.replace('-', "_"),
            };
            let (path, import) = (format!("{name}::"), format!("use {name} "));
            let used = |line: &str| {
                let code = line.trim_start();
                // Doc comments count, because doctests are compiled.
                let is_code = ["///", "//!"].iter().any(|marker| code.starts_with(marker))
                    || !code.starts_with("//");
                is_code && line.contains(&path) || code.starts_with(&import)
            };
            let mut sources = sources.iter().filter(|source| source.contains(&name));
            if !sources.any(|source| source.lines().any(used)) {
                violations.push(format!("{member} depends on {name} but does not use it"));
            }
        }
    }
    assert_no_violations("every dependency must be used", &violations);
}

#[test]
fn members_inherit_workspace_versions_and_lints() {
    let mut violations = Vec::new();
    for member in workspace_members() {
        let manifest = read(&format!("{member}/Cargo.toml"));
        for (name, value) in parse_dependencies(&manifest) {
            // A crate that enables one of its own features for its tests must depend on itself by
            // path. With a version, Cargo would look it up in the registry.
            let is_self = name == member && value.contains("path = \".\"");
            if !value.contains("workspace = true") && !is_self {
                violations.push(format!("{member}: {name} = {value}"));
            }
        }
        // The workspace lints forbid `unsafe`, which only `zk-gssapi` may use.
        if !member.ends_with("zk-gssapi") && !manifest.contains("[lints]\nworkspace = true") {
            violations.push(format!("{member}: does not inherit the workspace lints"));
        }
    }
    assert_no_violations(
        "dependencies and lints must use `workspace = true`",
        &violations,
    );
}

/// Checks that the workspace's release profile enables overflow checks. This profile is used to
/// build `zk-server`. Applications that embed the library use their own profile.
#[test]
fn fs_m16_overflow_checks_are_enabled_in_release_builds() {
    let manifest = read("Cargo.toml");
    let release = manifest.split("[profile.release]").nth(1).unwrap();
    let release = release.split("\n[").next().unwrap();
    assert!(release.contains("\noverflow-checks = true\n"), "{release}");
}

/// Returns the name, version and dependencies of every package in the lockfile.
fn locked_packages() -> Vec<(String, Version, Vec<String>)> {
    let lock = read("Cargo.lock");
    let packages = lock.split("[[package]]").skip(1);
    packages
        .map(|package| {
            let field = |name: &str| {
                let start = format!("{name} = \"");
                let line = package
                    .lines()
                    .find_map(|line| line.strip_prefix(&start))
                    .unwrap_or_default();
                line.trim_end_matches('"').to_owned()
            };
            let numbers: Vec<u64> = field("version")
                .split(['.', '-', '+'])
                .map_while(|number| number.parse().ok())
                .collect();
            let number = |index: usize| numbers.get(index).copied().unwrap_or(0);
            let dependencies = package.lines().filter_map(|line| {
                let name = line.strip_prefix(" \"")?.trim_end_matches("\",");
                Some(name.split(' ').next().unwrap_or_default().to_owned())
            });
            (
                field("name"),
                Version(number(0), number(1), number(2)),
                dependencies.collect(),
            )
        })
        .collect()
}

#[test]
fn lockfile_has_no_banned_crates() {
    let mut violations = Vec::new();
    let packages = locked_packages();
    for (name, version, dependencies) in &packages {
        if BANNED_CRATES.contains(&name.as_str()) || name.starts_with("openssl") {
            violations.push(format!("{name} is banned"));
        }
        for (banned, is_banned, reason) in BANNED_VERSIONS {
            if name == banned && is_banned(*version) {
                violations.push(format!("{name}: {reason}"));
            }
        }
        // Two packages may depend on `lazy_static`: `sharded-slab`, which `tracing-subscriber`
        // needs, and `x509-parser`, which `p12-keystore` needs.
        if dependencies
            .iter()
            .any(|dependency| dependency == "lazy_static")
            && !["sharded-slab", "x509-parser"].contains(&name.as_str())
        {
            violations.push(format!("{name} uses lazy_static"));
        }
    }
    assert_no_violations(
        "the lockfile must not contain banned crates (see deny.toml)",
        &violations,
    );
}

/// Runs `cargo tree` and returns one line per compiled package, with its name, version and features.
fn cargo_tree(options: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix", "none"])
        .args(["--format", "{p} {f}"])
        .args(options)
        .current_dir(workspace_root())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo tree failed: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks for duplicate crate versions. This uses `cargo tree` rather than the lockfile, because
/// the lockfile also lists optional dependencies that are never compiled.
#[test]
fn dependency_tree_has_no_duplicate_crate_versions() {
    let tree = cargo_tree(&["--workspace", "-e", "normal,build,dev"]);
    let mut versions = BTreeMap::<_, BTreeSet<_>>::new();
    for package in tree.lines() {
        let mut fields = package.split(' ');
        if let (Some(name), Some(version)) = (fields.next(), fields.next()) {
            versions.entry(name).or_default().insert(version);
        }
    }
    assert!(versions.len() > 50, "{tree}");
    // Keep these exceptions in sync with deny.toml.
    let allowed = |name| 1 + usize::from(["getrandom", "syn"].contains(&name));
    versions.retain(|name, versions| versions.len() > allowed(*name));
    assert!(versions.is_empty(), "{versions:?}");
}

/// The lockfile lists `chrono` (RUSTSEC-2026-0543) as an optional dependency of `croner`.
#[test]
fn no_feature_builds_chrono() {
    let tree = cargo_tree(&["-p", "zk-recipes", "--all-features", "-e", "normal,build"]);
    let has = |name: &str| tree.lines().any(|line| line.starts_with(name));
    assert!(has("croner ") && !has("chrono "), "{tree}");
}

#[test]
fn workspace_build_reuses_default_build() {
    let packages = |edges: &str, selection: &[&str]| {
        let tree = cargo_tree(&[&["-e", edges], selection].concat());
        BTreeSet::from_iter(tree.replace(" (*)", "").lines().map(str::to_owned))
    };
    let (all, runtime) = ("normal,build,dev", "normal,dev,no-proc-macro");
    let default = packages(all, &[]);
    let mut rebuilt = Vec::from_iter(&default - &packages(all, &["--workspace"]));
    // Cargo also rebuilds a build dependency that becomes a runtime dependency.
    let build_only = &default - &packages(runtime, &[]);
    rebuilt.extend(&build_only & &packages(runtime, &["--workspace"]));
    // `--workspace` enables the `full` feature of `examples`. That rebuilds only its small library,
    // because the default build has none of its programs.
    rebuilt.retain(|package| !package.starts_with("examples "));
    assert_no_violations(
        "`--workspace` would rebuild these crates; use them the same way in tests/Cargo.toml",
        &rebuilt,
    );
}

#[test]
fn dependency_trees_stay_within_limits() {
    let mut violations = Vec::new();
    for (name, features, limit) in TREE_LIMITS {
        let text = cargo_tree(&[&["-e", "normal", "-p", name], features].concat());
        let tree: BTreeSet<_> = text
            .lines()
            .filter_map(|line| line.split(' ').next())
            .filter(|name| !name.is_empty() && !is_member(name))
            .collect();
        if tree.len() > limit {
            violations.push(format!(
                "{name} {features:?}: {} crates, limit {limit}: {tree:?}",
                tree.len()
            ));
        }
    }
    assert_no_violations("dependency trees must stay within TREE_LIMITS", &violations);
}
