//! The times at which a job is due.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::clock::sub;

/// The times at which a job is due. Each of them identifies one *period*.
///
/// The times do not depend on when a process starts, so all replicas agree on them.
///
/// ```
/// use zk_recipes::jobs::Schedule;
///
/// let nightly = Schedule::cron("30 2 * * *", "Europe/Berlin")?;
/// let next = nightly.next_after("2027-01-15T12:00:00Z".parse()?);
/// assert_eq!(next, Some("2027-01-16T01:30:00Z".parse()?));
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Schedule(Kind);

#[derive(Clone, Debug)]
enum Kind {
    Interval(SignedDuration),
    Cron(Arc<Cron>, TimeZone),
}

/// The next period of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) next: Timestamp,
    /// The offset in seconds at `next`, according to the replica that computed it.
    utc_offset: i32,
}

impl Schedule {
    /// Creates a schedule that is due at every multiple of `interval` since the Unix epoch.
    ///
    /// An hourly job is therefore due on the hour, and a daily job at midnight UTC.
    ///
    /// # Errors
    ///
    /// Fails if `interval` is shorter than a millisecond, or so long that it is never due.
    pub fn every(interval: Duration) -> Result<Self, ScheduleError> {
        if interval < Duration::from_millis(1) {
            let reason = format!("the interval must be at least 1ms, but is {interval:?}");
            return Err(ScheduleError(reason));
        }
        let interval = interval.try_into().unwrap_or(SignedDuration::MAX);
        Self::new(Kind::Interval(interval))
    }

    /// Creates a schedule from a cron expression and an IANA time zone, such as `Europe/Berlin` or
    /// `UTC`.
    ///
    /// The fields are minute, hour, day of month, month and day of week. A sixth field at the front
    /// gives the second. See [`croner`] for the full syntax.
    ///
    /// When daylight-saving time starts or ends, a job with a fixed time of day, such as
    /// `30 2 * * *`, is due once: right after the gap if its time is skipped, and on the first pass
    /// if its time is repeated. A job with a wildcard or a step in its time, such as
    /// `*/15 * * * *`, is due whenever the local time matches.
    ///
    /// # Errors
    ///
    /// Fails if the expression is malformed or never matches, or if the time zone is not in the
    /// system's database.
    pub fn cron(expression: &str, time_zone: &str) -> Result<Self, ScheduleError> {
        let cron = parse_cron(expression)?;
        let zone = TimeZone::get(time_zone).map_err(|error| {
            ScheduleError(format!(
                "{error}; check the name, and install tzdata or enable jiff's \
                 `tzdb-bundle-always` feature"
            ))
        })?;
        Self::new(Kind::Cron(cron, zone))
    }

    fn new(kind: Kind) -> Result<Self, ScheduleError> {
        let schedule = Self(kind);
        match schedule.next_after(Timestamp::UNIX_EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(ScheduleError(format!("\"{schedule}\" is never due"))),
        }
    }

