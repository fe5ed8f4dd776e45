//! Samples the CPU usage of the pods that are autoscaled by CPU, and reports a sharp rise to the
//! control plane's leader without waiting for the next scrape (ADR 62).
//!
//! The pod's cgroup is read every [`TICK`]. Usage above a threshold, which the [`Detector`] derives
//! from the pod's recent peak, may be only a short spike. So it starts a *measurement*, which lasts
//! `MEASURED_TICKS`. The rise is reported if the average over that time is above the threshold too.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectMetaExt as _;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::pods::{PodView, Pods};
use caravel_runtime::Runtime;
use caravel_scrape::changes::{ContainerCpu, PodRise};
use caravel_scrape::rise::{Detector, MEASURED_TICKS, TICK};
use tokio::time::{Instant, sleep};

use super::reports::LoadReports;

/// This is added to the threshold, so that smaller rises are not reported.
const MARGIN_CORES: f64 = 0.02;

/// A reading of a pod's cumulative CPU time.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_nanos: u64,
}

impl Sample {
    /// The average usage between two samples: 50 ms of CPU time within 100 ms are 0.5 cores.
    fn cores_since(self, earlier: Self) -> f64 {
        let used_nanos = self.cpu_nanos.saturating_sub(earlier.cpu_nanos);
        let elapsed_nanos = (self.at - earlier.at).as_nanos().max(1);
        used_nanos as f64 / elapsed_nanos as f64
    }
}

struct WatchedPod {
    cgroup: String,
    last: Sample,
    detector: Option<Detector>,
    measurement: Option<Measurement>,
}

struct Measurement {
    start: Sample,
    /// The usage, in cores, that the pod must exceed during the measurement for the rise to be
    /// reported.
    threshold: f64,
    /// Each container's cumulative CPU time at the start, in nanoseconds.
    containers: BTreeMap<String, u64>,
}

/// At every tick, samples the pods that the leader has selected. Never returns.
pub(super) async fn watch(
    pods: &Pods,
    runtime: &dyn Runtime,
    machine: &dyn MachineInfo,
    reports: &LoadReports,
) {
    let mut watched = BTreeMap::<String, WatchedPod>::new();
    let read = |cgroup: &str| Sample {
        at: Instant::now(),
        cpu_nanos: machine.cgroup_cpu_nanos(cgroup),
    };
    loop {
        // Wait until the leader has selected at least one pod.
        let selected_uids = reports.wait_for_interest(true).await;
        // The supervisor reports a stall if this guard is held for too long.
        let stall_guard = caravel_supervisor::busy();
        // Rebuild `watched`, which forgets the pods that have stopped or are no longer selected.
        let mut known = std::mem::take(&mut watched);
        let mut rises = Vec::new();
        let views = pods.list().into_iter();
        for view in views.filter(|view| view.runs && selected_uids.contains(&view.uid)) {
            if let Some(mut pod) = known.remove(&view.uid) {
                let sample = read(&pod.cgroup);
                rises.extend(pod.advance(runtime, &view, sample).await);
                watched.insert(view.uid.clone(), pod);
            } else if let Ok(stats) = runtime.pod_stats(&view.uid).await {
                // A newly selected pod only gets its first sample.
                let pod = WatchedPod {
                    last: read(&stats.cgroup),
                    cgroup: stats.cgroup,
                    detector: None,
                    measurement: None,
                };
                watched.insert(view.uid.clone(), pod);
            }
        }
        if !rises.is_empty() {
            reports.add(|changes| changes.pods.extend(rises));
        }
        drop(stall_guard);
        sleep(TICK).await;
    }
}

impl WatchedPod {
    /// Records a sample. Returns a rise if the sample completes a measurement that confirms it.
    async fn advance(
        &mut self,
        runtime: &dyn Runtime,
        view: &Arc<PodView>,
        sample: Sample,
    ) -> Option<PodRise> {
        let cores = sample.cores_since(self.last);
        self.last = sample;
        let detector = (self.detector).get_or_insert_with(|| Detector::starting_at(cores));
        // The detector returns the threshold if the usage has exceeded it. Start a measurement.
        if let Some(threshold) = detector.observe(cores, MARGIN_CORES) {
            self.measurement = Some(Measurement {
                start: sample,
                threshold,
                containers: counters(runtime, view).await,
            });
        }
        let is_complete = |measurement: &mut Measurement| {
            sample.at - measurement.start.at >= TICK * MEASURED_TICKS
        };
        let measured = self.measurement.take_if(is_complete)?;
        let was_short_spike = sample.cores_since(measured.start) <= measured.threshold;
        if was_short_spike {
            return None;
        }
        let containers = counters(runtime, view).await.into_iter();
        let containers = containers.filter_map(|(name, after)| {
            let before = *measured.containers.get(&name)?;
            Some(ContainerCpu {
                name,
                before,
                after,
            })
        });
        Some(PodRise {
            namespace: view.pod.metadata.namespace().to_owned(),
            name: view.pod.metadata.name().to_owned(),
            at: caravel_host::clock::machine_now().as_millisecond(),
            window_ms: u32::try_from((sample.at - measured.start.at).as_millis()).ok()?,
            containers: containers.collect(),
        })
    }
}

/// Returns the cumulative CPU time of each running container, by name.
async fn counters(runtime: &dyn Runtime, view: &PodView) -> BTreeMap<String, u64> {
    let mut counters = BTreeMap::new();
    for (name, container) in view
        .containers
        .iter()
        .filter(|(_, container)| container.running)
    {
        if let Some(id) = &container.id
            && let Ok(stats) = runtime.stats(id).await
        {
            counters.insert(name.clone(), stats.cpu_nanos);
        }
    }
    counters
}
