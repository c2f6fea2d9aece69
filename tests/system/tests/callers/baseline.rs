//! Reads and rewrites `baseline.txt`, which has a paragraph for each row.

use std::fs;

use testkit::sync::Mutex;

use crate::figures::{COLUMNS, KindFigures, RowFigures};
use crate::rows::NAMES;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/callers/baseline.txt");
const REWRITE: &str = "ZK_CALLERS=write cargo test --workspace --test callers";
const LEGEND: &str = "\
# rows.rs defines the rows, for a mutex (m), a read-write lock (rw), a semaphore (s) and a queue (q).
# A queue's call is a burst of buffered puts and a flush, and counts as one grant.
# The rate is in calls served a second. A call that has not ended counts as not served. The waits
# are in milliseconds, and leave out the calls that have timed out.";

/// The rows run on several threads.
static FILE: Mutex<()> = Mutex::new(());

/// Returns the lines of the row `name`, which are none if the baseline lacks it.
fn paragraph<'a>(baseline: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let is_title = move |line: &str| line.split(':').next() == Some(name);
    let lines = baseline.lines().skip_while(move |line| !is_title(line));
    lines.take_while(|line| !line.is_empty())
}

/// Replaces the paragraph of the row `name`, and drops those of rows that no longer exist.
pub(crate) fn write(name: &str, figures: &RowFigures) {
    let _exclusive = FILE.lock();
    let old = fs::read_to_string(PATH).unwrap();
    let mut new = format!("# Written by `{REWRITE}`.\n{LEGEND}\n#\n{COLUMNS}\n");
    for row in NAMES {
        new.push('\n');
        if *row == name {
            new += &figures.table(name);
        } else {
            new.extend(paragraph(&old, row).flat_map(|line| [line, "\n"]));
        }
    }
    fs::write(PATH, new).unwrap();
}

pub(crate) fn assert_no_loss(name: &str, figures: &RowFigures) {
    let baseline = fs::read_to_string(PATH).unwrap();
    let parse = |line| KindFigures::parse(line).unwrap_or_else(|| panic!("malformed: {line}"));
    let before: Vec<_> = paragraph(&baseline, name).skip(1).map(parse).collect();
    let names = |kinds: &[KindFigures]| Vec::from_iter(kinds.iter().map(|kind| kind.name.clone()));
    assert_eq!(
        names(&figures.kinds),
        names(&before),
        "the baseline of {name} has other kinds of callers; run `{REWRITE}`"
    );
    let kinds = figures.kinds.iter().zip(&before);
    let losses: Vec<_> = kinds.flat_map(|(now, before)| now.losses(before)).collect();
    assert!(
        losses.is_empty(),
        "callers of {name} are worse off:\n  {}\nif that is intended, run `{REWRITE}`",
        losses.join("\n  ")
    );
}
