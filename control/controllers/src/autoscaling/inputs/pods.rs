//! Groups the pods of an autoscaler's target by whether their metrics count, and sums their
//! resource requests. An `Outline<Pod>` is a pod without its large fields, which `whole()` adds.
//!
//! Follows `pkg/controller/podautoscaler/replica_calculator.go` (`groupPods`, `calculateRequests`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::quantity::Quantity;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::autoscaling::Tuning;
use crate::query::outline::Outline;
use crate::workload::pods::{condition, is_active, phase};

/// A pod's value of a metric, in thousandths.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub value: i64,
    pub at: Timestamp,
    /// The length of the interval that was measured, which ends at `at`.
    pub window: Duration,
}

/// Samples by pod name.
pub type Samples = BTreeMap<String, Sample>;

/// A target's pods, grouped by how they count in the calculation.
#[derive(Debug, Default, PartialEq)]
pub struct Groups {
    pub ready: usize,
    /// Pods that are pending, or so new that their CPU usage is not meaningful.
    pub unready: BTreeSet<String>,
    /// Running pods without a sample.
    pub missing: BTreeSet<String>,
    /// Terminated and terminating pods.
    pub ignored: BTreeSet<String>,
}

/// Groups pods. `cpu` says whether the metric is CPU, the only metric for which a pod's age and
/// readiness matter.
pub fn grouped(
    pods: &[Outline<Pod>],
    samples: &Samples,
    cpu: bool,
    tuning: &Tuning,
    now: Timestamp,
) -> Groups {
    let mut groups = Groups::default();
    for pod in pods {
        let name = pod.metadata.name().to_owned();
        if !is_active(pod) {
            groups.ignored.insert(name);
        } else if phase(pod) == "Pending" {
            groups.unready.insert(name);
        } else if let Some(sample) = samples.get(&name) {
            if cpu && !has_settled(pod, sample, tuning, now) {
                groups.unready.insert(name);
            } else {
                groups.ready += 1;
            }
        } else {
            groups.missing.insert(name);
        }
    }
    groups
}

/// A node sets a pod's initial Ready condition at most this long after its containers started. If
/// the condition became `False` later than that, the pod must have been ready in between.
const FIRST_STATUS_DELAY: Duration = Duration::from_secs(5);

/// Whether the pod's CPU sample reflects its work and not its start-up.
fn has_settled(pod: &Pod, sample: &Sample, tuning: &Tuning, now: Timestamp) -> bool {
    let started = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let (Some(ready), Some(started)) = (condition(pod, "Ready"), started) else {
        return false;
    };
    let is_unready = ready.status == "False";
    let changed = ready
        .last_transition_time
        .as_ref()
        .map_or(Timestamp::MIN, |time| time.0);
    if is_unready {
        // An unready pod counts if it was ready before, because it may be failing its probe due to
        // overload. Unlike in upstream, that holds even for a recently started pod. The pod was
        // ready before if its Ready condition changed well after its start.
        later(started.0, tuning.readiness_delay) <= changed
            || running_since(pod).is_some_and(|since| later(since, FIRST_STATUS_DELAY) <= changed)
    } else {
        // A pod that started recently counts only if its whole sample is from after it became
        // ready.
        later(started.0, tuning.cpu_initialization) <= now
            || sample.at >= later(changed, sample.window)
    }
}

