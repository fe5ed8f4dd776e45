//! Computes the size (replica count) that an autoscaler's metric proposes: `ceil(pods * usage /
//! target)`, unless the usage is within the tolerance.
//!
//! [`ReplicaCalculator`] has one method for each type of target. `by_utilization` and `by_average`
//! take a sample for each pod, and share `by_pod_samples`. `by_value` and `by_share` take a single
//! value. A *ratio* is the usage divided by the target.
//!
//! Pods without metrics are assumed to be on target when scaling in, and idle when scaling out.
//! Unready pods are assumed to be idle when scaling out. Follows
//! `pkg/controller/podautoscaler/replica_calculator.go`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::Tuning;
use super::inputs::pods::{self, Sample, Samples};
use crate::query::outline::Outline;
use crate::workload::pods::{is_ready, phase};

/// A pod is *loaded* if it is doing work, and a scale-down deletes it last. No pod counts as loaded
/// unless the busiest reaches this fraction of the target, because smaller loads are noise.
const LOADED_FRACTION: f64 = 0.5;
/// A pod does not count as loaded if its load is below this fraction of the busiest pod's load.
const IDLE_FRACTION: f64 = 0.25;

/// How far the ratio of usage to target may be below or above 1 without causing a rescale.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerance {
    pub down: f64,
    pub up: f64,
}

impl Tolerance {
    fn contains(self, ratio: f64) -> bool {
        1.0 - self.down <= ratio && ratio <= 1.0 + self.up
    }
}

/// The inputs of a replica calculation other than the metric values.
pub struct ReplicaCalculator<'a> {
    /// The pods of the autoscaler's workload, without their large fields.
    pub pods: &'a [Outline<Pod>],
    pub spec_replicas: i32,
    pub status_replicas: i32,
    pub tolerance: Tolerance,
    pub tuning: &'a Tuning,
    pub now: Timestamp,
}

/// The size that one metric proposes, and the measured value. `usage` is in thousandths, and `utilization` in percent
/// of the requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    pub replicas: i32,
    pub usage: i64,
    pub utilization: Option<i32>,
    /// The measured value divided by the target.
    pub ratio: f64,
    /// The names of the pods that a scale-down should delete last.
    pub loaded: Vec<String>,
}

struct Usage {
    /// The measured value divided by the target.
    ratio: f64,
    average: i64,
    utilization: Option<i32>,
}

