//! Keeps the last hour of the CPU and memory usage of a node and its pods, for the web UI's graphs.
//! The history of one node or pod takes about 3 KiB.

use crate::series::Usage;
use std::collections::{HashMap, VecDeque};

/// The interval between the samples that are kept, in seconds.
const STEP_SECONDS: i64 = 15;
const MAX_SAMPLES: usize = 240;
/// How long a pod keeps its history after its node stops reporting the pod, as happens while a
/// crashed container waits to restart.
const KEEP_ABSENT_SECONDS: i64 = 360;
/// The maximum number of pods with a history on one node, no matter how many pods the node reports.
const MAX_PODS: usize = 1024;

/// Usage at one time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Seconds since 1970, by the server's clock.
    pub at: u32,
    pub cores: f32,
    pub bytes: f32,
}

#[derive(Default)]
struct Ring(VecDeque<Sample>);

impl Ring {
    fn push(&mut self, now: i64, usages: impl Iterator<Item = Usage>) {
        let mut sample = Sample {
            at: u32::try_from(now).unwrap_or(0),
            cores: 0.0,
            bytes: 0.0,
        };
        for usage in usages {
            sample.cores += usage.cpu_nanos as f32 / 1e9;
            sample.bytes += usage.memory as f32;
        }
        // Keep one sample per step: drop the last sample if it is in the current step. If the clock
        // was set back, also drop the samples whose time is now in the future.
        while (self.0.back())
            .is_some_and(|last| i64::from(last.at) / STEP_SECONDS >= now / STEP_SECONDS)
        {
            self.0.pop_back();
        }
        if self.0.len() == MAX_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    fn is_recent(&self, now: i64) -> bool {
        (self.0.back()).is_some_and(|last| (now - i64::from(last.at)).abs() < KEEP_ABSENT_SECONDS)
    }
}

#[derive(Default)]
pub(crate) struct History {
    node: Ring,
    /// The history of each pod, by `namespace/name`.
    pods: HashMap<Box<str>, Ring>,
}

impl History {
    /// Records one scrape. `pods` are (namespace, name, the usage of each container).
    pub(crate) fn record<'a>(
        &mut self,
        now: i64,
        node: Option<Usage>,
        pods: impl Iterator<Item = (&'a str, &'a str, Vec<Usage>)>,
    ) {
        if node.is_some() {
            self.node.push(now, node.into_iter());
        }
        self.pods.retain(|_, ring| ring.is_recent(now));
        for (namespace, name, usages) in pods {
            let key = format!("{namespace}/{name}").into_boxed_str();
            if self.pods.len() < MAX_PODS || self.pods.contains_key(&key) {
                let ring = self.pods.entry(key).or_default();
                ring.push(now, usages.into_iter());
            }
        }
    }

    pub(crate) fn of_node(&self) -> Vec<Sample> {
        self.node.0.iter().copied().collect()
    }

    pub(crate) fn of_pod(&self, namespace: &str, name: &str) -> Vec<Sample> {
        let ring = self.pods.get(format!("{namespace}/{name}").as_str());
        ring.iter().flat_map(|ring| &ring.0).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF_A_CORE: Usage = Usage {
        cpu_nanos: 500_000_000,
        memory: 1024,
        at: 0,
        window: std::time::Duration::ZERO,
    };

    fn record(history: &mut History, now: i64, names: &[String]) {
        let pods = names
            .iter()
            .map(|name| ("n", &**name, vec![HALF_A_CORE; 2]));
        history.record(now, Some(HALF_A_CORE), pods);
    }

    #[test]
    fn an_hour_of_a_thousand_pods_takes_less_than_4_mib() {
        let names: Vec<String> = (0..1000).map(|index| format!("p{index}")).collect();
        let mut history = History::default();
        for now in (0..4500).step_by(10) {
            record(&mut history, now, &names);
        }
        let samples = history.of_pod("n", "p7");
        // The hour begins with the step from 900 s to 915 s, whose last scrape was at 910 s.
        assert_eq!((samples.len(), samples[0].at), (240, 910));
        assert_eq!((samples[0].cores, samples[0].bytes), (1.0, 2048.0));
        assert_eq!(history.of_node()[239].cores, 0.5);
        let capacity: usize = history.pods.values().map(|ring| ring.0.capacity()).sum();
        assert!(capacity * size_of::<Sample>() < 4 << 20);
    }

    #[test]
    fn absent_pods_expire_and_the_number_of_pods_is_limited() {
        let mut history = History::default();
        record(&mut history, 0, &["old".to_owned()]);
        for round in 1..4 {
            let names: Vec<String> = (0..900).map(|index| format!("{round}-{index}")).collect();
            record(&mut history, round * STEP_SECONDS, &names);
        }
        assert_eq!(history.pods.len(), MAX_PODS);
        assert_eq!(history.of_pod("n", "old").len(), 1);
        record(&mut history, 4 * STEP_SECONDS + KEEP_ABSENT_SECONDS, &[]);
        assert!(history.pods.is_empty());
    }

    #[test]
    fn samples_stay_in_order_after_the_clock_is_set_back() {
        let mut history = History::default();
        for now in [100, 200, 300, 150] {
            record(&mut history, now, &[]);
        }
        let times: Vec<u32> = history.of_node().iter().map(|sample| sample.at).collect();
        assert_eq!(times, [100, 150]);
    }
}
