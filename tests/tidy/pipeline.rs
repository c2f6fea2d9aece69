//! Checks that no step of `.ci/run` is left out of the workflows by accident.

use super::{assert_no_violations, find_files, read};

/// The first two only install, `package` is part of `publish`, real runners replace `platforms`,
/// and `build_cost` is a measurement.
const NOT_IN_A_WORKFLOW: [&str; 5] = ["tools", "jars", "package", "platforms", "build_cost"];

#[test]
fn every_step_runs_in_a_workflow() {
    let workflows = ["ci", "daily", "weekly", "release"];
    let workflows = workflows.map(|name| read(&format!(".github/workflows/{name}.yml")));
    let mut covered = NOT_IN_A_WORKFLOW.to_vec();
    let lines = workflows.iter().flat_map(|workflow| workflow.lines());
    for item in lines.filter_map(|line| line.trim().strip_prefix("- ")) {
        // Steps are the arguments of a command, or an entry of a matrix.
        let steps = item.rsplit(".ci/run ").next().unwrap();
        covered.extend(steps.split(' ').filter(|_| !steps.contains(':')));
    }
    let scripts = find_files(".ci", &["/run", ".sh"]);
    let scripts: Vec<_> = scripts.iter().map(|path| read(path)).collect();
    let mut steps: Vec<_> = scripts
        .iter()
        .flat_map(|script| script.lines())
        .filter_map(|line| Some(line.strip_prefix("step_")?.split_once("()")?.0.to_owned()))
        .collect();
    assert!(steps.len() > 20, "found only {steps:?}");
    steps.retain(|step| !covered.contains(&step.as_str()));
    assert_no_violations("steps must run in a workflow", &steps);
}

#[test]
fn runner_sources_every_script() {
    let runner = read(".ci/run");
    let mut scripts = find_files(".ci", &[".sh"]);
    scripts.retain(|path| !runner.contains(&format!("\nsource {path}\n")));
    assert_no_violations("`.ci/run` must source the scripts beside it", &scripts);
}
