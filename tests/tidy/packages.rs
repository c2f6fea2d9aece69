//! Quick checks of what leaves the repository. `.ci/run publish samples` builds it.

use super::{assert_no_violations, read, workspace_members};

#[test]
fn published_crates_are_self_contained() {
    let (workspace, mut violations) = (read("Cargo.toml"), Vec::new());
    for member in workspace_members() {
        let manifest = read(&format!("{member}/Cargo.toml"));
        if manifest.contains("publish = false") {
            continue;
        }
        let readme = read(&format!("{member}/README.md"));
        let pin = workspace.split_once(&format!("path = \"{member}\", "));
        let mut links = readme.split("](").skip(1);
        for (rule, holds) in [
            (
                "a description that starts with ZooKeeper",
                manifest.contains("description = \"ZooKeeper"),
            ),
            (
                "the workspace's repository",
                manifest.contains("repository.workspace = true"),
            ),
            (
                "an exact pin",
                pin.is_none_or(|(_, rest)| rest.starts_with("version = \"=")),
            ),
            (
                "absolute links in its README",
                links.all(|link| link.starts_with("https://")),
            ),
            ("a trademark notice", readme.contains("are trademarks")),
        ] {
            violations.extend((!holds).then(|| format!("{member} needs {rule}")));
        }
    }
    assert_no_violations("published crates must be self-contained", &violations);
}

#[test]
fn first_examples_use_no_helpers() {
    for name in ["lock", "leader_latch", "leader_selector"] {
        let source = read(&format!("examples/src/bin/{name}.rs"));
        assert!(!source.contains("examples::"), "{name}");
    }
}
