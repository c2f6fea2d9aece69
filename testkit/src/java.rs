//! Finds the Java runtime, the compiler and Debian's jars, and compiles the programs in `testkit/java`.
//!
//! Programs are compiled into a scratch directory of the test that runs them, which is removed at the end.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Where Debian's Java packages put their jars.
const DEBIAN_JARS: &str = "/usr/share/java";

/// The `java` to run: `$JAVA_HOME/bin/java`, or the one on the path.
///
/// # Errors
/// When it does not run, saying how that was found out.
pub fn runtime() -> Result<PathBuf, String> {
    find_tool("java")
}

/// The `javac` to compile with, found as [`runtime`] finds `java`.
///
/// # Errors
/// When it does not run.
pub fn compiler() -> Result<PathBuf, String> {
    find_tool("javac")
}

fn find_tool(name: &str) -> Result<PathBuf, String> {
    let path = match std::env::var_os("JAVA_HOME") {
        Some(home) if Path::new(&home).join("bin").join(name).exists() => {
            Path::new(&home).join("bin").join(name)
        }
        _ => PathBuf::from(name),
    };
    let result = Command::new(&path)
        .arg("-version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    match result {
        Ok(status) if status.success() => Ok(path),
        Ok(status) => Err(format!("`{name} -version` ended with {status}")),
        Err(error) => Err(format!(
            "`{name}` does not run ({error}): install `default-jdk-headless`"
        )),
    }
}

/// Finds jars by name among Debian's; their manifests pull in what they depend on.
///
/// # Errors
/// Names the first that is missing, and the package that brings it.
pub fn debian_jars(names: &[&str], package: &str) -> Result<Vec<PathBuf>, String> {
    names
        .iter()
        .map(|name| {
            let jar = Path::new(DEBIAN_JARS).join(name);
            if jar.exists() {
                Ok(jar)
            } else {
                Err(format!("{} is missing: install `{package}`", jar.display()))
            }
        })
        .collect()
}

/// Joins jars and directories to one class path.
#[must_use]
pub fn class_path(entries: &[PathBuf]) -> String {
    let entries: Vec<_> = entries
        .iter()
        .map(|entry| entry.display().to_string())
        .collect();
    entries.join(":")
}

/// A program in `testkit/java`, by the name of its class.
#[must_use]
pub fn source(name: &str) -> PathBuf {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("java");
    programs.join(format!("{name}.java"))
}

/// Compiles a program of one file into the directory `out_dir`.
///
/// # Errors
/// What the compiler said.
pub fn compile(source: &Path, jars: &[PathBuf], out_dir: &Path) -> Result<(), String> {
    let output = Command::new(compiler()?)
        .arg("-cp")
        .arg(class_path(jars))
        .args(["-Xlint:all,-path,-classfile,-processing", "-Werror", "-d"])
        .arg(out_dir)
        .arg(source)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("javac: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!(
            "javac {}: {}",
            source.display(),
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}

/// What users of some jars can call: the public classes, by their full names as `package.Outer$Inner`, each with the names of its public
/// methods and constants. Constructors are left out, and what every class or enum has.
///
/// # Errors
/// When `jar` or `javap` does not run, or refuses a jar.
pub fn public_api(jars: &[PathBuf]) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut classes = Vec::new();
    for jar in jars {
        let files = stdout_of(Command::new("jar").arg("tf").arg(jar))?;
        let names = files.lines().filter_map(|file| file.strip_suffix(".class"));
        classes.extend(names.map(|name| name.replace('/', ".")));
    }
    let declared = stdout_of(
        Command::new("javap")
            .args(["-public", "-cp", &class_path(jars)])
            .args(&classes),
    )?;
    let mut api = BTreeMap::new();
    let mut members: Option<&mut Vec<String>> = None;
    for line in declared.lines() {
        let is_member = line.starts_with(' ');
        if let Some(head) = line.strip_suffix('{') {
            let mut tokens = head.split([' ', '<']);
            let kind = tokens.find(|token| matches!(*token, "class" | "interface"));
            let name = kind.and_then(|_| tokens.next()).unwrap_or_default();
            members = head
                .starts_with("public ")
                .then(|| api.entry(name.to_owned()).or_default());
        } else if is_member && let Some(members) = &mut members {
            members.extend(member_name(line));
        }
    }
    Ok(api)
}

/// The name that a line of `javap` declares.
fn member_name(line: &str) -> Option<String> {
    let signature = line.split('(').next()?.trim_end_matches(';');
    let name = signature.rsplit(' ').next()?;
    let inherited = [
        "values",
        "valueOf",
        "equals",
        "hashCode",
        "toString",
        "compareTo",
    ];
    // A constructor has the full name of its class.
    (!name.contains('.') && !inherited.contains(&name)).then(|| name.to_owned())
}

/// What a command prints.
fn stdout_of(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().map_err(|error| {
        format!("`{program}` does not run ({error}): install `default-jdk-headless`")
    })?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}

/// Options that make a short-lived Java process start fast and stay small.
pub const FAST_STARTUP_FLAGS: [&str; 4] = [
    "-Xshare:auto",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xmx512m",
];