    /// Returns the first scheduled time after `time`, or `None` if it is out of range.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        match &self.0 {
            Kind::Interval(interval) => {
                let interval = interval.as_nanos();
                let next = (time.as_nanosecond().div_euclid(interval) + 1) * interval;
                Timestamp::from_nanosecond(next).ok()
            }
            Kind::Cron(cron, zone) => {
                let time = Timestamp::from_second(time.as_second()).ok()?;
                let next = cron.find_next_occurrence(&time.to_zoned_datetime(zone.clone()), false);
                Some(next.ok()?.timestamp())
            }
        }
    }

    pub(super) fn after(&self, time: Timestamp) -> Timestamp {
        self.next_after(time).unwrap_or(Timestamp::MAX)
    }

    /// Parses the output of `Display`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some(interval) = text.strip_prefix("every ") {
            return Self::every(interval.parse::<SignedDuration>().ok()?.try_into().ok()?).ok();
        }
        let (expression, zone) = text.strip_suffix(')')?.rsplit_once(" (")?;
        Self::cron(expression, zone).ok()
    }

    /// Like [`parse`](Self::parse), but uses the offset at `cursor` if the zone is unknown here.
    pub(super) fn approximate(text: &str, cursor: Cursor) -> Option<Self> {
        Self::parse(text).or_else(|| {
            let (expression, _) = text.rsplit_once(" (")?;
            let cron = parse_cron(expression).ok()?;
            let zone = TimeZone::fixed(Offset::from_seconds(cursor.utc_offset).ok()?);
            Some(Self(Kind::Cron(cron, zone)))
        })
    }

    /// Returns `first` and the scheduled times after it, as far as they are due at `now`.
    pub(super) fn due(&self, first: Timestamp, now: Timestamp) -> impl Iterator<Item = Timestamp> {
        let times = std::iter::successors(Some(first), |time| self.next_after(*time));
        times.take_while(move |time| *time <= now)
    }

    pub(super) fn cursor_after(&self, time: Timestamp) -> Cursor {
        let next = self.after(time);
        let utc_offset = self.utc_offset(next);
        Cursor { next, utc_offset }
    }

    /// Returns the first period after both `cursor` and `time`.
    ///
    /// A replica with other time zone rules may have computed `cursor`. Its local time must not be
    /// due again under this replica's rules.
    pub(super) fn advance(&self, cursor: Cursor, time: Timestamp) -> Cursor {
        let is_scheduled = self.contains(cursor.next);
        let shift = i64::from(cursor.utc_offset) - i64::from(self.utc_offset(cursor.next));
        match cursor.next.checked_add(SignedDuration::from_secs(shift)) {
            Ok(same_local_time) if !is_scheduled => self.cursor_after(time.max(same_local_time)),
            _ => self.cursor_after(time),
        }
    }

    pub(super) fn contains(&self, time: Timestamp) -> bool {
        self.after(sub(time, Duration::from_nanos(1))) == time
    }

    fn utc_offset(&self, time: Timestamp) -> i32 {
        match &self.0 {
            Kind::Interval(_) => 0,
            Kind::Cron(_, zone) => zone.to_offset(time).seconds(),
        }
    }

    /// Returns the last scheduled time up to `now`, or `first` if that is later.
    ///
    /// Bisecting takes a few dozen steps for any backlog, and always agrees with `next_after`.
    pub(super) fn latest(&self, first: Timestamp, now: Timestamp) -> Timestamp {
        let mut latest = first;
        let mut end = now;
        while self.next_after(latest).is_some_and(|next| next <= end) {
            let middle = latest + latest.duration_until(end) / 2;
            match self.next_after(middle) {
                Some(next) if next <= end => latest = next,
                _ => end = middle,
            }
        }
        latest
    }
}

fn parse_cron(expression: &str) -> Result<Arc<Cron>, ScheduleError> {
    let parser = CronParser::builder()
        .year(Year::Disallowed)
        .fixed_time_rule(FixedTimeRule::NoWildcard);
    let cron = parser.build().parse(expression).map(Arc::new);
    cron.map_err(|error| ScheduleError(format!("invalid cron expression {expression:?}: {error}")))
}

/// Formats the schedule as in [`JobStatus::schedule`](super::JobStatus::schedule): `every 1h`, or
/// `30 2 * * * (Europe/Berlin)`.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Interval(interval) => write!(f, "every {interval:#}"),
            Kind::Cron(cron, zone) => {
                let zone = zone.iana_name().unwrap_or("unknown zone");
                write!(f, "{} ({zone})", cron.as_str())
            }
        }
    }
}

/// The error returned for an invalid [`Schedule`].
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid schedule: {0}")]
pub struct ScheduleError(String);

