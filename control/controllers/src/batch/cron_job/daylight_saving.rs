//! Evaluates a schedule across daylight saving changes, by the rules of cron(8).
//!
//! A job with a fixed time of day (no `*` in minute or hour) runs once when the clocks go back, and right after the change when
//! they skip its time. Other schedules follow the clock. Upstream follows the clock for all, so such a job runs twice or never.

use caravel_api::cron::Schedule;
use caravel_api::time;
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, TimeZone};

pub struct Timetable {
    schedule: Schedule,
    zone: TimeZone,
    is_fixed: bool,
}

impl Timetable {
    /// `text` is what `schedule` was parsed from.
    pub fn new(text: &str, schedule: Schedule, zone: TimeZone) -> Self {
        let is_fixed = if text.starts_with('@') {
            text != "@hourly" && !text.starts_with("@every")
        } else {
            let mut time_of_day = text.split_whitespace().take(2);
            time_of_day.all(|field| !field.contains(['*', '?']))
        };
        Timetable {
            schedule: schedule.in_zone(zone.clone()),
            zone,
            is_fixed,
        }
    }

    /// The first run after `after`.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let mut next = self.schedule.next(after);
        if !self.is_fixed {
            return next;
        }
        while let Some(repeat) = next.filter(|at| self.is_repeat(*at)) {
            next = self.schedule.next(repeat);
        }
        // A schedule whose only time is skipped every year has no next time of its own.
        let until = next.unwrap_or_else(|| time::after(after, 5 * 366 * 86_400));
        let changes = self.zone.following(after).map(|change| change.timestamp());
        let mut before = changes.take_while(|change| *change < until);
        before.find(|change| self.skips_a_run(*change)).or(next)
    }

    /// The last run after `after` and not after `until`.
    pub fn latest(&self, after: Timestamp, until: Timestamp) -> Option<Timestamp> {
        if !self.is_fixed {
            return self.schedule.latest(after, until);
        }
        caravel_api::cron::latest_by(|at| self.next(at), after, until)
    }

    /// Whether the clocks show this time for the second time.
    fn is_repeat(&self, at: Timestamp) -> bool {
        let local = self.zone.to_ambiguous_timestamp(self.zone.to_datetime(at));
        matches!(local.offset(), AmbiguousOffset::Fold { after, .. } if after == self.zone.to_offset(at))
    }

    /// Whether the clocks jump over a scheduled time at `change`.
    fn skips_a_run(&self, change: Timestamp) -> bool {
        let just_before = time::after(change, -1);
        let old = self.zone.to_offset(just_before);
        let gap = i64::from(self.zone.to_offset(change).seconds() - old.seconds());
        let unchanged = self.schedule.clone().in_zone(TimeZone::fixed(old));
        gap > 0
            && unchanged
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
        for (text, after, expected) in [
            ("20 2 * * *", "10-24T12:00", "10-25T00:20"),
            ("20 2 * * *", "10-25T00:20", "10-26T01:20"),
            ("20 2,3 * * *", "10-25T00:20", "10-25T02:20"),
            ("20 * * * *", "10-25T00:20", "10-25T01:20"),
            ("*/30 2 * * *", "10-25T00:30", "10-25T01:00"),
            ("@hourly", "10-25T00:00", "10-25T01:00"),
            ("20 2 * * *", "03-28T12:00", "03-29T01:00"),
            ("20 2 * * *", "03-29T01:00", "03-30T00:20"),
            ("20 2 * * mon", "03-28T12:00", "03-30T00:20"),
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
