//! Helpers for locating the JDK and Debian's jars, and for compiling the programs in
//! `tests/testkit/java`.
//!
//! Each test compiles into its own temporary directory, which is removed afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The directory where Debian's Java packages install their jars.
pub(crate) const DEBIAN_JARS: &str = "/usr/share/java";

/// Returns `$JAVA_HOME/bin/java` if it exists, and `java` from `PATH` otherwise.
///
/// # Errors
/// If `java -version` fails.
pub fn runtime() -> Result<PathBuf, String> {
    find_tool("java")
}

/// Returns the path of `javac`, using the same lookup as [`runtime`].
///
/// # Errors
/// If `javac -version` fails.
pub fn compiler() -> Result<PathBuf, String> {
    find_tool("javac")
}

pub(crate) fn tool_path(name: &str) -> PathBuf {
    match std::env::var_os("JAVA_HOME") {
        Some(home) if Path::new(&home).join("bin").join(name).exists() => {
            Path::new(&home).join("bin").join(name)
        }
        _ => PathBuf::from(name),
    }
}

fn find_tool(name: &str) -> Result<PathBuf, String> {
    let path = tool_path(name);
    let result = Command::new(&path)
        .arg("-version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    match result {
        Ok(status) if status.success() => Ok(path),
        Ok(status) => Err(format!("`{name} -version` failed with {status}")),
        Err(error) => Err(format!(
            "failed to run `{name}`: {error}; install `default-jdk-headless`"
        )),
    }
}

/// Returns the paths of the given jars in Debian's jar directory.
///
/// Dependencies do not need to be listed, because each jar's manifest references them.
///
/// # Errors
/// If a jar is missing. The message names the jar and suggests installing `package`.
pub fn debian_jars(names: &[&str], package: &str) -> Result<Vec<PathBuf>, String> {
    names
        .iter()
        .map(|name| {
            let jar = Path::new(DEBIAN_JARS).join(name);
            if jar.exists() {
                Ok(jar)
            } else {
                Err(format!("{} not found; install `{package}`", jar.display()))
            }
        })
        .collect()
}

/// Joins jars and directories into a class path.
#[must_use]
pub fn class_path(entries: &[PathBuf]) -> String {
    let entries: Vec<_> = entries
        .iter()
        .map(|entry| entry.display().to_string())
        .collect();
    entries.join(":")
}

/// Returns the path of the source file in `tests/testkit/java` that defines the class `name`.
#[must_use]
pub fn source(name: &str) -> PathBuf {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("java");
    programs.join(format!("{name}.java"))
}

/// Compiles a single-file program into `out_dir`.
///
/// # Errors
/// If `javac` is missing or compilation fails. The message includes the compiler's output.
pub fn compile(source: &Path, jars: &[PathBuf], out_dir: &Path) -> Result<(), String> {
    let output = Command::new(compiler()?)
        .arg("-cp")
        .arg(class_path(jars))
        .args(["-proc:none", "-Xlint:all,-path,-classfile", "-Werror", "-d"])
        .arg(out_dir)
        .arg(source)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("failed to run `javac`: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!(
            "failed to compile {}: {}",
            source.display(),
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}

/// Returns a map from each public class in `jars` to the names of its public methods and constants.
///
/// Classes are keyed by binary name (`package.Outer$Inner`). Constructors and the methods common to
/// all classes or enums are omitted.
///
/// # Errors
/// If `jar` or `javap` is missing or cannot read a jar.
pub fn public_api(jars: &[PathBuf]) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut classes = Vec::new();
    for jar in jars {
        let files = stdout_of(Command::new(tool_path("jar")).arg("tf").arg(jar))?;
        let names = files.lines().filter_map(|file| file.strip_suffix(".class"));
        classes.extend(names.map(|name| name.replace('/', ".")));
    }
    let declared = stdout_of(
        Command::new(tool_path("javap"))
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

/// Extracts the member name from a line of `javap` output.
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
    // `javap` prints constructors with the fully qualified class name.
    (!name.contains('.') && !inherited.contains(&name)).then(|| name.to_owned())
}

pub(crate) fn stdout_of(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().map_err(|error| {
        format!("failed to run `{program}`: {error}; install `default-jdk-headless`")
    })?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!(
            "`{program}` failed: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}

/// JVM flags that reduce the startup time and memory use of a short-lived process.
pub const FAST_STARTUP_FLAGS: [&str; 5] = [
    "-Xshare:auto",
    "-XX:TieredStopAtLevel=1",
    // Otherwise a third of the CPU time goes into compiling code that only runs at startup.
    "-XX:CompileThresholdScaling=10",
    "-XX:+UseSerialGC",
    "-Xmx512m",
];
