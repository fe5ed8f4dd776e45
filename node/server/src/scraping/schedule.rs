//! Decides when each *target*, a pod's metrics endpoint, is scraped next. A target is *failing*
//! after two consecutive failed scrapes.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::failures::Failures;

const PERIOD: Duration = Duration::from_secs(15);
/// How many of the node's eight concurrent scrapes one namespace may use, so that its slow pods do
/// not starve other namespaces.
const MAX_PER_NAMESPACE: usize = 6;
/// How many of a namespace's concurrent scrapes may go to failing targets.
const MAX_FAILING_PER_NAMESPACE: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    by_target: BTreeMap<String, Entry>,
}

#[derive(Debug)]
struct Entry {
    namespace: String,
    next: Instant,
    is_running: bool,
    failures: Failures,
}

/// The running scrapes of one namespace.
#[derive(Clone, Copy, Default)]
struct Running {
    all: usize,
    /// Those that go to failing targets.
    failing: usize,
}

impl Schedule {
    /// Returns at most `limit` targets that are due. `targets` has the key and the namespace of
    /// every target. The namespace with the fewest running scrapes goes first, then the most
    /// overdue target. The returned targets count as running until [`Self::done`].
    pub fn due<'a>(
        &mut self,
        targets: impl Iterator<Item = (&'a String, &'a str)>,
        limit: usize,
        now: Instant,
    ) -> Vec<String> {
        // Rebuild the map. A new target is due at once, and a target that is gone is forgotten.
        let mut known = std::mem::take(&mut self.by_target);
        for (target, namespace) in targets {
            let entry = known.remove(target).unwrap_or_else(|| Entry {
                namespace: namespace.to_owned(),
                next: now,
                is_running: false,
                failures: Failures::default(),
            });
            self.by_target.insert(target.clone(), entry);
        }
        std::iter::from_fn(|| self.start_next(now))
            .take(limit)
            .collect()
    }

    /// Picks one due target that is within its namespace's limits, and marks it as running.
    fn start_next(&mut self, now: Instant) -> Option<String> {
        let mut by_namespace: BTreeMap<&str, Running> = BTreeMap::new();
        for entry in self.by_target.values().filter(|entry| entry.is_running) {
            let running = by_namespace.entry(&entry.namespace).or_default();
            running.all += 1;
            running.failing += usize::from(entry.failures.is_failing());
        }
        let due = self
            .by_target
            .iter()
            .filter(|(_, entry)| !entry.is_running && entry.next <= now);
        let allowed = due.filter_map(|(target, entry)| {
            let running = by_namespace
                .get(&*entry.namespace)
                .copied()
                .unwrap_or_default();
            let is_allowed = running.all < MAX_PER_NAMESPACE
                && (!entry.failures.is_failing() || running.failing < MAX_FAILING_PER_NAMESPACE);
            is_allowed.then_some((running.all, entry.next, target))
        });
        // The tuples sort by the namespace's running scrapes, and then by the due time.
        let (_, _, target) = allowed.min()?;
        let target = target.clone();
        let entry = self.by_target.get_mut(&target)?;
        entry.is_running = true;
        // Keep to the period, but after a late scrape leave at least half a period until the next.
        entry.next = (entry.next + PERIOD).max(now + PERIOD / 2);
        Some(target)
    }

    /// Records a scrape with its error message, if any, and returns whether to report the error as
    /// an Event.
    pub fn done(&mut self, target: &str, error: Option<&str>, now: Instant) -> bool {
        let Some(entry) = self.by_target.get_mut(target) else {
            return false;
        };
        entry.is_running = false;
        entry.failures.record(error, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A limit that exceeds the number of targets.
    const ALL: usize = 9;

    fn in_one_namespace(targets: &[String]) -> impl Iterator<Item = (&String, &str)> {
        targets.iter().map(|target| (target, "one"))
    }

    /// The slow pods of one namespace do not keep another namespace's pod from being scraped.
    #[test]
    fn slow_pods_in_one_namespace_do_not_block_scrapes_of_other_namespaces() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let slow: Vec<String> = (0..50).map(|at| at.to_string()).collect();
        assert_eq!(
            schedule.due(in_one_namespace(&slow), 8, now).len(),
            MAX_PER_NAMESPACE
        );
        // Two of the node's eight scrapes are left.
        let other = "other".to_owned();
        assert_eq!(
            schedule.due(in_one_namespace(&slow).chain([(&other, "two")]), 2, now),
            ["other"]
        );
    }

    #[test]
    fn targets_keep_their_interval() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let targets = ["a", "b", "c"].map(String::from);
        assert_eq!(
            schedule.due(in_one_namespace(&targets), 2, at(0)),
            ["a", "b"]
        );
        assert_eq!(schedule.due(in_one_namespace(&targets), 2, at(1)), ["c"]);
        // `done` returns whether to report an error, and a first failure is not reported.
        assert!(!schedule.done("a", None, at(1)));
        assert!(!schedule.done("b", Some("refused"), at(5)));
        // `c` is still being scraped.
        assert!(
            schedule
                .due(in_one_namespace(&targets), ALL, at(14))
                .is_empty()
        );
        assert_eq!(
            schedule.due(in_one_namespace(&targets), ALL, at(15)),
            ["a", "b"]
        );
        // The second consecutive failure is reported, and `b` keeps its interval.
        assert!(!schedule.done("a", None, at(16)));
        assert!(schedule.done("b", Some("refused"), at(20)));
        assert_eq!(
            schedule.due(in_one_namespace(&targets), ALL, at(30)),
            ["a", "b"]
        );
        assert!(
            !schedule.done("b", Some("refused"), at(35)),
            "the same error was reported recently"
        );
        // A target that is removed and added again is due at once.
        schedule.due(in_one_namespace(&targets[..1]), ALL, at(86));
        assert_eq!(
            schedule.due(in_one_namespace(&targets), ALL, at(87)),
            ["b", "c"]
        );
    }
}