impl ReplicaCalculator<'_> {
    /// Calculates for a `Utilization` target: a percentage of what the pods, or one container of each, request.
    pub fn by_utilization(
        &self,
        samples: Samples,
        resource: &str,
        container: Option<&str>,
        percent: i32,
    ) -> Result<Proposal, String> {
        let requests = pods::requests(self.pods, container, resource);
        let measure = |samples: &Samples| {
            let requests = requests.as_ref().map_err(Clone::clone)?;
            utilization(samples, requests, percent)
        };
        // Assume that a pod without a sample uses its whole request, or the target if that is more.
        let assumed_value = |pod: &str| {
            let request = requests.as_ref().ok().and_then(|all| all.get(pod));
            let request = i128::from(request.copied().unwrap_or(0));
            saturated(request * i128::from(percent.max(100)) / 100)
        };
        self.by_pod_samples(samples, resource, measure, assumed_value)
    }

    /// Calculates for an `AverageValue` target of a per-pod metric. `resource` is empty for a custom metric.
    pub fn by_average(
        &self,
        samples: Samples,
        resource: &str,
        target: i64,
    ) -> Result<Proposal, String> {
        let measure = |samples: &Samples| {
            let average = sum(samples.values()) / samples.len().max(1) as i128;
            Ok(Usage {
                ratio: average as f64 / target as f64,
                average: saturated(average),
                utilization: None,
            })
        };
        self.by_pod_samples(samples, resource, measure, |_| target)
    }

    /// The calculation for a per-pod metric. `measure` computes the ratio of a set of samples.
    /// `assumed_value` gives the value for a pod without a sample when scaling in.
    ///
    /// The ratio of the ready pods decides the direction. If other pods need an assumed value, the
    /// ratio is computed again with those values, which dampens the change. With a target of 100:
    ///
    /// ```text
    /// samples:   300  300  missing    ratio 3, so scale out
    /// adjusted:  300  300  0          ratio 2, so the size is 2 * 3 pods = 6
    /// ```
    fn by_pod_samples(
        &self,
        mut samples: Samples,
        resource: &str,
        measure: impl Fn(&Samples) -> Result<Usage, String>,
        assumed_value: impl Fn(&str) -> i64,
    ) -> Result<Proposal, String> {
        if self.pods.is_empty() {
            return Err(NO_PODS.to_owned());
        }
        // Memory does not show which pods have load, since an idle pod uses it too.
        let loaded = if resource == "memory" {
            Vec::new()
        } else {
            loaded_pods(&samples, &measure)
        };
        // Classify the pods as ready, unready, without a sample (`missing`), or terminating or
        // terminated (`ignored`).
        let groups = pods::grouped(
            self.pods,
            &samples,
            resource == "cpu",
            self.tuning,
            self.now,
        );
        for pod in groups.ignored.iter().chain(&groups.unready) {
            samples.remove(pod);
        }
        if samples.is_empty() {
            return Err(
                "did not receive metrics for targeted pods (pods might be unready)".to_owned(),
            );
        }
        let measured = measure(&samples)?;
        let ratio = measured.ratio;
        // When scaling out, the unready pods are assumed to be idle.
        let needs_assumptions =
            !groups.missing.is_empty() || (ratio > 1.0 && !groups.unready.is_empty());
        // `spec_replicas` as the result means that the size stays as it is.
        let replicas = if needs_assumptions {
            self.add_assumed_samples(&mut samples, &groups, ratio, assumed_value);
            self.dampened_size(ratio, measure(&samples)?.ratio, samples.len())
        } else if self.is_on_target(ratio, groups.ready as f64) {
            self.spec_replicas
        } else {
            self.in_direction(ratio, round_up(ratio * groups.ready as f64))
        };
        Ok(Proposal {
            replicas,
            usage: measured.average,
            utilization: measured.utilization,
            ratio,
            loaded,
        })
    }

    /// Adds samples for the pods that were not measured. `ratio` is that of the measured pods.
    fn add_assumed_samples(
        &self,
        samples: &mut Samples,
        groups: &pods::Groups,
        ratio: f64,
        assumed_value: impl Fn(&str) -> i64,
    ) {
        let mut assume = |pod: &String, value| {
            let (at, window) = (self.now, self.tuning.period);
            samples.insert(pod.clone(), Sample { value, at, window });
        };
        if ratio < 1.0 {
            for pod in &groups.missing {
                assume(pod, assumed_value(pod));
            }
        } else if ratio > 1.0 {
            for pod in groups.missing.iter().chain(&groups.unready) {
                assume(pod, 0);
            }
        }
    }

    /// The size for `adjusted_ratio`, which covers `pod_count` pods, including those with assumed
    /// values. `ratio` covers only the measured pods.
    fn dampened_size(&self, ratio: f64, adjusted_ratio: f64, pod_count: usize) -> i32 {
        // The assumed values may dampen a change, but must not cause one in the other direction.
        let assumptions_reverse_direction =
            (ratio < 1.0 && adjusted_ratio > 1.0) || (ratio > 1.0 && adjusted_ratio < 1.0);
        let replicas = round_up(adjusted_ratio * pod_count as f64);
        // `replicas` is based on `pod_count`, which may differ from `spec.replicas`. A ratio below
        // 1 could then still grow the workload, or a ratio above 1 shrink it. Neither is allowed.
        let size_contradicts_ratio = (adjusted_ratio < 1.0 && replicas > self.spec_replicas)
            || (adjusted_ratio > 1.0 && replicas < self.spec_replicas);
        let keeps_size = self.is_on_target(adjusted_ratio, pod_count as f64)
            || assumptions_reverse_direction
            || size_contradicts_ratio;
        if keeps_size {
            self.spec_replicas
        } else {
            replicas
        }
    }

    /// Whether the ratio is within the tolerance. A rollout must not cause a rescale merely because
    /// `pod_count` differs from `spec.replicas`. So it also suffices if the same total load would
    /// be within the tolerance on `spec.replicas` pods.
    fn is_on_target(&self, ratio: f64, pod_count: f64) -> bool {
        self.tolerance.contains(ratio)
            || self
                .tolerance
                .contains(ratio * pod_count / f64::from(self.spec_replicas))
    }

    /// Clamps `replicas`, so that a metric below its target never scales up, and a metric above its
    /// target never scales down. That could otherwise happen during a rollout, when more or fewer
    /// pods run than `spec.replicas`.
    fn in_direction(&self, ratio: f64, replicas: i32) -> i32 {
        if ratio < 1.0 {
            replicas.min(self.spec_replicas)
        } else {
            replicas.max(self.spec_replicas)
        }
    }

    /// Calculates for a `Value` target of an object or external metric.
    pub fn by_value(&self, usage: i64, target: i64) -> Result<Proposal, String> {
        let ratio = usage as f64 / target as f64;
        let replicas = if self.spec_replicas == 0 {
            // There are no pods to multiply by, so compute as for one pod.
            round_up(ratio)
        } else if self.tolerance.contains(ratio) {
            self.spec_replicas
        } else if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        } else if ratio < 1.0 {
            // Upstream multiplies by the number of ready pods here, and so scales in when a rollout
            // makes some of them unready. `spec.replicas` avoids that.
            round_up(ratio * f64::from(self.spec_replicas))
        } else {
            let ready = self
                .pods
                .iter()
                .filter(|pod| phase(pod) == "Running" && is_ready(pod));
            // The extra pods of a rollout do not count.
            let ready = (ready.count() as f64).min(f64::from(self.spec_replicas));
            round_up(ratio * ready).max(self.spec_replicas)
        };
        Ok(Proposal {
            replicas,
            usage,
            utilization: None,
            ratio,
            loaded: Vec::new(),
        })
    }

    /// Calculates for an `AverageValue` target of an object or external metric. The metric's value
    /// is divided among the pods. For example, a queue of 25 with a target of 10 needs 3 pods.
    pub fn by_share(&self, usage: i64, target: i64) -> Proposal {
        let ratio = usage as f64 / (target as f64 * f64::from(self.status_replicas));
        // The tolerance is applied to `spec.replicas`, because `status.replicas` fluctuates during
        // a rollout.
        let ratio_at_spec_replicas = usage as f64 / (target as f64 * f64::from(self.spec_replicas));
        let replicas = if self.tolerance.contains(ratio_at_spec_replicas) {
            self.spec_replicas
        } else {
            round_up(usage as f64 / target as f64)
        };
        // Do not scale in while the existing pods are above the target. Skip this rule if
        // `status.replicas` is zero, or a custom resource that never sets it could never scale in.
        let replicas = if ratio > 1.0 && self.status_replicas > 0 {
            replicas.max(self.spec_replicas)
        } else {
            replicas
        };
        let average = match i64::from(self.status_replicas) {
            0 => 0,
            status_replicas => (usage as f64 / status_replicas as f64).ceil() as i64,
        };
        Proposal {
            replicas,
            usage: average,
            utilization: None,
            ratio,
            loaded: Vec::new(),
        }
    }
}

