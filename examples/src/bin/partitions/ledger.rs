//! Tracks partition ownership from the workers' output.

use std::collections::{BTreeMap, BTreeSet};

/// A record of which worker is currently processing each partition.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    active: BTreeMap<usize, String>,
    killed: BTreeSet<String>,
}

impl Ledger {
    /// Records a line of worker output, such as `ada starts 3 ...` or `ada stops 3`.
    ///
    /// # Errors
    /// Fails if two workers process the same partition at once, if a worker stops a partition it
    /// never started, or if the line is malformed.
    pub(crate) fn record(&mut self, line: &str) -> Result<(), String> {
        let mut fields = line.split(' ');
        let (Some(name), Some(verb), Some(Ok(partition))) =
            (fields.next(), fields.next(), fields.next().map(str::parse))
        else {
            return Err(format!("unexpected worker output: {line:?}"));
        };
        if self.killed.contains(name) {
            return Ok(());
        }
        let before = match verb {
            "starts" => self.active.insert(partition, name.to_owned()),
            "stops" => match self.active.remove(&partition) {
                Some(owner) if owner == name => None,
                _ => {
                    return Err(format!(
                        "{name} stopped processing partition {partition} without having started it"
                    ));
                }
            },
            _ => return Err(format!("unexpected worker output: {line:?}")),
        };
        before.map_or(Ok(()), |other| {
            Err(format!(
                "{name} started processing partition {partition} while {other} was still \
                 processing it"
            ))
        })
    }

    /// Marks a worker as killed and releases its partitions. Any later output from the worker is
    /// ignored.
    ///
    /// Call this before killing the worker.
    pub(crate) fn killed(&mut self, name: &str) {
        self.active.retain(|_, worker| worker != name);
        self.killed.insert(name.to_owned());
    }

    /// Returns a map from each active partition to the worker that is processing it.
    pub(crate) fn active(&self) -> &BTreeMap<usize, String> {
        &self.active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replay(lines: &[&str]) -> Result<Ledger, String> {
        let mut ledger = Ledger::default();
        lines.iter().try_for_each(|line| ledger.record(line))?;
        Ok(ledger)
    }

    #[test]
    fn partition_can_change_owner_after_previous_owner_stops() {
        let ledger = replay(&["ada starts 3 with token 7", "ada stops 3", "ben starts 3"]);
        let active = BTreeMap::from([(3, "ben".to_owned())]);
        assert_eq!(ledger.unwrap().active(), &active);
    }

    #[test]
    fn record_fails_if_partition_has_two_workers_or_line_is_invalid() {
        let error = replay(&["ada starts 3", "ben starts 3"]).unwrap_err();
        assert_eq!(
            error,
            "ben started processing partition 3 while ada was still processing it"
        );
        assert!(replay(&["ada starts 3", "ben stops 3"]).is_err());
        assert!(replay(&["a panic"]).is_err());
    }

    #[test]
    fn output_from_killed_worker_is_ignored() {
        let mut ledger = replay(&["ada starts 3", "ben starts 4"]).unwrap();
        ledger.killed("ada");
        ledger.record("ada starts 5").unwrap();
        ledger.record("ben starts 3").unwrap();
        assert_eq!(ledger.active().len(), 2);
    }
}
