//! Prints the public API in a rustdoc JSON file, one item per line.

use std::collections::BTreeSet;
use std::error::Error;

use public_api::Builder;

/// Lines that say nothing about a type, unless they are negated.
const USUAL_AUTO_TRAITS: [&str; 3] = ["Send", "Sync", "Unpin"];
/// Auto traits that the project makes no promises about.
const OTHER_AUTO_TRAITS: [&str; 4] = ["Freeze", "UnsafeUnpin", "UnwindSafe", "RefUnwindSafe"];

fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1).ok_or("usage: api CRATE.json")?;
    let api = Builder::from_rustdoc_json(file)
        .omit_blanket_impls(true)
        .build()?;
    let lines = Vec::from_iter(api.items().map(|item| (item, item.to_string())));
    let root = lines.first().ok_or("the crate has no public items")?;
    let own_crate = root.1.trim_start_matches("pub mod ");
    let trait_impls = lines.iter().filter(|(_, line)| trait_of(line).is_some());
    let trait_impls = BTreeSet::from_iter(trait_impls.map(|(item, _)| item.id()));
    for (item, line) in &lines {
        let is_noise = match trait_of(line) {
            Some(path) => {
                let name = path.rsplit("::").next().unwrap_or(path);
                OTHER_AUTO_TRAITS.contains(&name)
                    || name == "StructuralPartialEq"
                    || USUAL_AUTO_TRAITS.contains(&name) && !path.starts_with('!')
            }
            // The trait determines the signatures of its methods.
            None => {
                line.starts_with("pub fn ")
                    && item.parent_id().is_some_and(|id| trait_impls.contains(&id))
            }
        };
        if !is_noise {
            println!("{}", shorten_paths(line, own_crate));
        }
    }
    Ok(())
}

/// Returns the end of the trait's path, if `line` is a trait implementation.
fn trait_of(line: &str) -> Option<&str> {
    let (head, _) = line.strip_prefix("impl")?.split_once(" for ")?;
    head.rsplit(' ').next()
}

/// Removes the name of `own_crate` from each path, and the modules of other crates, which may be
/// private.
fn shorten_paths(line: &str, own_crate: &str) -> String {
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let mut shortened = String::new();
    for word in line.split_inclusive(|c| !is_path(c)) {
        let Some((krate, rest)) = word.split_once("::") else {
            shortened += word;
            continue;
        };
        let name = rest.find(char::is_uppercase).map_or(rest, |at| &rest[at..]);
        match krate {
            _ if krate == own_crate => shortened += rest,
            "core" | "alloc" | "std" => shortened += name,
            _ if krate.starts_with(char::is_lowercase) => shortened.extend([krate, "::", name]),
            _ => shortened += word,
        }
    }
    shortened
}
