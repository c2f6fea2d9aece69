//! Checks that the scenarios in `docs/reference/faults.md` have tests, and the reverse.

use super::{assert_no_violations, find_files, read};

/// Checks that there is a test for every session fault and client-side clock fault.
#[test]
fn every_session_fault_scenario_is_tested() {
    let scenarios = (1..=18)
        .map(|number| format!("c{number}"))
        .chain(["k1", "k3"].map(str::to_owned));
    assert_scenarios_have_tests(&["zk-client", "zk-recipes", "tests"], scenarios);
}

/// Checks that there is a test for every scenario that involves disk faults, server-side clock
/// faults or malicious clients. Scenarios that involve peers or an admin port are out of scope.
#[test]
fn every_standalone_server_fault_scenario_is_tested() {
    let disk = (1..=13).map(|number| format!("d{number}"));
    let hostile = (1..=11).chain([15, 16]).map(|number| format!("m{number}"));
    let scenarios = disk.chain(hostile).chain(["k2".to_owned()]);
    assert_scenarios_have_tests(&["zk-proto", "zk-server-lite", "tests"], scenarios);
}

#[test]
fn every_test_named_after_a_scenario_has_a_row() {
    let catalog = read("docs/reference/faults.md").to_lowercase();
    let mut count = 0;
    let mut violations = Vec::new();
    for path in find_files(".", &[".rs"]) {
        for line in read(&path).lines() {
            let declaration = line.trim_start().trim_start_matches("async ");
            let Some(name) = declaration.strip_prefix("fn fs_") else {
                continue;
            };
            let scenario = name.split('_').next().unwrap();
            count += 1;
            if !catalog.contains(&format!("\n| {scenario} |")) {
                violations.push(format!("{path}: fs_{scenario}_"));
            }
        }
    }
    assert!(count > 50, "found only {count} tests");
    assert_no_violations("tests must cite rows of the fault catalog", &violations);
}

fn assert_scenarios_have_tests(members: &[&str], scenarios: impl Iterator<Item = String>) {
    let sources: Vec<_> = members
        .iter()
        .flat_map(|member| find_files(member, &[".rs"]))
        .map(|path| read(&path))
        .collect();
    let violations: Vec<_> = scenarios
        .map(|scenario| format!("fn fs_{scenario}_"))
        .filter(|name| !sources.iter().any(|source| source.contains(name)))
        .collect();
    assert_no_violations(
        "every fault scenario must have a test named after it",
        &violations,
    );
}
