//! Tests that run the parsers on the fuzz corpus, and on mutations of it.

use std::fs;
use std::path::Path;

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any};
use proptest::proptest;
use proptest::sample::Index;

use crate::entry_points::ALL;

fn load_corpus(entry_point: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../zk-proto/fuzz/corpus");
    let files = fs::read_dir(dir.join(entry_point)).unwrap();
    let inputs: Vec<_> = files
        .map(|file| fs::read(file.unwrap().path()).unwrap())
        .collect();
    assert!(!inputs.is_empty(), "the corpus of {entry_point} is empty");
    inputs
}

#[test]
fn parsers_do_not_panic_on_corpus_inputs() {
    for (name, entry_point) in ALL {
        load_corpus(name)
            .iter()
            .for_each(|input| entry_point(input));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn parsers_do_not_panic_on_mutated_corpus_inputs(
        edits in vec((0..8, any::<Index>(), any::<u8>()), 1..4),
    ) {
        for (name, entry_point) in ALL {
            for mut input in load_corpus(name) {
                for &(kind, index, byte) in &edits {
                    let at = index.index(input.len());
                    match kind {
                        0 => input.truncate(at + 1),
                        1 => input.insert(at, byte),
                        2 if at > 0 => drop(input.remove(at)),
                        3 | 4 => input[at] ^= 1 << (byte % 8),
                        _ => input[at] = byte,
                    }
                }
                entry_point(&input);
            }
        }
    }
}
