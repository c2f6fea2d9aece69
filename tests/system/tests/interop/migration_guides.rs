//! Checks that the migration guides cover the entire public APIs of Curator and kazoo.
//!
//! A guide can cover a class in two ways:
//!
//! * A heading names the class, and all of its methods are listed under that heading.
//! * The first column of a table names the class. Its methods do not need to be listed.
//!
//! Naming a package covers all of its classes. Only names in backticks count.

use std::path::Path;
use std::process::Command;

use testkit::jars::Jars;
use testkit::{java, python};

use crate::support::stdout_of;

/// The API names that a migration guide mentions.
struct Page {
    /// The guide's sections, one per heading. A section contains the API names found in its heading
    /// and in the first column of its tables.
    sections: Vec<Section>,
}

#[derive(Default)]
struct Section {
    heading: Vec<String>,
    listed: Vec<String>,
}

impl Page {
    fn read(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../docs/migration")
            .join(name);
        let text = std::fs::read_to_string(path).unwrap();
        let mut sections = vec![Section::default()];
        for line in text.lines() {
            if line.starts_with("##") {
                sections.push(Section {
                    heading: code_spans(line),
                    listed: Vec::new(),
                });
            } else if let Some(row) = line.strip_prefix("| ") {
                let first = row.split(" | ").next().unwrap();
                let section = sections.last_mut().unwrap();
                section.listed.extend(code_spans(first));
            }
        }
        Self { sections }
    }

    /// Returns the members of `class` that are missing from the guide. If the guide does not
    /// mention the class at all, returns the class name instead.
    fn find_missing(&self, package: &str, class: &str, members: &[String]) -> Vec<String> {
        let names_class =
            |codes: &[String]| codes.iter().any(|code| code == class || code == package);
        let class_sections: Vec<_> = self
            .sections
            .iter()
            .filter(|section| names_class(&section.heading))
            .collect();
        if class_sections.is_empty() {
            let listed = self
                .sections
                .iter()
                .any(|section| names_class(&section.listed));
            return if listed {
                Vec::new()
            } else {
                vec![format!("{package}: {class}")]
            };
        }
        // Split into identifiers: `create().forPath(path)` yields `create`, `forPath` and `path`.
        let identifiers: Vec<&str> = class_sections
            .iter()
            .flat_map(|section| &section.listed)
            .flat_map(|code| code.split(|char: char| !char.is_alphanumeric() && char != '_'))
            .collect();
        members
            .iter()
            .filter(|member| !identifiers.contains(&member.as_str()))
            .map(|member| format!("{package}: {class}.{member}"))
            .collect()
    }
}

/// Returns the backtick-delimited spans in `text`.
fn code_spans(text: &str) -> Vec<String> {
    text.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

#[test]
#[ignore = "needs Curator"]
fn curator_guide_covers_all_classes_and_methods() {
    let artifacts = ["curator-client", "curator-framework", "curator-recipes"];
    let mut jars = Vec::from(artifacts.map(|name| Jars::from_env().find(name).unwrap()));
    // Few distributions include service discovery.
    jars.push(Jars::Debian.find("curator-x-discovery").unwrap());
    let mut api = java::public_api(&jars).unwrap();
    // Apache's own jars bundle a copy of Guava.
    api.retain(|class, _| !class.contains(".shaded."));
    assert!(
        api.len() > 300,
        "incomplete Curator API listing: only {} classes",
        api.len()
    );
    let page = Page::read("curator.md");
    let missing: Vec<_> = api
        .iter()
        .flat_map(|(name, members)| {
            let (package, class) = name.rsplit_once('.').unwrap();
            let package = package.trim_start_matches("org.apache.curator");
            page.find_missing(
                package.trim_start_matches('.'),
                &class.replace('$', "."),
                members,
            )
        })
        .collect();
    assert!(missing.is_empty(), "missing from the guide: {missing:#?}");
}

#[test]
#[ignore = "needs kazoo"]
fn kazoo_guide_covers_all_classes_and_methods() {
    let python = python::with_kazoo().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/kazoo_api.py");
    let api = stdout_of(Command::new(python).arg(script));
    assert!(
        api.lines().count() > 90,
        "incomplete kazoo API listing:\n{api}"
    );
    let page = Page::read("kazoo.md");
    let missing: Vec<_> = api
        .lines()
        .flat_map(|line| {
            let mut fields = line.split(' ').map(str::to_owned);
            let (module, class) = (fields.next().unwrap(), fields.next().unwrap());
            page.find_missing(&module, &class, &fields.collect::<Vec<_>>())
        })
        .collect();
    assert!(missing.is_empty(), "missing from the guide: {missing:#?}");
}
