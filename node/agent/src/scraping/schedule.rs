//! When each pod is asked next, and when its failures are worth an event. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(15);
/// Of the node's eight scrapes at a time, so that slow pods of one namespace leave room for the others.
const OF_NAMESPACE: usize = 6;
/// Of those, for pages that keep failing.
const FAILING_OF_NAMESPACE: usize = 4;
/// Failures in a row after which a pod counts as such. One may be a pod that has only begun.
const PATIENCE: u32 = 2;
/// Between two events of one pod.
const QUIET: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct Schedule(BTreeMap<String, Turn>);

#[derive(Debug)]
struct Turn {
    namespace: String,
    next: Instant,
    reading: bool,
    failures: u32,
    told: Option<Instant>,
}

impl Schedule {
    /// The pages whose time has come, at most `room`, of `pods` with their namespaces. The namespace with the fewest running
    /// scrapes goes first, then the page that is most overdue. They count as being read until [`Self::done`].
    pub fn due<'a>(
        &mut self,
        pods: impl Iterator<Item = (&'a String, &'a str)>,
        room: usize,
        now: Instant,
    ) -> Vec<String> {
        let mut known = std::mem::take(&mut self.0);
        for (pod, namespace) in pods {
            let turn = known.remove(pod).unwrap_or_else(|| Turn {
                namespace: namespace.to_owned(),
                next: now,
                reading: false,
                failures: 0,
                told: None,
            });
            self.0.insert(pod.clone(), turn);
        }
        std::iter::from_fn(|| self.start_next(now))
            .take(room)
            .collect()
    }

    fn start_next(&mut self, now: Instant) -> Option<String> {
        let mut running: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for turn in self.0.values().filter(|turn| turn.reading) {
            let (all, failing) = running.entry(&turn.namespace).or_default();
            *all += 1;
            *failing += usize::from(turn.failures >= PATIENCE);
        }
        let due = self
            .0
            .iter()
            .filter(|(_, turn)| !turn.reading && turn.next <= now);
        let allowed = due.filter_map(|(pod, turn)| {
            let (all, failing) = running.get(&*turn.namespace).copied().unwrap_or_default();
            let has_room =
                all < OF_NAMESPACE && (turn.failures < PATIENCE || failing < FAILING_OF_NAMESPACE);
            has_room.then_some((all, turn.next, pod))
        });
        let pod = allowed.min()?.2.clone();
        let turn = self.0.get_mut(&pod)?;
        turn.reading = true;
        // Kept evenly apart, however long it waited for a place.
        turn.next = (turn.next + PERIOD).max(now + PERIOD / 2);
        Some(pod)
    }

    /// A pod was read. True where a failure is to be told.
    pub fn done(&mut self, pod: &str, good: bool, now: Instant) -> bool {
        let Some(turn) = self.0.get_mut(pod) else {
            return false;
        };
        turn.reading = false;
        if good {
            turn.failures = 0;
            return false;
        }
        turn.failures += 1;
        if turn.failures < PATIENCE {
            return false;
        }
        let tell = turn.told.is_none_or(|told| now - told >= QUIET);
        if tell {
            turn.told = Some(now);
        }
        tell
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_one(pods: &[String]) -> impl Iterator<Item = (&String, &str)> {
        pods.iter().map(|pod| (pod, "one"))
    }

    #[test]
    fn slow_pods_of_one_namespace_leave_room() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let slow: Vec<String> = (0..50).map(|at| at.to_string()).collect();
        assert_eq!(schedule.due(in_one(&slow), 8, now).len(), OF_NAMESPACE);
        let other = "other".to_owned();
        assert_eq!(
            schedule.due(in_one(&slow).chain([(&other, "two")]), 2, now),
            ["other"]
        );
    }

    #[test]
    fn turns() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let pods = ["a", "b", "c"].map(String::from);
        assert_eq!(schedule.due(in_one(&pods), 2, at(0)), ["a", "b"]);
        assert_eq!(schedule.due(in_one(&pods), 2, at(1)), ["c"]);
        assert!(!schedule.done("a", true, at(1)) && !schedule.done("b", false, at(5)));
        // `c` is still being read.
        assert_eq!(schedule.due(in_one(&pods), 9, at(14)), [""; 0]);
        assert_eq!(schedule.due(in_one(&pods), 9, at(15)), ["a", "b"]);
        // The second failure in a row is told, and `b` keeps its interval.
        assert!(!schedule.done("a", true, at(16)) && schedule.done("b", false, at(20)));
        assert_eq!(schedule.due(in_one(&pods), 9, at(30)), ["a", "b"]);
        assert!(!schedule.done("b", false, at(35)), "told a moment ago");
        // Gone and back: as new.
        schedule.due(in_one(&pods[..1]), 9, at(86));
        assert_eq!(schedule.due(in_one(&pods), 9, at(87)), ["b", "c"]);
    }
}