/// Returns the pods that count as loaded, which a scale-down deletes last. Under even load, either
/// all pods count or none does. The usual order of deletion then applies, which keeps pods spread
/// over nodes.
fn loaded_pods(
    samples: &Samples,
    measure: &impl Fn(&Samples) -> Result<Usage, String>,
) -> Vec<String> {
    let mut ratios: Vec<(String, f64)> = Vec::new();
    for (pod, sample) in samples {
        if let Ok(alone) = measure(&Samples::from([(pod.clone(), sample.clone())])) {
            ratios.push((pod.clone(), alone.ratio));
        }
    }
    // Each ratio is one pod's load as a fraction of the target.
    let busiest = ratios.iter().map(|(_, ratio)| *ratio).fold(0.0, f64::max);
    ratios.retain(|(_, ratio)| busiest >= LOADED_FRACTION && *ratio >= busiest * IDLE_FRACTION);
    ratios.into_iter().map(|(pod, _)| pod).collect()
}

const NO_PODS: &str = "no pods returned by selector while calculating replica count";

fn utilization(
    samples: &Samples,
    requests: &BTreeMap<String, i64>,
    percent: i32,
) -> Result<Usage, String> {
    let known = samples
        .iter()
        .filter_map(|(pod, sample)| Some((sample, requests.get(pod)?)));
    let known: Vec<(&Sample, &i64)> = known.collect();
    let used = sum(known.iter().map(|(sample, _)| *sample));
    let requested: i128 = known.iter().map(|(_, request)| i128::from(**request)).sum();
    if requested == 0 {
        return Err("no metrics returned matched known pods".to_owned());
    }
    let utilization = i32::try_from(used * 100 / requested).unwrap_or(i32::MAX);
    Ok(Usage {
        ratio: f64::from(utilization) / f64::from(percent),
        average: saturated(used / known.len() as i128),
        utilization: Some(utilization),
    })
}

fn sum<'a>(samples: impl Iterator<Item = &'a Sample>) -> i128 {
    samples.map(|sample| i128::from(sample.value)).sum()
}

fn saturated(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(if value < 0 { i64::MIN } else { i64::MAX })
}

/// Rounds up and saturates. A negative number and NaN give zero.
fn round_up(replicas: f64) -> i32 {
    (replicas.ceil() as i32).max(0)
}

#[cfg(test)]
mod rollout_tests;
#[cfg(test)]
mod tests;
