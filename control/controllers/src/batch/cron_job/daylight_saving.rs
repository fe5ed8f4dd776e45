//! Evaluates a schedule across daylight saving changes, by the rules of cron(8).
//!
//! A schedule with a fixed time of day (no `*` in minute or hour) runs exactly once on the day of a
//! change. In upstream, it may run twice or not at all. Other schedules run whenever the local time
//! matches.
//!
//! ```text
//! "20 2 * * *", the clocks go from 02:00 to 03:00    runs at 03:00
//! "20 2 * * *", the clocks go from 03:00 to 02:00    runs only at the first 02:20
//! "20 * * * *", the clocks go from 03:00 to 02:00    runs both times that it is 02:20
//! ```

use caravel_api::cron::Schedule;
use caravel_api::time;
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, TimeZone};

const FIVE_YEARS_IN_SECONDS: i64 = 5 * 366 * 86_400;

/// A cron schedule in a time zone.
pub struct Timetable {
    schedule: Schedule,
    zone: TimeZone,
    has_fixed_time: bool,
}

impl Timetable {
    /// `text` is what `schedule` was parsed from.
    pub fn new(text: &str, schedule: Schedule, zone: TimeZone) -> Self {
        let has_fixed_time = if text.starts_with('@') {
            text != "@hourly" && !text.starts_with("@every")
        } else {
            let mut time_of_day = text.split_whitespace().take(2);
            time_of_day.all(|field| !field.contains(['*', '?']))
        };
        Timetable {
            schedule: schedule.in_zone(zone.clone()),
            zone,
            has_fixed_time,
        }
    }

    /// The first run after `after`.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let mut next = self.schedule.next(after);
        if !self.has_fixed_time {
            return next;
        }
        while let Some(repeat) = next.filter(|at| self.is_repeat(*at)) {
            next = self.schedule.next(repeat);
        }
        // If a clock change before `next` skips a run, the run happens at that change. `next` is
        // `None` if the schedule's only time is skipped every year.
        let until = next.unwrap_or_else(|| time::after(after, FIVE_YEARS_IN_SECONDS));
        let changes = self.zone.following(after).map(|change| change.timestamp());
        let mut earlier_changes = changes.take_while(|change| *change < until);
        earlier_changes
            .find(|change| self.skips_a_run(*change))
            .or(next)
    }

    /// The last run that is later than `after` and no later than `until`.
    pub fn latest(&self, after: Timestamp, until: Timestamp) -> Option<Timestamp> {
        if !self.has_fixed_time {
            return self.schedule.latest(after, until);
        }
        caravel_api::cron::latest_by(|at| self.next(at), after, until)
    }

    /// Whether the local time of `at` occurs for the second time, because the clocks have gone
    /// back.
    fn is_repeat(&self, at: Timestamp) -> bool {
        let local = self.zone.to_ambiguous_timestamp(self.zone.to_datetime(at));
        // A fold is a local time that occurs twice: before and after the change of the offset.
        match local.offset() {
            AmbiguousOffset::Fold {
                after: new_offset, ..
            } => new_offset == self.zone.to_offset(at),
            _ => false,
        }
    }

    /// Whether the clocks jump over a scheduled time at `change`.
    fn skips_a_run(&self, change: Timestamp) -> bool {
        let just_before = time::after(change, -1);
        let old = self.zone.to_offset(just_before);
        let gap = i64::from(self.zone.to_offset(change).seconds() - old.seconds());
        // A run is skipped if, without the change, it would have been due within `gap` seconds.
        let in_old_offset = self.schedule.clone().in_zone(TimeZone::fixed(old));
        gap > 0
            && in_old_offset
                .next(just_before)
                .is_some_and(|at| at < time::after(change, gap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_time_runs_once_a_day_whatever_the_clocks_do() {
        let at = |text: &str| format!("2026-{text}:00Z").parse::<Timestamp>().unwrap();
        // Vienna goes from 02:00 to 03:00 on 29 March, and from 03:00 to 02:00 on 25 October; both at 01:00 UTC.
        // Each case has a schedule in local time, a time in UTC, and the next run after it in UTC.
        for (text, after, expected) in [
            // 02:20 occurs twice, and a fixed time runs only at the first.
            ("20 2 * * *", "10-24T12:00", "10-25T00:20"),
            ("20 2 * * *", "10-25T00:20", "10-26T01:20"),
            ("20 2,3 * * *", "10-25T00:20", "10-25T02:20"),
            // Other schedules run in the repeated hour too.
            ("20 * * * *", "10-25T00:20", "10-25T01:20"),
            ("*/30 2 * * *", "10-25T00:30", "10-25T01:00"),
            ("@hourly", "10-25T00:00", "10-25T01:00"),
            // 02:20 is skipped, so the run happens at the change.
            ("20 2 * * *", "03-28T12:00", "03-29T01:00"),
            ("20 2 * * *", "03-29T01:00", "03-30T00:20"),
            // The change is on a Sunday, so it skips no run.
            ("20 2 * * mon", "03-28T12:00", "03-30T00:20"),
            // Other schedules do not make up for a skipped time.
            ("20 * * * *", "03-29T00:20", "03-29T01:20"),
        ] {
            let zone = caravel_api::cron::zone("Europe/Vienna").unwrap();
            let timetable = Timetable::new(text, Schedule::parse(text).unwrap(), zone);
            let (after, expected) = (at(after), at(expected));
            assert_eq!(
                timetable.next(after),
                Some(expected),
                "{text} after {after}"
            );
            assert_eq!(
                timetable.latest(after, time::after(expected, 60)),
                Some(expected)
            );
            assert_eq!(timetable.latest(after, time::after(expected, -1)), None);
        }
    }
}