/// When the last of the pod's containers started, if all are running.
fn running_since(pod: &Pod) -> Option<Timestamp> {
    let containers = pod.status.as_ref()?.container_statuses.iter().flatten();
    let starts = containers.map(|container| {
        Some(
            container
                .state
                .as_ref()?
                .running
                .as_ref()?
                .started_at
                .as_ref()?
                .0,
        )
    });
    starts.collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn later(at: Timestamp, by: Duration) -> Timestamp {
    let by = SignedDuration::try_from(by).unwrap_or(SignedDuration::MAX);
    at.checked_add(by).unwrap_or(Timestamp::MAX)
}

/// Each pod's request for a resource, in thousandths, for the whole pod or for one container.
pub fn requests(
    pods: &[Outline<Pod>],
    container: Option<&str>,
    resource: &str,
) -> Result<BTreeMap<String, i64>, String> {
    let name_and_request = |pod: &Outline<Pod>| {
        let name = pod.metadata.name().to_owned();
        let request = pod_request(&pod.whole(), &name, container, resource)?;
        Ok((name, request))
    };
    // Finished and terminating pods are not measured, so they need no requests.
    pods.iter()
        .filter(|pod| is_active(pod))
        .map(name_and_request)
        .collect()
}

fn pod_request(
    pod: &Pod,
    name: &str,
    container: Option<&str>,
    resource: &str,
) -> Result<i64, String> {
    let Some(spec) = &pod.spec else { return Ok(0) };
    let pod_level = spec
        .resources
        .as_ref()
        .and_then(|resources| resources.requests.as_ref());
    if container.is_none() && pod_level.is_some_and(|pod_level| !pod_level.is_empty()) {
        let request = caravel_pod::resources::requests(spec)
            .get(resource)
            .map(Quantity::milli);
        return request
            .ok_or_else(|| format!("missing pod-level request for {resource} in Pod {name}"));
    }
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let mut sum = 0i64;
    let mut found = false;
    for candidate in spec.containers.iter().chain(sidecars) {
        if container.is_none_or(|wanted| wanted == candidate.name) {
            found = true;
            sum = sum.saturating_add(container_request(candidate, resource).ok_or_else(|| {
                format!(
                    "missing request for {resource} in container {} of Pod {name}",
                    candidate.name
                )
            })?);
        }
    }
    match container {
        Some(wanted) if !found => Err(format!("container {wanted} not found in Pod {name}")),
        _ => Ok(sum),
    }
}

fn container_request(container: &Container, resource: &str) -> Option<i64> {
    let requests = container.resources.as_ref()?.requests.as_ref()?;
    Some(milli(&requests.get(resource)?.0))
}

fn milli(amount: &str) -> i64 {
    Quantity::parse(amount).map_or(0, |amount| amount.milli())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::now;
    use serde_json::{Value, json};

    fn pod(value: Value) -> Outline<Pod> {
        serde_json::from_value::<Pod>(value).unwrap().into()
    }

    /// The cases of upstream's `TestGroupPods`. A young pod is one within `cpu_initialization` of
    /// its start.
    #[test]
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn pods_count_as_upstream_counts_them() {
        let ago =
            |seconds: i64| caravel_api::time::rfc3339(caravel_api::time::after(now(), -seconds));
        // The pod started `start` seconds ago. `ready` has the status of its Ready condition, and
        // how many seconds ago that last changed.
        let running = |start: i64, ready: Option<(&str, i64)>| {
            let conditions: Vec<Value> = ready
                .map(|(status, since)| json!({"type": "Ready", "status": status, "lastTransitionTime": ago(since)}))
                .into_iter()
                .collect();
            json!({"phase": "Running", "startTime": ago(start), "conditions": conditions})
        };
        // A pod whose containers started a minute ago, and whose Ready condition changed to False
        // this many seconds after that.
        let unready_after = |seconds: i64| {
            let mut status = running(60, Some(("False", 60 - seconds)));
            status["containerStatuses"] = json!([{"state": {"running": {"startedAt": ago(60)}}}]);
            status
        };
        let tuning = Tuning {
            cpu_initialization: Duration::from_secs(120),
            readiness_delay: Duration::from_secs(10),
            ..Tuning::default()
        };
        // `window` is the length of the pod's sample in seconds, or `None` if it has no sample.
        for (what, status, window, group) in [
            ("no Ready condition", running(0, None), Some(60), "unready"),
            (
                "young, sampled only after it became ready",
                running(60, Some(("True", 30))),
                Some(30),
                "ready",
            ),
            (
                "young, sampled partly before it became ready",
                running(60, Some(("True", 30))),
                Some(60),
                "unready",
            ),
            (
                "young, unready since its start",
                running(60, Some(("False", 55))),
                Some(30),
                "unready",
            ),
            (
                "young, was ready earlier (unready in upstream)",
                running(60, Some(("False", 20))),
                Some(30),
                "ready",
            ),
            (
                "old, unready since its start",
                running(600, Some(("False", 594))),
                Some(60),
                "unready",
            ),
            (
                "old, was ready",
                running(600, Some(("False", 540))),
                Some(60),
                "ready",
            ),
            (
                "old, became unready at the end of the readiness delay",
                running(600, Some(("False", 590))),
                Some(60),
                "ready",
            ),
            (
                "never ready, with a first status that came two seconds late",
                unready_after(2),
                Some(9),
                "unready",
            ),
            (
                "was ready, and became unready within the readiness delay",
                unready_after(8),
                Some(9),
                "ready",
            ),
            (
                "old, measured from before it was ready",
                running(600, Some(("True", 30))),
                Some(60),
                "ready",
            ),
            ("no sample", running(180, None), None, "missing"),
            ("pending", json!({"phase": "Pending"}), None, "unready"),
            ("failed", json!({"phase": "Failed"}), Some(60), "ignored"),
            (
                "succeeded",
                json!({"phase": "Succeeded"}),
                Some(60),
                "ignored",
            ),
        ] {
            let pods = [pod(json!({"metadata": {"name": "p"}, "status": status}))];
            let sample = |window| Sample {
                value: 1,
                at: now(),
                window: Duration::from_secs(window),
            };
            let samples = window
                .map(|window| ("p".to_owned(), sample(window)))
                .into_iter()
                .collect();
            let groups = grouped(&pods, &samples, true, &tuning, now());
            let found = [
                ("ready", groups.ready),
                ("unready", groups.unready.len()),
                ("missing", groups.missing.len()),
                ("ignored", groups.ignored.len()),
            ];
            let found: Vec<&str> = found
                .iter()
                .filter(|(_, count)| *count > 0)
                .map(|(name, _)| *name)
                .collect();
            assert_eq!(found, [group], "{what}");
        }
        let deleted = [pod(
            json!({"metadata": {"name": "p", "deletionTimestamp": ago(1)}, "status": {"phase": "Running"}}),
        )];
        assert_eq!(
            grouped(&deleted, &Samples::new(), false, &tuning, now())
                .ignored
                .len(),
            1
        );
    }

    #[test]
    fn requests_are_of_the_pod_or_of_a_container() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let both_request = json!([{"name": "a", "resources": cpu("100m")}, {"name": "b", "resources": cpu("50m")}]);
        let only_b_requests = json!([{"name": "a"}, {"name": "b", "resources": cpu("50m")}]);
        let sidecar = json!([{"name": "i", "resources": cpu("20m")}, {"name": "s", "restartPolicy": "Always", "resources": cpu("50m")}]);
        for (spec, container, want) in [
            (json!({"containers": both_request}), None, Ok(150)),
            (
                json!({"containers": both_request, "resources": cpu("800m"), "overhead": {"cpu": "5m"}}),
                None,
                // The pod-level request plus the overhead.
                Ok(805),
            ),
            (
                json!({"containers": only_b_requests, "resources": {"requests": {"memory": "1"}}}),
                None,
                Ok(50),
            ),
            (
                json!({"containers": [{"name": "a"}], "resources": {"requests": {"memory": "1"}}}),
                None,
                Err("missing pod-level request for cpu in Pod p"),
            ),
            (json!({"containers": both_request}), Some("a"), Ok(100)),
            (
                json!({"containers": both_request}),
                Some("c"),
                Err("container c not found in Pod p"),
            ),
            (
                json!({"containers": both_request, "resources": cpu("800m")}),
                None,
                Ok(800),
            ),
            (
                json!({"containers": both_request, "resources": cpu("800m")}),
                Some("b"),
                Ok(50),
            ),
            (
                json!({"containers": only_b_requests}),
                None,
                Err("missing request for cpu in container a of Pod p"),
            ),
            (
                json!({"containers": only_b_requests, "resources": cpu("800m")}),
                None,
                Ok(800),
            ),
            (
                json!({"containers": both_request, "initContainers": sidecar}),
                None,
                // The sidecar counts, but the plain init container does not.
                Ok(200),
            ),
        ] {
            let pods = [pod(json!({"metadata": {"name": "p"}, "spec": spec}))];
            let found = requests(&pods, container, "cpu").map(|all| all["p"]);
            assert_eq!(found, want.map_err(str::to_owned), "{spec}");
        }
    }
}
