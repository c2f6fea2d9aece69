//! Who works on which partition, as the workers say it. Pure.

use std::collections::{BTreeMap, BTreeSet};

/// What was said so far.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    at_work: BTreeMap<usize, String>,
    killed: BTreeSet<String>,
}

impl Ledger {
    /// Takes in a line of a worker: `ada begins 3 ...` or `ada ends 3`.
    ///
    /// # Errors
    /// Two are at work on one partition, somebody ends what he has not begun, or the line is none
    /// of a worker.
    pub(crate) fn learn(&mut self, line: &str) -> Result<(), String> {
        let mut words = line.split(' ');
        let (Some(name), Some(verb), Some(Ok(partition))) =
            (words.next(), words.next(), words.next().map(str::parse))
        else {
            return Err(format!("no worker says {line:?}"));
        };
        if self.killed.contains(name) {
            return Ok(());
        }
        let before = match verb {
            "begins" => self.at_work.insert(partition, name.to_owned()),
            "ends" => match self.at_work.remove(&partition) {
                Some(ended) if ended == name => None,
                _ => return Err(format!("{name} ends {partition} without having begun it")),
            },
            _ => return Err(format!("no worker says {line:?}")),
        };
        before.map_or(Ok(()), |other| {
            Err(format!(
                "{name} begins {partition} while {other} is at work on it"
            ))
        })
    }

    /// A worker is about to be killed: it will not say what it ends, and what it still says does
    /// not count.
    pub(crate) fn killed(&mut self, name: &str) {
        self.at_work.retain(|_, worker| worker != name);
        self.killed.insert(name.to_owned());
    }

    /// Who is at work, by partition.
    pub(crate) fn at_work(&self) -> &BTreeMap<usize, String> {
        &self.at_work
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(lines: &[&str]) -> Result<Ledger, String> {
        let mut ledger = Ledger::default();
        lines.iter().try_for_each(|line| ledger.learn(line))?;
        Ok(ledger)
    }

    #[test]
    fn one_after_the_other_is_right() {
        let ledger = after(&["ada begins 3 with token 7", "ada ends 3", "ben begins 3"]);
        let at_work = BTreeMap::from([(3, "ben".to_owned())]);
        assert_eq!(ledger.unwrap().at_work(), &at_work);
    }

    #[test]
    fn two_at_once_are_wrong() {
        let wrong = after(&["ada begins 3", "ben begins 3"]).unwrap_err();
        assert_eq!(wrong, "ben begins 3 while ada is at work on it");
        assert!(after(&["ada begins 3", "ben ends 3"]).is_err());
        assert!(after(&["a panic"]).is_err());
    }

    #[test]
    fn who_is_killed_is_not_at_work() {
        let mut ledger = after(&["ada begins 3", "ben begins 4"]).unwrap();
        ledger.killed("ada");
        ledger.learn("ada begins 5").unwrap();
        ledger.learn("ben begins 3").unwrap();
        assert_eq!(ledger.at_work().len(), 2);
    }
}
