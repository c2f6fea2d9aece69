//! Regression tests that run the decoders on the fuzz corpus.
//!
//! Each input is also tested truncated to every length and with each of its bits flipped.

#[path = "../support/entry_points.rs"]
mod entry_points;

use std::path::Path;

/// Loads the fuzz corpus for an entry point. Panics if the corpus is empty, so that the tests
/// cannot pass without checking anything.
fn load_corpus(entry_point: &str) -> Vec<(String, Vec<u8>)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuzz/corpus")
        .join(entry_point);
    let mut inputs: Vec<_> = std::fs::read_dir(&dir)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        .map(|file| file.unwrap().path())
        .map(|path| (path.display().to_string(), std::fs::read(&path).unwrap()))
        .collect();
    inputs.sort();
    assert!(
        !inputs.is_empty(),
        "corpus directory {} is empty",
        dir.display()
    );
    inputs
}

#[test]
fn decoders_do_not_panic_on_corpus_inputs() {
    for (entry_point, run) in entry_points::ALL {
        for (name, input) in load_corpus(entry_point) {
            println!("{name}");
            run(&input);
        }
    }
}

#[test]
fn decoders_do_not_panic_on_truncated_corpus_inputs() {
    for (entry_point, run) in entry_points::ALL {
        for (name, input) in load_corpus(entry_point) {
            println!("{name}");
            (0..input.len()).for_each(|end| run(&input[..end]));
        }
    }
}

#[test]
fn decoders_do_not_panic_on_corrupted_corpus_inputs() {
    for (entry_point, run) in entry_points::ALL {
        for (name, input) in load_corpus(entry_point) {
            println!("{name}");
            let mut bytes = input.clone();
            for offset in 0..bytes.len() {
                for mask in [1, 2, 4, 8, 16, 32, 64, 128, 255] {
                    bytes[offset] = input[offset] ^ mask;
                    run(&bytes);
                }
                bytes[offset] = input[offset];
            }
        }
    }
}
