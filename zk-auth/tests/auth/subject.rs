//! Certificate subjects, compared with the output of Java's `X500Principal.getName`.

use std::fs::{self, File};
use std::process::Command;

use zk_auth::tls::subject;

use crate::support::{chain, data};

#[test]
fn awkward_subjects_match_the_strings_from_java() {
    let text = fs::read_to_string(data("subjects.txt")).unwrap();
    let expected: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("subject: "))
        .collect();
    let certificates = chain(&data("subjects.txt"));
    let actual: Vec<_> = certificates
        .iter()
        .map(|der| subject(der).unwrap())
        .collect();
    assert_eq!(actual, expected);
    assert!(!actual.is_empty());
}

#[test]
#[ignore = "needs java"]
fn committed_subjects_match_the_installed_java() {
    let mut java = Command::new("java");
    java.args(["-Dfile.encoding=UTF-8", "-Dstdout.encoding=UTF-8"])
        .arg(data("Subjects.java"));
    let output = java
        .stdin(File::open(data("subjects.txt")).unwrap())
        .output()
        .unwrap();
    let expected = fs::read_to_string(data("subjects.txt")).unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        expected,
        "{output:?}"
    );
}