/// Prints the same message as `Display`, so that it is readable when `main` returns the error.
impl fmt::Debug for ScheduleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    /// Returns the UTC day and time of the three periods after `start`.
    fn berlin(expression: &str, start: &str) -> [String; 3] {
        let schedule = Schedule::cron(expression, "Europe/Berlin").unwrap();
        let mut next = time(start);
        [(); 3].map(|()| {
            next = schedule.after(next);
            next.strftime("%d %H:%M").to_string()
        })
    }

    #[test]
    fn intervals_are_aligned_to_the_epoch() {
        let hourly = Schedule::every(Duration::from_secs(3600)).unwrap();
        assert_eq!(hourly.to_string(), "every 1h");
        for start in ["2027-01-01T10:00:00Z", "2027-01-01T10:59:59.999Z"] {
            assert_eq!(hourly.after(time(start)), time("2027-01-01T11:00:00Z"));
        }
    }

    #[test]
    fn fixed_time_is_due_once_on_daylight_saving_days() {
        let gap = berlin("30 2 * * *", "2027-03-27T00:00:00Z");
        assert_eq!(gap, ["27 01:30", "28 01:00", "29 00:30"]);
        let fold = berlin("30 2 * * *", "2027-10-30T12:00:00Z");
        assert_eq!(fold, ["31 00:30", "01 01:30", "02 01:30"]);
        let list = berlin("30 2,14 * * *", "2027-10-31T00:00:00Z");
        assert_eq!(list, ["31 00:30", "31 13:30", "01 01:30"]);
    }

    #[test]
    fn hourly_expression_stays_hourly_on_daylight_saving_days() {
        let gap = berlin("0 * * * *", "2027-03-27T23:30:00Z");
        assert_eq!(gap, ["28 00:00", "28 01:00", "28 02:00"]);
        let fold = berlin("0 * * * *", "2027-10-30T23:30:00Z");
        assert_eq!(fold, ["31 00:00", "31 01:00", "31 02:00"]);
    }

    #[test]
    fn every_starting_point_leads_to_the_same_periods() {
        for (zone, start) in [
            ("Europe/Berlin", "2027-03-27T20:00:00Z"),
            ("Europe/Berlin", "2027-10-30T20:00:00Z"),
            ("Australia/Lord_Howe", "2027-04-03T10:00:00Z"),
            ("Australia/Lord_Howe", "2027-10-02T10:00:00Z"),
        ] {
            for expression in ["30 2 * * *", "15,45 1-3 * * *", "*/20 * * * *"] {
                let schedule = Schedule::cron(expression, zone).unwrap();
                let (start, step) = (time(start), SignedDuration::from_millis(299_999));
                let (mut latest, mut next) = (start, schedule.after(start));
                for now in (0..120).map(|steps| start + step * steps) {
                    while next <= now {
                        (latest, next) = (next, schedule.after(next));
                    }
                    assert_eq!(schedule.after(now), next, "{schedule} at {now}");
                    assert_eq!(schedule.latest(start, now), latest, "{schedule} at {now}");
                }
            }
        }
    }

    #[test]
    fn replicas_with_different_zone_rules_agree_on_the_number_of_periods() {
        for (expression, per_day) in [("30 2 * * *", 1), ("0 2,14 * * *", 2), ("0 * * * *", 24)] {
            // The first zone stands for the second before a change of its rules.
            for zones in [["Etc/GMT-1", "UTC"], ["Asia/Kolkata", "Etc/GMT-5"]] {
                let replicas = zones.map(|zone| Schedule::cron(expression, zone).unwrap());
                let first = replicas[0].cursor_after(time("2027-01-01T00:00:00Z"));
                let last = (1..=10 * per_day).fold(first, |cursor, run| {
                    replicas[run % 2].advance(cursor, cursor.next)
                });
                let hours = first.next.duration_until(last.next).as_hours();
                assert_eq!(hours, 240, "{expression} in {zones:?}");
            }
        }
    }

    #[test]
    fn displayed_schedule_can_be_parsed() {
        let every = [1_000_001, 90_000_000_000, u64::MAX].map(Duration::from_nanos);
        let cron = ["@daily", "*/5 0 2 L jan-jun *", " 0 0 * * fri#2"];
        let cron = cron.map(|it| Schedule::cron(it, "America/Argentina/Salta"));
        for schedule in every.map(Schedule::every).into_iter().chain(cron) {
            let (schedule, now) = (schedule.unwrap(), time("2027-01-01T00:00:00Z"));
            let parsed = Schedule::parse(&schedule.to_string()).unwrap();
            assert_eq!(parsed.after(now), schedule.after(now), "{schedule}");
        }
    }

    #[test]
    fn periods_can_be_counted_without_the_time_zone() {
        let berlin = Schedule::cron("30 2 * * *", "Europe/Berlin").unwrap();
        let cursor = berlin.cursor_after(time("2027-01-01T00:00:00Z"));
        let schedule = Schedule::approximate("30 2 * * * (Mars/Tharsis)", cursor).unwrap();
        assert_eq!(
            schedule
                .due(cursor.next, time("2027-01-03T01:30:00Z"))
                .count(),
            3
        );
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for (schedule, reason) in [
            (Schedule::every(Duration::ZERO), "at least 1ms"),
            (Schedule::every(Duration::MAX), "never due"),
            (Schedule::cron("0 0 30 2 *", "UTC"), "never due"),
            (Schedule::cron("61 * * * *", "UTC"), "cron expression"),
            (Schedule::cron("*/0 é * * *", "UTC"), "cron expression"),
            (Schedule::cron("", "UTC"), "cron expression"),
            (Schedule::cron("* * * * *", "Mars/Tharsis"), "Mars/Tharsis"),
        ] {
            let error = schedule.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn extreme_times_do_not_panic() {
        let every = Schedule::every(Duration::from_millis(1));
        for schedule in [every, Schedule::cron("* * * * *", "Asia/Tokyo")] {
            let schedule = schedule.unwrap();
            assert_eq!(schedule.next_after(Timestamp::MAX), None);
            schedule.latest(Timestamp::MIN, Timestamp::MAX);
        }
    }
}
