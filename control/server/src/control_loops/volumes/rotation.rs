//! To detect damage, each backup of a volume also reads back a part of the restic repository. This
//! module chooses that part. The parts rotate, so that all data is read once in the `read_period`
//! of the volume's StorageClass.
//!
//! With daily backups and a period of a week, the backups read the parts 1/7, 2/7 and so on to 7/7,
//! and then start again. Part 2/7 is `Subset { index: 2, of: 7 }`.

use std::time::Duration;

use caravel_api::time;
use caravel_backup::Policy;
use caravel_backup::job::Subset;
use caravel_backup::status::Status;
use k8s_openapi::jiff::Timestamp;

/// The most parts that a repository is divided into. Each read also loads restic's whole index, so
/// many tiny reads would be wasteful. If a period has more backups than this, some of them read
/// nothing.
const MAX_PARTS: u64 = 30;
/// The assumed interval of backups that are made only on request.
const DAY: Duration = Duration::from_secs(86_400);
pub(super) const ALL: Subset = Subset { index: 1, of: 1 };

/// Returns the part that a backup at `now` reads, if any. A damaged repository is read completely.
pub(super) fn next(status: &Status, policy: &Policy, now: Timestamp) -> Option<Subset> {
    if status.damage.is_some() {
        return Some(ALL);
    }
    if policy.read_period.is_zero() {
        return None;
    }
    let interval = if policy.interval.is_zero() {
        DAY
    } else {
        policy.interval
    };
    let interval = interval.as_secs().max(1);
    let backups_per_period = policy.read_period.as_secs() / interval;
    let parts = backups_per_period.clamp(1, MAX_PARTS);
    let of = parts as u32;
    let first_part = Subset { index: 1, of };
    let Some(last_read) = status.read else {
        return Some(first_part);
    };
    let has_repository_changed = status.other_repository(&policy.repository).is_some();
    if has_repository_changed {
        return Some(first_part);
    }
    // The wait between reads is a whole number of backup intervals. Otherwise a read could become
    // due just after a scheduled backup, and be delayed by almost an interval. For example, hourly
    // backups and a period of a week give 168 backups for 30 parts, so every fifth backup reads.
    let backups_per_read = backups_per_period / parts;
    let due = time::after(last_read.time, (backups_per_read * interval).cast_signed());
    // restic assigns each pack file to a part by its ID modulo the number of parts. If that number
    // has changed, so have the parts, and the rotation starts again.
    let index = if last_read.subset.of == of {
        last_read.subset.index % of + 1
    } else {
        1
    };
    // A last read that is dated far in the future must not delay the next read.
    let was_clock_wrong = last_read.time > time::after(now, 3600);
    (due <= now || was_clock_wrong).then_some(Subset { index, of })
}

#[cfg(test)]
mod tests {
    use caravel_backup::Retention;
    use caravel_backup::status::Read;

    use super::*;

    fn hour(hour: u64) -> Timestamp {
        Timestamp::from_second(hour.cast_signed() * 3600).unwrap()
    }

    fn policy(interval: u64, period: u64) -> Policy {
        Policy {
            repository: "/b".into(),
            secret: "s".into(),
            interval: Duration::from_secs(interval * 3600),
            retention: Retention { last: 1, daily: 0 },
            max_pause: Duration::ZERO,
            read_period: Duration::from_secs(period * 3600),
        }
    }

    #[test]
    fn scheduled_backups_read_each_part_within_the_period() {
        for interval in [1, 5, 24, 25, 168, 720] {
            let mut status = Status::default();
            let mut parts = Vec::new();
            for time in (0..720).step_by(interval as usize).map(hour) {
                if let Some(subset) = next(&status, &policy(interval, 720), time) {
                    status.read = Some(Read { time, subset });
                    parts.push(subset.index);
                }
            }
            let of = status.read.unwrap().subset.of;
            assert!(
                parts.starts_with(&Vec::from_iter(1..=of)),
                "{interval}: {parts:?}"
            );
            assert!(parts.len() < 2 * of as usize, "{interval}: {parts:?}");
        }
    }

    #[test]
    fn the_next_part_follows_from_the_last_read() {
        // All times are in hours, and now is hour 100. The inner tuple is the last read, and
        // `expected` is the next part as `(index, of)`.
        for (interval, period, (read_at, index, of), is_damaged, expected) in [
            // The next read is not due yet.
            (24, 720, (99, 1, 30), false, None),
            // Backups on request count as daily ones.
            (0, 720, (76, 1, 30), false, Some((2, 30))),
            // The first part follows the last.
            (24, 720, (76, 30, 30), false, Some((1, 30))),
            // The number of parts has changed, so the rotation starts again.
            (24, 168, (76, 3, 30), false, Some((1, 7))),
            // The last read is dated by a wrong clock.
            (24, 720, (9000, 1, 30), false, Some((2, 30))),
            // The period is shorter than the interval, so each backup reads everything.
            (24, 1, (100, 1, 1), false, Some((1, 1))),
            // A period of zero turns the reads off.
            (24, 0, (1, 1, 30), false, None),
            // A damaged repository is read completely even then.
            (24, 0, (99, 1, 30), true, Some((1, 1))),
        ] {
            let status = Status {
                read: Some(Read {
                    time: hour(read_at),
                    subset: Subset { index, of },
                }),
                damage: is_damaged.then(String::new),
                ..Status::default()
            };
            let subset = next(&status, &policy(interval, period), hour(100));
            assert_eq!(
                subset.map(|subset| (subset.index, subset.of)),
                expected,
                "{status:?}"
            );
        }
    }
}
